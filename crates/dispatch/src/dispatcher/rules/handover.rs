//! What a dispatcher leaves in the database for its successor, so that a takeover floods no provider.
//!
//! It is written just after each change, so a crash can lose the last one. That is at most one more call, or a pause
//! that the handler asks for again. No event depends on it.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_engine::rules::Time;

use super::clock::{Beat, Clock};
use super::gates::{Gates, SavedGate};
use super::handler::stable_hash;
use super::workers::Workers;

/// After so many beats, a worker that sends its first request is a new one.
const FORMER_WORKERS_RETURN: Beat = 10;
/// After a handover is written, the next one waits for so long for each pause in it.
const REST_FOR_EACH_PAUSE: Duration = Duration::from_micros(100);

/// The value of `waljet.consumer_dispatch.handover`. It has no texts, which a database may be unable to store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Handover {
    /// The hashes of the workers' addresses.
    pub(super) workers: BTreeSet<u64>,
    /// The runs of `waljet consumers resume` that were acted on.
    pub(super) resumes: i32,
    /// Whether tenants take turns. The backlog is sorted into its queues before a worker can say so.
    pub(super) is_by_tenant: bool,
    pub(super) gates: Vec<SavedGate>,
}

/// Decides when the next handover is written.
#[derive(Debug)]
pub(super) struct HandoverWriter {
    is_outdated: bool,
    not_before: Time,
    /// The workers of the last dispatcher, for as long as they may still come.
    former_workers: BTreeSet<u64>,
}

impl HandoverWriter {
    pub(super) fn new(former_workers: BTreeSet<u64>) -> Self {
        Self { is_outdated: false, not_before: Time::ZERO, former_workers }
    }

    /// Returns whether the last dispatcher knew this worker, so that it is no new deployment.
    pub(super) fn is_former_worker(&self, address: &str) -> bool {
        self.former_workers.contains(&stable_hash(address))
    }

    /// Something has changed that a successor has to know.
    pub(super) fn mark_outdated(&mut self) {
        self.is_outdated = true;
    }

    /// Returns what to write, if it is time for that.
    pub(super) fn take(
        &mut self,
        clock: Clock,
        gates: &Gates,
        workers: &Workers,
        is_by_tenant: bool,
    ) -> Option<Handover> {
        if !self.is_outdated || clock.now < self.not_before {
            return None;
        }
        if clock.beat > FORMER_WORKERS_RETURN {
            self.former_workers.clear();
        }
        let saved = gates.save(clock.now);
        let pauses: usize = saved.iter().map(SavedGate::waits).sum();
        self.is_outdated = false;
        self.not_before = clock.now + REST_FOR_EACH_PAUSE * pauses as u32;
        let own_workers = workers.addresses().map(|address| stable_hash(address));
        let workers = own_workers.chain(self.former_workers.iter().copied()).collect();
        Some(Handover { workers, resumes: gates.resumes(), is_by_tenant, gates: saved })
    }
}
