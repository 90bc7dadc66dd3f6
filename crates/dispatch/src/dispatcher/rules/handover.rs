//! What a dispatcher leaves in the database for its successor, so that a takeover floods no provider.
//!
//! It is written just after each change, so a crash can lose the last one. That is at most one more call, or a pause
//! that the handler asks for again. No event depends on it.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_engine::rules::Time;

use super::blame::Silences;
use super::clock::{Beat, Clock};
use super::crashes::InFlight;
use super::gates::{Gates, NamedQuotas, SavedGate};
use super::handler::stable_hash;
use super::workers::Workers;

/// After so many beats, a worker that sends its first request is a new one.
const FORMER_WORKERS_RETURN: Beat = 10;
/// After a handover is written, the next one waits for so long for each pause in it.
const REST_FOR_EACH_PAUSE: Duration = Duration::from_micros(100);
/// The starts of a burst are written at most once in this time, so that the database has time for other work.
const BETWEEN_STARTS: Duration = Duration::from_millis(100);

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
    pub(super) named_quotas: NamedQuotas,
    /// The events that may have ended workers, by the hashes of their keys.
    pub(super) suspects: Vec<(u64, Silences)>,
    /// The events that become suspects if their workers are gone.
    pub(super) in_flight: Vec<InFlight>,
    /// Whether nobody had told the owner to stop. A successor that reads this follows a crash.
    pub(super) is_active: bool,
    /// Whether only long jobs are left, so that the successor needs no roll call.
    pub(super) is_drained: bool,
}

/// Decides when the next handover is written.
#[derive(Debug)]
pub(super) struct HandoverWriter {
    is_outdated: bool,
    /// Whether a call has started that counts for a burst.
    has_started: bool,
    written_at: Time,
    not_before: Time,
    /// The workers of the last dispatcher, for as long as they may still come.
    former_workers: BTreeSet<u64>,
}

impl HandoverWriter {
    pub(super) fn new(former_workers: BTreeSet<u64>) -> Self {
        // The first one says that this owner is active.
        Self { is_outdated: true, has_started: false, written_at: Time::ZERO, not_before: Time::ZERO, former_workers }
    }

    /// Returns whether the last dispatcher knew this worker, so that it is no new deployment.
    pub(super) fn is_former_worker(&self, address: &str) -> bool {
        self.former_workers.contains(&stable_hash(address))
    }

    /// Something has changed that a successor has to know.
    pub(super) fn mark_outdated(&mut self) {
        self.is_outdated = true;
    }

    /// The same, but tasks wait for it, or the process may end at any moment.
    pub(super) fn mark_urgent(&mut self) {
        self.is_outdated = true;
        self.not_before = Time::ZERO;
    }

    /// A call has used a part of a burst.
    pub(super) fn note_start(&mut self) {
        self.has_started = true;
    }

    /// Returns whether it is time for the next one.
    pub(super) fn is_due(&self, now: Time) -> bool {
        (self.is_outdated || (self.has_started && now >= self.written_at + BETWEEN_STARTS)) && now >= self.not_before
    }

    /// Returns the next one, with its gates and its workers.
    pub(super) fn write(&mut self, clock: Clock, gates: &Gates, workers: &Workers) -> Handover {
        if clock.beat > FORMER_WORKERS_RETURN {
            self.former_workers.clear();
        }
        let saved = gates.save(clock.now);
        let pauses: usize = saved.iter().map(SavedGate::waits).sum();
        self.is_outdated = false;
        self.has_started = false;
        self.written_at = clock.now;
        self.not_before = clock.now + REST_FOR_EACH_PAUSE * pauses as u32;
        let own_workers = workers.addresses().map(|address| stable_hash(address));
        let workers = own_workers.chain(self.former_workers.iter().copied()).collect();
        let named_quotas = gates.named_quotas.clone();
        Handover { workers, resumes: gates.resumes(), gates: saved, named_quotas, ..Handover::default() }
    }
}
