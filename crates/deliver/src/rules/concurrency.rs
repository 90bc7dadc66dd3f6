//! An adaptive concurrency limit for one target (a webhook endpoint), with slow start and multiplicative decrease.
//!
//! The limit starts at one, so that an endpoint that comes back is not flooded. An endpoint with few workers queues
//! requests, and a request that times out in that queue is still processed, so its event arrives twice. Therefore the
//! limit grows only while responses arrive long before the timeout, or take no longer than a request that runs alone.

use std::time::Duration;

use super::policy::Policy;

/// If the only request in flight takes this long, and twice as long as usual, a second may start: the first may hang
/// because of its event.
const SECOND_REQUEST_DELAY: Duration = Duration::from_millis(500);
/// Each timeout in the endpoint's queue multiplies `growth_slowdown` by this factor, up to the maximum.
const GROWTH_SLOWDOWN_FACTOR: u32 = 32;
const MAX_GROWTH_SLOWDOWN: u32 = 1024;

/// The latency of a request to which the endpoint has responded.
#[derive(Clone, Copy, Debug)]
pub(super) struct LatencySample {
    pub(super) latency: Duration,
    /// The number of other requests in flight at the request's start, and at its end.
    pub(super) before: u32,
    pub(super) after: u32,
}

#[derive(Debug)]
pub(super) struct ConcurrencyLimiter {
    /// The current limit of requests in flight.
    allowed: u32,
    /// The baseline latency, of a request that does not queue behind others.
    base_latency: Duration,
    /// The number of consecutive responses that did not queue while the limit was fully used. It lets the limit grow
    /// for an endpoint that is merely slow.
    streak: u32,
    /// The factor by which `streak` must exceed the limit for that growth.
    growth_slowdown: u32,
}

impl ConcurrencyLimiter {
    pub(super) fn new() -> Self {
        Self { allowed: 1, base_latency: Duration::ZERO, streak: 0, growth_slowdown: 1 }
    }

    pub(super) fn allowed(&self) -> u32 {
        self.allowed
    }

    pub(super) fn second_request_after(&self) -> Duration {
        SECOND_REQUEST_DELAY.max(2 * self.base_latency)
    }

    /// Raises or lowers the limit by one, according to a response's latency.
    pub(super) fn on_response(&mut self, LatencySample { latency, before, after }: LatencySample, policy: &Policy) {
        if before == 0 || latency < self.base_latency {
            self.base_latency = latency;
        }
        // A request that took over 1.5 times the baseline has probably waited in the endpoint's queue.
        let has_queued = latency > self.base_latency * 3 / 2;
        let is_at_limit = after + 1 >= self.allowed;
        self.streak = if has_queued { 0 } else { self.streak.saturating_add(is_at_limit.into()) };
        // Even an endpoint that handles one request at a time would respond to all of them within half the timeout.
        let fits_if_serial = latency * (self.allowed + 1) <= policy.timeout / 2;
        // The margin is a quarter of the timeout because, while the limit grows, the newest request waits twice as long
        // as the one that has just ended.
        let is_fast_at_limit = is_at_limit && latency <= policy.timeout / 4;
        // Enough responses in a row did not queue, so the endpoint is slow but works in parallel.
        let works_in_parallel = || self.streak >= self.allowed * self.growth_slowdown;
        if fits_if_serial || is_fast_at_limit || works_in_parallel() {
            self.allowed = (self.allowed + 1).min(policy.concurrency);
            self.streak = 0;
        } else if has_queued && latency > policy.timeout / 2 {
            self.allowed = (self.allowed - 1).max(1);
        }
    }

    pub(super) fn halve(&mut self) {
        self.allowed = self.allowed.div_ceil(2);
        self.streak = 0;
    }

    /// Slows future growth after a request has timed out behind `before` others. Returns how long the endpoint is
    /// probably still busy with them.
    pub(super) fn overflowed(&mut self, before: u32, policy: &Policy) -> Duration {
        self.growth_slowdown = (self.growth_slowdown * GROWTH_SLOWDOWN_FACTOR).min(MAX_GROWTH_SLOWDOWN);
        (self.base_latency * before).min(policy.timeout)
    }
}
