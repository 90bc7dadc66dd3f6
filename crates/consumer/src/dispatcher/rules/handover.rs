//! What a dispatcher leaves in the database for its successor, so that a takeover floods no provider.
//!
//! It is written just after each change, so a crash can lose the last one. That is at most one more call, or a pause
//! that the handler asks for again. No event depends on it.

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::gate::{Counter, CounterId, Gate, Outage};
use super::workers::HEARTBEAT;
use super::{Beat, Dispatch, GateId, stable_hash};
use crate::owner::rules::{Flow, Time};

/// A limited handler waits so long after a takeover. By then, each worker has sent its limits and its running tasks,
/// and a shorter interval of a rate has passed.
pub(super) const SETTLING: Duration = Duration::from_millis(1000 * HEARTBEAT + 250);
/// After so many beats, a worker that sends its first request is a new one.
const FORMER_WORKERS_RETURN: Beat = 10;
/// After a handover is written, the next one waits for so long for each pause in it.
const REST_FOR_EACH_PAUSE: Duration = Duration::from_micros(100);

/// The value of `waljet.consumer_dispatch.handover`. It has no texts, which a database may be unable to store.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Handover {
    /// The hashes of the workers' addresses.
    workers: BTreeSet<u64>,
    /// The runs of `waljet consumers resume` that were acted on.
    resumes: i32,
    /// Whether tenants take turns. The backlog is sorted into its queues before a worker can say so.
    is_by_tenant: bool,
    gates: Vec<SavedGate>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct SavedGate {
    id: GateId,
    is_limited: bool,
    is_down: bool,
    /// For each counter, the milliseconds until its rate allows a start, and until its pause ends.
    waits: Vec<(CounterId, u64, u64)>,
}

/// When the next handover is written.
#[derive(Debug, Default)]
pub(super) struct HandoverState {
    pub(super) is_outdated: bool,
    not_before: Time,
    /// The workers of the last dispatcher, for as long as they may still come.
    pub(super) former_workers: BTreeSet<u64>,
}

impl<M> Dispatch<M> {
    /// Continues with what the last dispatcher has written so long ago.
    pub(super) fn inherit(&mut self, flow: &mut Flow<M>, handover: Handover, age: Duration) {
        let now = self.now;
        let time = |ms| if ms == 0 { Time::ZERO } else { now + Duration::from_millis(ms).saturating_sub(age) };
        for SavedGate { id, is_limited, is_down, waits } in handover.gates {
            let mut gate = Gate::new(id);
            let counter =
                |next_start, pause| Counter { running: 0, next_start: time(next_start), paused_until: time(pause) };
            gate.counters = waits.into_iter().map(|(id, next_start, pause)| (id, counter(next_start, pause))).collect();
            gate.closed_until = if is_limited { now + SETTLING } else { Time::ZERO };
            gate.outage = if is_down { Outage::inherited() } else { Outage::default() };
            gate.last_served = now;
            self.gates.insert(id, gate);
        }
        (self.handover.former_workers, self.resumes) = (handover.workers, handover.resumes);
        self.is_by_tenant = handover.is_by_tenant;
        if self.is_by_tenant {
            flow.tell_tenants_apart();
        }
    }

    /// Returns what to write for the successor, if that has changed.
    pub(crate) fn take_handover(&mut self, now: Time) -> Option<Handover> {
        if !self.handover.is_outdated || now < self.handover.not_before {
            return None;
        }
        if self.beat > FORMER_WORKERS_RETURN {
            self.handover.former_workers.clear();
        }
        let gates: Vec<_> = self.gates.values().filter_map(|gate| save(gate, now)).collect();
        let pauses: usize = gates.iter().map(|gate| gate.waits.len()).sum();
        (self.handover.is_outdated, self.handover.not_before) = (false, now + REST_FOR_EACH_PAUSE * pauses as u32);
        let workers = self.workers.all.keys().map(|address| stable_hash(address));
        let workers = workers.chain(self.handover.former_workers.iter().copied()).collect();
        Some(Handover { workers, resumes: self.resumes, is_by_tenant: self.is_by_tenant, gates })
    }
}

fn save(gate: &Gate, now: Time) -> Option<SavedGate> {
    let ms = |time: Time| time.saturating_sub(now).as_micros().div_ceil(1000) as u64;
    let waiting = gate.counters.iter().filter(|(_, counter)| counter.paused_until > now || counter.next_start > now);
    let waits: Vec<_> = waiting.map(|(id, counter)| (*id, ms(counter.next_start), ms(counter.paused_until))).collect();
    // The limits of an inherited gate are not known before its first worker.
    let is_limited = gate.quota.is_limited() || (gate.types.is_empty() && !gate.closed_until.is_zero());
    let is_down = gate.outage.is_down();
    (is_limited || is_down || !waits.is_empty()).then_some(SavedGate { id: gate.id, is_limited, is_down, waits })
}
