//! A barrier after this dispatcher has taken over a consumer: no task starts until the workers of the previous owner
//! (the dispatcher before it) have reported their running tasks, or have timed out.
//!
//! Otherwise, the first worker that asks could get an event that another one is still working on.

use std::collections::BTreeSet;
use std::time::Duration;

use waljet_engine::rules::Time;

use super::admission::SETTLING_PERIOD;
use super::handler::stable_hash;

/// A worker that has sent no request this long after a takeover is gone, even if NATS was restarted as well.
const ROLL_CALL_TIMEOUT: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct RollCall {
    /// The hashes of the addresses that have sent no request yet.
    missing: BTreeSet<u64>,
    /// Whether the previous owner recorded any workers.
    has_former_workers: bool,
    ends_at: Time,
}

impl RollCall {
    pub(super) fn new(former_workers: BTreeSet<u64>, now: Time) -> Self {
        Self {
            has_former_workers: !former_workers.is_empty(),
            missing: former_workers,
            ends_at: now + ROLL_CALL_TIMEOUT,
        }
    }

    /// Records a worker's request, and shortens the roll call. The request proves that NATS works, so every other live
    /// worker will send one within a heartbeat interval.
    pub(super) fn handle_request(&mut self, address: &str, now: Time) {
        if !self.missing.is_empty() {
            self.missing.remove(&stable_hash(address));
            self.ends_at = self.ends_at.min(now + SETTLING_PERIOD);
        }
    }

    /// Returns whether the worker whose address has this hash has sent no request.
    pub(super) fn misses(&self, worker: u64) -> bool {
        self.missing.contains(&worker)
    }

    /// Returns whether all workers of the previous owner have survived. If that owner recorded no workers, the result
    /// is `false`, because it may have crashed together with its first worker before it could record it.
    pub(super) fn has_found_all(&self) -> bool {
        self.has_former_workers && self.missing.is_empty()
    }

    /// Returns the deadline of the roll call, or `None` if it is over.
    pub(super) fn end(&self, now: Time) -> Option<Time> {
        (!self.missing.is_empty() && now < self.ends_at).then_some(self.ends_at)
    }
}
