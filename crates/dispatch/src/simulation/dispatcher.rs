//! The part of a process that gives events to workers. Each answer of the database arrives in a later step.

use std::collections::HashSet;

use waljet_engine::database::{Declaration, JobTable};
use waljet_engine::rules::{EventLocation, Flow, Time};

use super::crew::Crew;
use super::database::Database;
use super::stream::{Message, Stream};
use crate::backfill::{EarlierEvent, Search};
use crate::dispatcher::rules::{Dispatch, Stop};

/// A batch has room for three events.
const BYTES: usize = 3;

#[derive(Debug)]
pub(super) struct Dispatcher {
    epoch: u64,
    pub(super) rules: Dispatch<Message>,
    committed: Option<HashSet<EventLocation>>,
    declaration: Option<Declaration>,
    jobs: Option<JobTable>,
    is_stopping: bool,
}

impl Dispatcher {
    pub(super) fn new(epoch: u64, flow: &mut Flow<Message>, database: &Database, now: Time) -> Self {
        Self {
            epoch,
            rules: Dispatch::new(flow, database.beginning(now)),
            committed: None,
            declaration: None,
            jobs: None,
            is_stopping: false,
        }
    }

    /// Returns whether it has stopped, and releases the consumer.
    pub(super) fn has_left(&self) -> bool {
        self.is_stopping && self.jobs.is_none() && self.rules.is_drained()
    }

    pub(super) fn step(
        &mut self,
        flow: &mut Flow<Message>,
        (stream, database, crew): (&Stream, &mut Database, &mut Crew),
        now: Time,
        random: &mut fastrand::Rng,
    ) {
        if crew.has_deployments && !crew.is_calm && !self.is_stopping && flow.running() > 0 && random.u8(..10) == 0 {
            self.is_stopping = true;
            self.rules.stop([Stop::Alone, Stop::WithWorkers, Stop::AfterWorkerExit][random.usize(..3)], now);
        }
        match random.u8(..if crew.has_deployments { 24 } else { 16 }) {
            0..6 => {
                for (address, request) in crew.requests(self.epoch, random) {
                    database.digest.add(self.rules.hear(flow, &address, request, now));
                }
                let recalled = self.rules.take_recalls();
                database.digest.add(&recalled);
                recalled.iter().for_each(|address| crew.recall(address));
                if let Some(message) = self.rules.scout_after(flow).and_then(|after| stream.next(after)) {
                    self.rules.sight(flow, message.sighting());
                }
                if self.is_stopping {
                    return self.rules.stop_assigning();
                }
                let assignments = self.rules.assign(flow, now, BYTES);
                self.rules.check_nothing_can_start(flow);
                database.digest.add_assignments(&assignments);
                for assignment in assignments {
                    if !crew.receive(self.epoch, &assignment, random) {
                        self.rules.undelivered(assignment.task);
                    }
                }
            }
            6..12 => {
                if let Some(committed) = self.committed.take() {
                    self.rules.finish_check(flow, &committed, now);
                } else if let Some(locations) = self.rules.begin_check(flow) {
                    self.committed = Some(database.committed(&locations));
                }
            }
            12..15 => match self.declaration.take() {
                Some(declaration) => database.digest.add(self.rules.declared(flow, declaration)),
                None => {
                    search(&mut self.rules, stream, || random.u64(1..30));
                    if let Some(change) = self.rules.next_coverage_change(flow) {
                        return self.declaration = Some(database.change_coverage(self.epoch, change, stream.clock));
                    }
                    self.declaration =
                        self.rules.needs_declaration(flow, random.u64(1..4), true).then(|| database.declaration());
                }
            },
            15 => {
                database.digest.add(self.rules.beat(flow, now));
                database.digest.add_report(&self.rules);
                // With deployments, the roll calls would fill most of the run.
                if let Some(handover) = self.rules.take_handover(now).filter(|_| !crew.has_deployments) {
                    self.rules.note_wait_log(database.hand_over(self.epoch, handover, now));
                }
                if let Some(former) = self.rules.series_to_end(1).filter(|_| database.epoch == self.epoch) {
                    self.rules.begin_series(database.end_series(&former));
                }
                if let Some(open) = self.rules.open_tasks(flow) {
                    database.end_others(self.epoch, &open);
                }
            }
            16.. => match self.jobs.take() {
                Some(table) => self.rules.finish_job_sync(flow, Some(table)),
                None => self.jobs = self.rules.begin_job_sync().and_then(|new| database.sync_jobs(self.epoch, new)),
            },
        }
        database.digest.add_plans(&self.rules, flow);
    }
}

/// Reads some messages for the backfills, as a search does that begins anew.
pub(super) fn search(rules: &mut Dispatch<Message>, stream: &Stream, count: impl FnOnce() -> u64) {
    if !rules.backfills().wants_batch() {
        return;
    }
    let mut search = Search::new(rules.subscription().as_ref().clone());
    let to = search.positions().start + count();
    let messages = stream.messages.iter().filter(|message| message.event.is_some());
    for message in messages.take_while(|message| message.position.sequence <= to) {
        search.read(EarlierEvent { arrived: message.arrived(), time: message.position.stored_at.into() });
    }
    rules.backfills().offer(search.take_batch(to));
}
