//! Hashes all decisions of one run into a digest, so that two runs can be compared.
//!
//! A change that must not alter behaviour leaves all digests as they are. `docs/contributing/dispatcher.md` says how to
//! compare them. Only values count, so renaming a type or a field changes no digest.

use std::hash::{DefaultHasher, Hash, Hasher};

use waljet_engine::database::OwnerStatus;
use waljet_engine::rules::{KeyedScheduler, RetryRecord, RetryUpdate, StorageCommand};

use super::stream::SimMessage;
use crate::dispatcher::rules::{Assignment, Dispatch};

/// A running hash of a simulation's decisions. Prints its value when the run ends.
#[derive(Debug, Default)]
pub(super) struct Digest {
    hasher: DefaultHasher,
    /// Tells the runs of one test apart.
    pub(super) seed: u64,
}

impl Digest {
    pub(super) fn value(&self) -> u64 {
        self.hasher.finish()
    }

    pub(super) fn add(&mut self, value: impl Hash) {
        value.hash(&mut self.hasher);
    }

    pub(super) fn add_assignments(&mut self, assignments: &[Assignment<SimMessage>]) {
        for Assignment { address, task, label, topic, handler, timeout, events, .. } in assignments {
            self.add((address, task, label, topic, handler, timeout));
            events.iter().for_each(|work| self.add((&work.key, work.location, work.attempt, work.is_last_attempt)));
        }
    }

    pub(super) fn add_command(&mut self, command: &StorageCommand<SimMessage>) {
        match command {
            StorageCommand::Store(events) => {
                for event in events {
                    self.add(("store", event.position, &event.key));
                    event.tried.iter().for_each(|tried| self.add_tried(tried));
                }
            }
            StorageCommand::Postpone(row, _, tried) => {
                self.add(("postpone", row));
                self.add_tried(tried);
            }
            StorageCommand::Load { keys, depth } => self.add(("load", keys, depth)),
            StorageCommand::Delete(row) => self.add(("delete", row)),
            StorageCommand::Wake => self.add("wake"),
            StorageCommand::RetryEarly(early_retry) => {
                self.add(("early", &early_retry.types, early_retry.is_after_outage));
            }
        }
    }

    /// Adds the result of a failed attempt.
    fn add_tried(&mut self, RetryUpdate { record, next, reason, .. }: &RetryUpdate) {
        let RetryRecord { attempts, retried_for, is_postponed, is_early, was_early_after_outage } = record;
        self.add((attempts, retried_for, is_postponed, is_early, was_early_after_outage, next, reason));
    }

    /// Adds what a dispatcher wants to do next.
    pub(super) fn add_plans(&mut self, rules: &Dispatch<SimMessage>, lanes: &KeyedScheduler<SimMessage>) {
        self.add((rules.next_assignment(lanes), rules.wants_message(lanes), rules.lookahead_start(lanes)));
    }

    /// Adds what a dispatcher tells operators.
    pub(super) fn add_report(&mut self, rules: &Dispatch<SimMessage>) {
        let OwnerStatus { workers, idle_workers, tasks, unserved_types, succeeded, failed, failures, report, .. } =
            rules.status();
        self.add((workers, idle_workers, tasks, unserved_types, succeeded, failed));
        self.add(serde_json::to_string(&(failures, report)).unwrap());
    }
}

impl Drop for Digest {
    fn drop(&mut self) {
        let test = std::thread::current();
        println!("digest {} {} {:016x}", test.name().unwrap_or_default(), self.seed, self.value());
    }
}
