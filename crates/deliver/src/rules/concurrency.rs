//! How many requests to a target may be in flight.
//!
//! It begins at one, so that an endpoint that comes back is not flooded. And an endpoint with few workers queues
//! requests. One that times out there is still processed, so its event arrives twice. Therefore the number only grows
//! while answers come long before the timeout, or take no longer than they do alone.

use std::time::Duration;

use super::policy::Policy;

/// If the only request takes this long, and twice as long as usual, a second may start: its event may hang.
const SECOND_REQUEST: Duration = Duration::from_millis(500);
/// After requests have timed out in a queue, growing takes this many times as long, up to the second number.
const PATIENCE: (u32, u32) = (32, 1024);

/// A request that the endpoint has answered.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub(super) latency: Duration,
    /// How many others were in flight at its start, and at its end.
    pub(super) before: u32,
    pub(super) after: u32,
}

#[derive(Debug)]
pub(super) struct Concurrency {
    allowed: u32,
    /// How long a request takes that does not wait for others.
    alone: Duration,
    /// Slow answers in a row that have not waited for others.
    streak: u32,
    patience: u32,
}

impl Concurrency {
    pub(super) fn new() -> Self {
        Self { allowed: 1, alone: Duration::ZERO, streak: 0, patience: 1 }
    }

    pub(super) fn allowed(&self) -> u32 {
        self.allowed
    }

    pub(super) fn second_request_after(&self) -> Duration {
        SECOND_REQUEST.max(2 * self.alone)
    }

    pub(super) fn answered(&mut self, Sample { latency, before, after }: Sample, policy: &Policy) {
        if before == 0 || latency < self.alone {
            self.alone = latency;
        }
        let (has_waited, is_used) = (latency > self.alone * 3 / 2, after + 1 >= self.allowed);
        self.streak = if has_waited { 0 } else { self.streak.saturating_add(is_used.into()) };
        // While the number grows, the newest request waits twice as long as the one that has just ended.
        let grows = latency * (self.allowed + 1) <= policy.timeout / 2
            || is_used && latency <= policy.timeout / 4
            || self.streak >= self.allowed * self.patience;
        if grows {
            (self.allowed, self.streak) = ((self.allowed + 1).min(policy.concurrency), 0);
        } else if has_waited && latency > policy.timeout / 2 {
            self.allowed = (self.allowed - 1).max(1);
        }
    }

    pub(super) fn halve(&mut self) {
        (self.allowed, self.streak) = (self.allowed.div_ceil(2), 0);
    }

    /// A request has timed out behind others. Returns how long the endpoint is probably still busy with them.
    pub(super) fn overflowed(&mut self, before: u32, policy: &Policy) -> Duration {
        self.patience = (self.patience * PATIENCE.0).min(PATIENCE.1);
        (self.alone * before).min(policy.timeout)
    }
}
