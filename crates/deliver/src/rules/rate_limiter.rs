//! An adaptive rate limiter, for a target (a webhook endpoint) that signals backpressure with status 429 or 503.
//!
//! ```text
//!  ✓ ✓ ✓ ✓ ✓ ✗   ✗     ✗         ✓   ✓   ✓  ✓  ✓  ✓ ✓ ✓ ✓ ✗   ✓   ✓   ✓
//!            └──── an overload ──┘   └─ the rate rises ─┘
//! ```
//!
//! An *overload* begins with a rejected request and ends with an accepted one. During an overload, single requests are
//! sent with exponential backoff. Afterwards, the rate is set to what the target has accepted, and rises with each
//! response.
//!
//! Status 429 says that the rate is the cause. Status 503 may also mean that these events fail at any rate. So the
//! *rounds* of an overload alternate between retrying a rejected event and sending an untried one. Only a success of
//! the rejected event shows that waiting helps. If waiting repeatedly does not help, the limiter ignores 503 for a
//! while.
//!
//! The target's scheduler asks `next_start` when it may send, calls `start` for each request, and reports the response
//! to `on_accepted` or `on_rejected`.

use std::time::Duration;

use super::outcome::RequestFailure;
use super::policy::DeliveryLimits;
use super::{Sequence, Time};

/// The first backoff of an overload.
const INITIAL_BACKOFF: Duration = Duration::from_millis(25);
/// During an overload, how long to wait for a response before another request may start.
const RESPONSE_WAIT_PERIOD: Duration = Duration::from_millis(500);
/// Status 503 for this long, and for this many rounds, is an outage rather than an overload.
const MIN_OUTAGE_DURATION: Duration = Duration::from_millis(2500);
const MIN_OUTAGE_ROUNDS: u32 = 5;
/// Rejections that are further apart than this say nothing about a rate. If waiting has not helped, 503 is ignored for
/// the same time.
const REJECTION_WINDOW: Duration = Duration::from_secs(60);
/// The minimum and maximum interval between two requests. Below the minimum, the rate is unlimited.
const MIN_INTERVAL: Duration = Duration::from_micros(20);
const MAX_INTERVAL: Duration = Duration::from_secs(5);
/// Each overload lowers the rate at least by this factor.
const SLOWDOWN_FACTOR: f64 = 1.15;
/// Requests may start this much earlier, since timers are not exact.
const EARLY_START_WINDOW: Duration = Duration::from_millis(2);
/// How often an event may be rejected while others are delivered, before the event itself is suspected.
const MAX_OVERTAKEN: u8 = 3;
/// The initial and the maximum value of `AdaptiveRateLimiter::credit`.
const INITIAL_CREDIT: u8 = 4;
const MAX_CREDIT: u8 = 8;
/// If the rate has fallen this many times and the rejections continue, they do not depend on the rate.
const MAX_FUTILE_SLOWDOWNS: u8 = 12;

/// When a request was started, and its serial number for its target.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct RequestStart {
    pub(super) number: u64,
    pub(super) at: Time,
}

/// A response with status 429 or 503.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rejection {
    pub(super) failure: RequestFailure,
    pub(super) start: RequestStart,
    pub(super) sequence: Sequence,
    /// How often other events were delivered between two rejections of this event.
    pub(super) overtaken: u8,
}

/// The cause of a failure, as far as the rate limiter can tell.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureCause {
    Rate,
    /// The target accepts nothing, at any rate.
    Outage,
    Other,
}

#[derive(Clone, Copy, Debug)]
struct Overload {
    since: Time,
    /// The number of rounds of rejections. Requests that were in flight together count as one round. After an odd
    /// number of rounds a rejected event is retried, and after an even number an untried event is sent.
    rounds: u32,
    /// Requests up to this number belong to earlier rounds.
    counted_to: u64,
    /// Whether the target has responded with 429, and so has stated that the rate is the cause.
    is_429: bool,
    /// The part of the overload's duration that is due to the rounding of `Retry-After`, and says nothing about the
    /// rate.
    rounding: Duration,
}

#[derive(Debug)]
pub(super) struct AdaptiveRateLimiter {
    /// The time between two requests; zero for no limit.
    interval: Duration,
    /// When the next request may start.
    next_at: Time,
    last_start: RequestStart,
    overload: Option<Overload>,
    /// When the last overload has ended, and the interval that had led to it.
    previous: Option<(Time, Duration)>,
    /// The number of requests that were accepted since the last slowdown.
    accepted: u32,
    /// How many requests must be accepted before the rate begins to rise again.
    hold_rate_for: u32,
    /// The event of the last rejection, and its time.
    last_rejected: Option<(Sequence, Time)>,
    /// The confidence that 503 means overload. It rises when a rejected event succeeds after a wait, and falls when
    /// only a different event succeeds. At zero, 503 is ignored for a while.
    credit: u8,
    /// Counts the slowdowns that did not help: it rises when an overload begins at a lower rate than the one before.
    futile_slowdowns: u8,
    ignores_503_until: Time,
}

impl AdaptiveRateLimiter {
    pub(super) fn new() -> Self {
        Self {
            interval: Duration::ZERO,
            next_at: Time::default(),
            last_start: RequestStart::default(),
            overload: None,
            previous: None,
            accepted: 0,
            hold_rate_for: 0,
            last_rejected: None,
            credit: INITIAL_CREDIT,
            futile_slowdowns: 0,
            ignores_503_until: Time::default(),
        }
    }

    /// Forgets the learned rate.
    pub(super) fn reset(&mut self) {
        *self = Self { last_start: self.last_start, ..Self::new() };
    }

    pub(super) fn next_start(&self) -> Time {
        self.next_at.before(EARLY_START_WINDOW)
    }

    pub(super) fn last_start(&self) -> Time {
        self.last_start.at
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.overload.is_some()
    }

    /// Returns whether the next request should retry a rejected event rather than send an untried one.
    pub(super) fn wants_retry(&self) -> bool {
        self.overload.is_some_and(|overload| overload.rounds % 2 == 1)
    }

    /// Numbers a request that starts now, and schedules the next one.
    pub(super) fn start(&mut self, now: Time) -> RequestStart {
        self.last_start = RequestStart { number: self.last_start.number + 1, at: now };
        let pause = if self.is_overloaded() { self.interval.max(RESPONSE_WAIT_PERIOD) } else { self.interval };
        self.next_at = self.next_at.max(now) + pause;
        self.last_start
    }

    /// Handles a 429 or 503, and returns its likely cause. If that is the rate, begins or continues an overload.
    ///
    /// This only counts the rounds in `overload`, and sets `next_at` for the backoff. The learned `interval` stays the
    /// same until `on_accepted` ends the overload and calls `slow_down`.
    pub(super) fn on_rejected(&mut self, rejection: Rejection, now: Time, limits: &DeliveryLimits) -> FailureCause {
        let Rejection { failure, start, sequence, overtaken } = rejection;
        let is_429 = failure.is_throttled();
        let has_learned_limit = !self.interval.is_zero();
        let previous_rejection = self.last_rejected.replace((sequence, now));
        let has_other_rejection =
            previous_rejection.is_some_and(|(other, at)| other != sequence && now.since(at) < REJECTION_WINDOW);
        // A 429 states that the rate is the cause. A 503 needs more evidence: a recent rejection of another event, a
        // learned limit, or an overload in progress. Even that does not count while 503 is ignored, which `on_accepted`
        // decides when `credit` runs out or there are too many `futile_slowdowns`.
        let may_be_rate =
            (has_other_rejection || has_learned_limit || self.is_overloaded()) && now >= self.ignores_503_until;
        let is_isolated_503 = !is_429 && !may_be_rate;
        // An event that is rejected while others are delivered is probably at fault itself. More evidence is needed if
        // a 429 or a learned limit shows that the target does limit its rate.
        let max_overtaken = if is_429 || has_learned_limit { MAX_OVERTAKEN } else { 1 };
        if is_isolated_503 || overtaken >= max_overtaken {
            return FailureCause::Other;
        }
        // `Retry-After` is rounded up to whole seconds, which adds half a second on average.
        let rounding = failure.retry_after.unwrap_or_default().min(Duration::from_secs(1)) / 2;
        let overload =
            self.overload.get_or_insert(Overload { since: start.at, rounds: 0, counted_to: 0, is_429, rounding });
        overload.is_429 |= is_429;
        // This request was in flight during a round that is already counted.
        if start.number <= overload.counted_to {
            return FailureCause::Rate;
        }
        let max_backoff = if is_429 { limits.longest_pause.max(MIN_OUTAGE_DURATION) } else { MIN_OUTAGE_DURATION };
        if overload.rounds >= MIN_OUTAGE_ROUNDS && now.since(overload.since) >= max_backoff {
            return FailureCause::Outage;
        }
        // Count a new round. It includes all requests started so far, so only a later request can begin the next round
        // or end the overload.
        overload.rounds += 1;
        overload.counted_to = self.last_start.number;
        // The backoff doubles every second round, since rounds alternate between a rejected and an untried event.
        let pause = self.interval.max(INITIAL_BACKOFF).saturating_mul(2_u32.saturating_pow((overload.rounds - 1) / 2));
        // After a 503 for a retried event, an untried one follows without a pause. If that is accepted, the problem was
        // the event and not the rate.
        self.next_at = if is_429 || overload.rounds % 2 == 1 { now + pause.min(max_backoff) } else { now };
        FailureCause::Rate
    }

    /// Records that the target has accepted a request, which may be the retry of a rejected one.
    pub(super) fn on_accepted(&mut self, start: RequestStart, was_rejected: bool, now: Time) {
        // Only a request that started after the last round of rejections ends the overload.
        if let Some(overload) = self.overload.take_if(|overload| start.number > overload.counted_to) {
            if overload.is_429 || was_rejected {
                self.credit = (self.credit + 2).min(MAX_CREDIT);
                self.slow_down(overload.since + overload.rounding, start.at);
            } else {
                // Only an untried event has succeeded, so the 503 may have been about the rejected event.
                self.credit -= 1;
            }
            if self.credit == 0 || self.futile_slowdowns >= MAX_FUTILE_SLOWDOWNS {
                self.reset();
                self.ignores_503_until = now + REJECTION_WINDOW;
            }
            self.next_at = start.at + self.interval;
        } else if !self.interval.is_zero() && !self.is_overloaded() {
            // The steps grow, so that a limit that was removed does not slow the target for long.
            // Each response after the first `hold_rate_for` ones shortens the interval by 0.02 % more, up to 10 %.
            let steps = self.accepted.saturating_sub(self.hold_rate_for).min(500);
            let faster = self.interval - self.interval * steps / 5000;
            self.interval = if faster < MIN_INTERVAL { Duration::ZERO } else { faster };
        }
        self.accepted = self.accepted.saturating_add(1);
    }

    /// Lengthens the interval after an overload that lasted from `began` to `ended`.
    ///
    /// It reads and restarts the measurements since the previous slowdown (`accepted` and `previous`). It also sets
    /// `hold_rate_for` and `futile_slowdowns`, which tell `on_accepted` when to raise the rate again and when to give
    /// up limiting it.
    ///
    /// An unlimited rate is a zero interval, which multiplying does not change. So a limit begins only with a second
    /// overload within `REJECTION_WINDOW` of the first.
    fn slow_down(&mut self, began: Time, ended: Time) {
        let accepted = std::mem::take(&mut self.accepted);
        let waited = ended.since(began);
        let previous = self.previous.replace((ended, self.interval));
        // If the rate was already 3 % lower than at the previous overload, the previous slowdown has not helped.
        let has_fallen = previous.is_some_and(|(_, interval)| self.interval > interval.mul_f64(1.03));
        self.futile_slowdowns =
            if has_fallen { self.futile_slowdowns + 1 } else { self.futile_slowdowns.saturating_sub(3) };
        // A single overload may have been a restart. Only a second one shows how much the target takes.
        let is_repeated = previous.is_some_and(|(at, _)| began.since(at) < REJECTION_WINDOW);
        // Spread the time lost in the overload over the requests accepted before it. Adding 4 keeps a small sample from
        // lengthening the interval too much.
        let wait_per_request = waited / accepted.saturating_add(4);
        self.hold_rate_for = 0;
        if is_repeated && waited >= self.interval.saturating_mul(accepted) {
            // The overload took at least as long as sending those requests, so the rate was far too high.
            self.interval += wait_per_request;
        } else if !self.interval.is_zero() {
            // The rate was nearly right, so lower it only a little. Then hold it for ten times the overload's duration
            // (at most 200 requests), so that overloads cost about a tenth of the time.
            self.interval += wait_per_request.min(self.interval / 4);
            self.hold_rate_for = (10.0 * waited.div_duration_f64(self.interval)).min(200.0) as u32;
        }
        self.interval = self.interval.mul_f64(SLOWDOWN_FACTOR).min(MAX_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rules::outcome::FailureReason;

    /// Runs an overload in which each status rejects another event, and which an untried event ends.
    fn overload(limiter: &mut AdaptiveRateLimiter, mut now: Time, statuses: &[u16]) {
        for (sequence, &status) in (1..).zip(statuses) {
            let failure = RequestFailure { reason: FailureReason::Status, status: Some(status), retry_after: None };
            let rejection = Rejection { failure, start: limiter.start(now), sequence, overtaken: 0 };
            limiter.on_rejected(rejection, now, &DeliveryLimits::default());
            now = now + Duration::from_millis(100);
        }
        let start = limiter.start(now);
        limiter.on_accepted(start, false, now);
    }

    #[test]
    fn a_429_lowers_the_rate_even_if_the_overload_began_with_503() {
        for (statuses, is_limited) in [([429, 503, 503], true), ([503, 503, 429], true), ([503, 503, 503], false)] {
            let mut limiter = AdaptiveRateLimiter::new();
            // Only the second overload sets a limit.
            for second in [1, 2] {
                overload(&mut limiter, Time::default() + Duration::from_secs(second), &statuses);
            }
            assert_eq!(!limiter.interval.is_zero(), is_limited, "{statuses:?}");
        }
    }
}
