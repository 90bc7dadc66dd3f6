//! What a dispatcher leaves in the database for its successor, so that a takeover floods no provider.
//!
//! It is written just after each change, so a crash can lose the last one. That is at most one more call, or a pause
//! that the handler asks for again. No event depends on it.
//!
//! With many tenants, their waits would be most of it. They then go into a log, to which a call adds only the wait that
//! it has changed. The log is rewritten when half of it is obsolete, so a call costs the same with any number of tenants.

use std::collections::BTreeSet;
use std::mem::take;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use serde_json::json;
use waljet_engine::database::HandoverChange;
use waljet_engine::rules::Time;

use super::blame::Silences;
use super::clock::{Beat, Clock};
use super::crashes::InFlight;
use super::gates::{CounterId, Gates, LimitId, NamedQuotas, SavedGate};
use super::handler::stable_hash;
use super::workers::Workers;

/// After so many beats, a worker that sends its first request is a new one.
const FORMER_WORKERS_RETURN: Beat = 10;
/// After a handover is written, the next one waits for so long for each pause in it.
const REST_FOR_EACH_PAUSE: Duration = Duration::from_micros(100);
/// The starts of a burst are written at most once in this time, so that the database has time for other work.
const BETWEEN_STARTS: Duration = Duration::from_millis(100);
/// The waits of so many counters are not worth a log.
const FEW_COUNTERS: usize = 10;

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

/// Decides when the next handover is written, and which parts of it.
#[derive(Debug, Default)]
pub(super) struct HandoverWriter {
    /// Whether anything but the waits has changed.
    is_outdated: bool,
    /// The counters whose waits have become longer, and whether one of them has a slow rate.
    changed_waits: BTreeSet<(LimitId, CounterId)>,
    has_slow_start: bool,
    /// Whether any wait may have become shorter, or has moved to another limit.
    is_log_outdated: bool,
    /// Whether the log can be used, and how many waits it has.
    has_log: bool,
    logged: usize,
    written_at: Time,
    not_before: Time,
    /// The workers of the last dispatcher, for as long as they may still come.
    former_workers: BTreeSet<u64>,
}

impl HandoverWriter {
    pub(super) fn new(former_workers: BTreeSet<u64>) -> Self {
        // The first one says that this owner is active.
        Self { is_outdated: true, former_workers, ..Self::default() }
    }

    pub(super) fn note_log(&mut self, has_log: bool) {
        self.has_log = has_log;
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

    /// A release or an operator may have changed any wait.
    pub(super) fn mark_all_outdated(&mut self) {
        self.is_outdated = true;
        self.is_log_outdated = true;
    }

    /// A call has used a part of a burst, or has asked for a pause.
    pub(super) fn note_wait(&mut self, counter: (LimitId, CounterId)) {
        self.changed_waits.insert(counter);
    }

    /// A call has started whose rate is so slow that this is written at once.
    pub(super) fn note_slow_start(&mut self, counter: (LimitId, CounterId)) {
        self.note_wait(counter);
        self.has_slow_start = true;
    }

    /// Returns whether it is time for the next one.
    pub(super) fn is_due(&self, now: Time) -> bool {
        let are_waits_due = !self.changed_waits.is_empty() && now >= self.written_at + BETWEEN_STARTS;
        (self.is_outdated || self.has_slow_start || are_waits_due) && now >= self.not_before
    }

    /// Returns the next change. `rest` is the handover without its gates and its workers.
    pub(super) fn write(&mut self, rest: Handover, clock: Clock, gates: &Gates, workers: &Workers) -> HandoverChange {
        let (now, counters) = (clock.now, gates.counters());
        let uses_log = self.has_log && counters > FEW_COUNTERS;
        let is_whole = take(&mut self.is_log_outdated) || !uses_log || !(1..=2 * counters).contains(&self.logged);
        let clears_log = is_whole && (take(&mut self.logged) > 0 || uses_log);
        let changed = take(&mut self.changed_waits);
        let waits = if is_whole { gates.all_waits(now) } else { gates.waits_of(changed, now) };
        let (for_log, for_handover) = if uses_log { (waits, Vec::new()) } else { (Vec::new(), waits) };
        self.logged += for_log.len();

        let handover = (take(&mut self.is_outdated) || is_whole).then(|| Handover {
            workers: self.known_workers(workers, clock.beat),
            resumes: gates.resumes(),
            gates: gates.save(&for_handover, now),
            named_quotas: gates.named_quotas.clone(),
            ..rest
        });
        let pauses: usize = handover.iter().flat_map(|handover| &handover.gates).map(SavedGate::waits).sum();
        // Many tenants together start often, however slow the rate of each one is.
        let between_rows = (REST_FOR_EACH_PAUSE * self.logged.min(counters) as u32).min(BETWEEN_STARTS);
        self.has_slow_start = false;
        self.written_at = now;
        self.not_before = now + (REST_FOR_EACH_PAUSE * pauses as u32).max(between_rows);
        HandoverChange {
            handover: handover.map(|handover| json!(handover).to_string()),
            clears_log,
            waits: (!for_log.is_empty()).then(|| (self.logged, json!(for_log).to_string())),
        }
    }

    fn known_workers(&mut self, workers: &Workers, beat: Beat) -> BTreeSet<u64> {
        if beat > FORMER_WORKERS_RETURN {
            self.former_workers.clear();
        }
        let own_workers = workers.addresses().map(|address| stable_hash(address));
        own_workers.chain(self.former_workers.iter().copied()).collect()
    }
}
