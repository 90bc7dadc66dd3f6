//! The part of a process that gives events to workers. Each answer of the database arrives in a later step.

use std::collections::HashSet;

use waljet_engine::database::Declaration;
use waljet_engine::rules::{EventLocation, Flow, Time};

use super::crew::Crew;
use super::database::Database;
use super::stream::{Message, Stream};
use crate::dispatcher::rules::Dispatch;

/// A batch has room for three events.
const BYTES: usize = 3;

#[derive(Debug)]
pub(super) struct Dispatcher {
    epoch: u64,
    pub(super) rules: Dispatch<Message>,
    committed: Option<HashSet<EventLocation>>,
    declaration: Option<Declaration>,
}

impl Dispatcher {
    pub(super) fn new(epoch: u64, flow: &mut Flow<Message>, database: &Database, now: Time) -> Self {
        Self { epoch, rules: Dispatch::new(flow, database.beginning(now)), committed: None, declaration: None }
    }

    pub(super) fn step(
        &mut self,
        flow: &mut Flow<Message>,
        (stream, database, crew): (&Stream, &mut Database, &mut Crew),
        now: Time,
        random: &mut fastrand::Rng,
    ) {
        match random.u8(..16) {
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
                    self.declaration =
                        self.rules.needs_declaration(flow, random.u64(1..4), true).then(|| database.declaration());
                }
            },
            _ => {
                database.digest.add(self.rules.beat(flow, now));
                database.digest.add_report(&self.rules);
                if let Some(handover) = self.rules.take_handover(now) {
                    database.hand_over(self.epoch, &handover, now);
                }
                if let Some(open) = self.rules.open_tasks(flow) {
                    database.end_others(self.epoch, &open);
                }
            }
        }
        database.digest.add_plans(&self.rules, flow);
    }
}
