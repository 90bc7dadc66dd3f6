//! The dispatcher within a simulated process. Each response of the database arrives in a later step.

use std::collections::HashSet;

use waljet_engine::database::{CoverageChange, Declaration, JobTable};
use waljet_engine::rules::{EventLocation, KeyedScheduler, Time};

use super::database::SimDatabase;
use super::stream::{SimMessage, SimStream};
use super::worker_set::SimWorkerSet;
use crate::backfill::{BackfillSearch, EarlierEvent, SkippedCheck};
use crate::dispatcher::rules::{Dispatch, Stop};

/// The size limit of a task. Each simulated event has one byte, so a batch has at most three events.
const MAX_TASK_BYTES: usize = 3;

#[derive(Debug)]
pub(super) struct Dispatcher {
    epoch: u64,
    pub(super) rules: Dispatch<SimMessage>,
    /// Responses of the database that the rules have not received yet: a commit check, a declaration and a job sync.
    committed: Option<HashSet<EventLocation>>,
    declaration: Option<Declaration>,
    jobs: Option<JobTable>,
    is_stopping: bool,
}

impl Dispatcher {
    pub(super) fn new(epoch: u64, lanes: &mut KeyedScheduler<SimMessage>, database: &SimDatabase, now: Time) -> Self {
        Self {
            epoch,
            rules: Dispatch::new(lanes, database.initial_state(now)),
            committed: None,
            declaration: None,
            jobs: None,
            is_stopping: false,
        }
    }

    /// Returns whether the dispatcher has drained, and releases the consumer.
    pub(super) fn has_left(&self) -> bool {
        self.is_stopping && self.jobs.is_none() && self.rules.is_drained()
    }

    /// Does one randomly chosen thing. With deployments, it may first begin to stop.
    pub(super) fn step(
        &mut self,
        lanes: &mut KeyedScheduler<SimMessage>,
        (stream, database, worker_set): (&SimStream, &mut SimDatabase, &mut SimWorkerSet),
        now: Time,
        random: &mut fastrand::Rng,
    ) {
        if worker_set.has_deployments
            && !worker_set.is_calm
            && !self.is_stopping
            && lanes.running() > 0
            && random.u8(..10) == 0
        {
            self.is_stopping = true;
            self.rules.stop([Stop::Alone, Stop::WithWorkers, Stop::AfterWorkerExit][random.usize(..3)], now);
        }
        match random.u8(..if worker_set.has_deployments { 24 } else { 16 }) {
            // Receive the workers' requests, and assign tasks.
            0..6 => {
                for (address, request) in worker_set.requests(self.epoch, random) {
                    database.digest.add(self.rules.handle_request(lanes, &address, request, now));
                }
                let recalled = self.rules.take_recalls();
                database.digest.add(&recalled);
                recalled.iter().for_each(|address| worker_set.recall(address));
                if let Some(message) = self.rules.lookahead_start(lanes).and_then(|after| stream.next(after)) {
                    self.rules.add_lookahead_entry(lanes, message.lookahead_entry());
                }
                if self.is_stopping {
                    return self.rules.stop_assigning();
                }
                let assignments = self.rules.assign(lanes, now, MAX_TASK_BYTES);
                self.rules.check_nothing_can_start(lanes);
                database.digest.add_assignments(&assignments);
                for assignment in assignments {
                    if !worker_set.receive(self.epoch, &assignment, random) {
                        self.rules.undelivered(assignment.task);
                    }
                }
            }
            // Begin or finish a commit check.
            6..12 => {
                if let Some(committed) = self.committed.take() {
                    self.rules.finish_check(lanes, &committed, now);
                } else if let Some(locations) = self.rules.begin_check(lanes) {
                    self.committed = Some(database.committed(&locations));
                }
            }
            // Apply the last declaration, or else advance the backfills or read the declaration.
            12..15 => match self.declaration.take() {
                Some(declaration) => database.digest.add(self.rules.apply_declaration(lanes, declaration)),
                None => {
                    search(&mut self.rules, stream, || random.u64(1..30));
                    let change = self.rules.next_coverage_change(lanes);
                    // A check takes a while, during which further events are read.
                    let is_checked = change.is_none() && self.rules.backfills().wants_check() && random.u8(..4) == 0;
                    if let Some(change) = change.or_else(|| is_checked.then(|| check(&self.rules, stream))) {
                        return self.declaration = Some(database.change_coverage(self.epoch, change, stream.clock));
                    }
                    self.declaration =
                        self.rules.needs_declaration(lanes, random.u64(1..4), true).then(|| database.declaration());
                }
            },
            // Tick, and do the periodic database work.
            15 => {
                database.digest.add(self.rules.tick(lanes, now));
                database.digest.add_report(&self.rules);
                // With deployments, write no handover. Each new owner would otherwise wait for the previous one's
                // workers, and those waits would fill most of the run.
                if let Some(handover) = self.rules.take_handover(now).filter(|_| !worker_set.has_deployments) {
                    self.rules.note_wait_log(database.hand_over(self.epoch, handover, now));
                }
                if let Some(former) = self.rules.series_to_end(1).filter(|_| database.epoch == self.epoch) {
                    self.rules.begin_series(database.end_series(&former));
                }
                if let Some(open) = self.rules.open_tasks(lanes) {
                    database.end_others(self.epoch, &open);
                }
            }
            // Begin or finish a sync of the long jobs.
            16.. => match self.jobs.take() {
                Some(table) => self.rules.finish_job_sync(lanes, Some(table)),
                None => self.jobs = self.rules.begin_job_sync().and_then(|new| database.sync_jobs(self.epoch, new)),
            },
        }
        database.digest.add_plans(&self.rules, lanes);
    }
}

/// Searches the next `count()` sequences for the backfills, with a fresh search each time, and offers the batch.
pub(super) fn search(rules: &mut Dispatch<SimMessage>, stream: &SimStream, count: impl FnOnce() -> u64) {
    if !rules.backfills().wants_batch() {
        return;
    }
    let mut search = BackfillSearch::new(rules.subscription().as_ref().clone());
    let to = search.positions().start + count();
    let messages = stream.messages.iter().filter(|message| message.event.is_some());
    for message in messages.take_while(|message| message.position.sequence <= to) {
        search.read(EarlierEvent { arrived: message.arrived(), time: message.position.stored_at.into() });
    }
    rules.backfills().offer(search.take_batch(to));
}

/// Looks for the skipped events of the types that need a check.
fn check(rules: &Dispatch<SimMessage>, stream: &SimStream) -> CoverageChange<SimMessage> {
    let messages = stream.messages.iter().filter(|message| message.event.is_some());
    let events: Vec<_> =
        messages.map(|one| EarlierEvent { arrived: one.arrived(), time: one.position.stored_at.into() }).collect();
    let mut check = SkippedCheck::new(rules.subscription());
    events.iter().for_each(|event| check.read_recent(event));
    events.iter().for_each(|event| check.read_older(event));
    CoverageChange::Checked(check.finish())
}
