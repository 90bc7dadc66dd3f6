//! After a takeover, nothing starts until the workers of the last owner have said what they still run.
//!
//! Otherwise, the first worker that asks could get an event that another one is still working on.

use std::collections::BTreeSet;
use std::time::Duration;

use waljet_engine::rules::Time;

use super::gates::SETTLING;
use super::handler::stable_hash;

/// So long after a takeover, a worker that has not answered is gone, even if the broker was restarted, too.
const LONGEST: Duration = Duration::from_secs(10);

#[derive(Debug)]
pub(super) struct RollCall {
    /// The hashes of the addresses that have sent no request yet.
    missing: BTreeSet<u64>,
    has_names: bool,
    ends_at: Time,
}

impl RollCall {
    pub(super) fn new(former_workers: BTreeSet<u64>, now: Time) -> Self {
        Self { has_names: !former_workers.is_empty(), missing: former_workers, ends_at: now + LONGEST }
    }

    /// A worker has sent a request. So messages get through, and each living worker sends one within a heartbeat.
    pub(super) fn hear(&mut self, address: &str, now: Time) {
        if !self.missing.is_empty() {
            self.missing.remove(&stable_hash(address));
            self.ends_at = self.ends_at.min(now + SETTLING);
        }
    }

    /// Returns whether the worker whose address has this hash has sent no request.
    pub(super) fn misses(&self, worker: u64) -> bool {
        self.missing.contains(&worker)
    }

    /// Returns whether all workers have survived. An owner that has named none may have died with its first one.
    pub(super) fn has_found_all(&self) -> bool {
        self.has_names && self.missing.is_empty()
    }

    /// Returns when it ends at the latest, if it still goes on.
    pub(super) fn end(&self, now: Time) -> Option<Time> {
        (!self.missing.is_empty() && now < self.ends_at).then_some(self.ends_at)
    }
}
