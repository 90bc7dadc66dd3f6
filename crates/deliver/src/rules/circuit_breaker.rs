//! The circuit breaker of a target (a webhook endpoint). It decides whether the target is up, is down, or *refuses*
//! every event (with a 4xx status that is about the event).
//!
//! One failure is not enough to tell: a deployment can return 404 for all events, and one payload can cause a 500. Only
//! other events show who is at fault. If they are delivered, the failed event is at fault. If nothing is delivered, the
//! target is, and the breaker opens. While it is open, the target is *unhealthy* and gets half-open probes with
//! exponential backoff. The first success closes the breaker.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::outcome::{FailureReason, PauseCause, RequestFailure};
use super::policy::DeliveryLimits;
use super::rate_limiter::FailureCause;
use super::{Sequence, Time};

/// After this many failures in a row, a target is down. The view `waljet.target_status` has the same number.
const DOWN_AFTER: u32 = 5;
/// A target that works only partly has short runs of failures all the time. Each of these *intermittent* failures
/// raises the target's threshold above [`DOWN_AFTER`], up to this limit.
const MAX_DOWN_THRESHOLD: u32 = 100;
/// Each time this many events are delivered, one intermittent failure is forgotten.
const FORGET_AFTER: u64 = 8;
/// After this many [refusals](RequestFailure::is_refusal) without a success, the events are probably not the cause.
const REFUSING_AFTER: u32 = 100;
/// The longest `Retry-After` that is followed.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(6 * 3600);

/// The state of the circuit breaker. `Up` is closed. The other two are open, and are reported as `unhealthy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum CircuitState {
    Up,
    /// The target responds, but rejects every event. It may have the wrong secret.
    Refusing,
    Down,
}

/// A failure, and what is known about its event.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedTry {
    pub(super) failure: RequestFailure,
    pub(super) cause: FailureCause,
    pub(super) sequence: Sequence,
    /// Whether this was the event's first attempt.
    pub(super) is_first: bool,
    /// Whether other events were delivered since this event's last attempt.
    pub(super) others_arrive: bool,
}

/// A target's circuit breaker and its request statistics. The serialized fields are columns of `waljet.target_state`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CircuitBreaker {
    pub(super) delivered: u64,
    pub(super) failed: u64,
    /// The number of consecutive failures. It stays below [`DOWN_AFTER`] while the breaker is closed.
    pub(super) failures_in_a_row: u32,
    /// The number of failed probes since the breaker opened.
    probes: u32,
    #[serde(skip_serializing_if = "Option::is_none")]
    failing_since: Option<Time>,
    /// No request starts before this.
    pub(super) not_before: Time,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) last_success_at: Option<Time>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_failure_at: Option<Time>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_reason: Option<FailureReason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pause_cause: Option<PauseCause>,
    #[serde(skip)]
    streak: FailureStreak,
    /// The number of recent failures that occurred between successes. It raises the threshold for opening the breaker.
    #[serde(skip)]
    intermittent: u32,
}

/// The failures since the last success.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct FailureStreak {
    /// The failures since the last refusal, and how many of them were first attempts.
    failures: u32,
    first_attempts: u32,
    /// The number of refusals that suggest a fault of the target, and the event that was refused last.
    refusals: u32,
    last_refused: Option<Sequence>,
    /// When the next probe is due.
    probe_at: Time,
}

impl CircuitBreaker {
    /// Rebuilds the failure streak, which is not saved, from the counters that the previous deliverer has saved.
    pub(super) fn restored(mut self) -> Self {
        if !self.has_refused() {
            self.streak.failures = self.failures_in_a_row;
            self.streak.first_attempts = self.failures_in_a_row;
        }
        self
    }

    /// Returns the state to save. The next deliverer also waits until the next probe is due.
    pub(super) fn to_save(mut self) -> Self {
        if !self.takes_untried() {
            self.wait_until(self.streak.probe_at);
        }
        Self { streak: FailureStreak::default(), intermittent: 0, ..self }
    }

    pub(super) fn is_unhealthy(&self) -> bool {
        self.failures_in_a_row >= DOWN_AFTER
    }

    pub(super) fn condition(&self) -> CircuitState {
        match self.is_unhealthy() {
            false => CircuitState::Up,
            true if self.has_refused() => CircuitState::Refusing,
            true => CircuitState::Down,
        }
    }

    /// Returns whether the last failure was a refusal.
    fn has_refused(&self) -> bool {
        self.last_reason.is_some_and(|reason| RequestFailure { status: self.last_status, ..reason.into() }.is_refusal())
    }

    /// Returns whether an event that was never tried may be sent without waiting for the next probe. It may until
    /// enough first attempts have failed: failed retries could all be due to a few bad events.
    pub(super) fn takes_untried(&self) -> bool {
        self.streak.first_attempts < self.down_threshold()
    }

    /// Returns how many failures in a row open the breaker.
    fn down_threshold(&self) -> u32 {
        (DOWN_AFTER + self.intermittent).min(MAX_DOWN_THRESHOLD)
    }

    pub(super) fn probe_at(&self) -> Time {
        self.streak.probe_at
    }

    /// Returns whether the next request will probably time out.
    pub(super) fn is_silent(&self) -> bool {
        self.failures_in_a_row > 1 && self.last_reason.is_some_and(FailureReason::is_slow)
    }

    /// Records a success, and closes the breaker.
    pub(super) fn succeeded(&mut self, now: Time) {
        self.delivered += 1;
        self.last_success_at = Some(now);
        // Failures that ended before the breaker opened were intermittent. Successes slowly lower that count again.
        let failures_between_successes = if self.is_unhealthy() { 0 } else { self.streak.failures };
        let forgotten = self.delivered.is_multiple_of(FORGET_AFTER).into();
        self.intermittent =
            (self.intermittent + failures_between_successes).saturating_sub(forgotten).min(MAX_DOWN_THRESHOLD);
        self.end_streak();
    }

    /// Records a failure. Returns the cause if the target must now be paused.
    pub(super) fn record_failure(
        &mut self,
        failed: FailedTry,
        now: Time,
        limits: &DeliveryLimits,
    ) -> Option<PauseCause> {
        let failure = failed.failure;
        if failure.is_refusal() {
            self.count_refusal(failed);
        } else {
            self.count_failure(failed);
            self.failing_since.get_or_insert(now);
        }
        self.note(failure, now);
        if failure.is_gone() {
            return Some(PauseCause::Gone);
        }
        let has_failed_too_long = self.failing_since.is_some_and(|since| now.since(since) >= limits.longest_outage);
        (self.is_unhealthy() && has_failed_too_long).then_some(PauseCause::Outage)
    }

    /// Records a failure in the statistics, and obeys its `Retry-After`. The failure does not count towards opening the
    /// breaker.
    pub(super) fn note(&mut self, failure: RequestFailure, now: Time) {
        self.failed += 1;
        self.last_failure_at = Some(now);
        self.last_reason = Some(failure.reason);
        self.last_status = failure.status;
        self.wait_until(now + failure.retry_after.unwrap_or_default().min(MAX_RETRY_DELAY));
    }

    /// Counts a refusal. An endpoint that rejects one event is not down.
    fn count_refusal(&mut self, FailedTry { sequence, others_arrive, .. }: FailedTry) {
        // Only refusals of different events suggest that the target refuses everything. So a refusal is not counted if
        // the same event was also refused last, or if other events were delivered since its last attempt.
        let is_another_event = self.streak.last_refused != Some(sequence) && !others_arrive;
        // The streak is not saved. If the breaker was restored as `Refusing`, counting from zero would close it.
        let min_refusals = if self.condition() == CircuitState::Refusing { REFUSING_AFTER } else { 0 };
        let refusals = self.streak.refusals.saturating_add(is_another_event.into()).max(min_refusals);
        // Below the threshold, the refusal shows that the target is up, so it closes the breaker like a success.
        if refusals < REFUSING_AFTER {
            self.end_streak();
        }
        self.streak = FailureStreak {
            refusals,
            last_refused: Some(sequence),
            probe_at: self.streak.probe_at,
            ..FailureStreak::default()
        };
        self.failures_in_a_row = if refusals < REFUSING_AFTER { 1 } else { refusals };
        self.failing_since = None;
    }

    /// Counts a failure that is not a refusal, and opens the breaker at the threshold. An outage reaches the threshold
    /// at once. Failures that are due to the rate do not count while the breaker is closed.
    fn count_failure(&mut self, FailedTry { failure, cause, is_first, others_arrive, .. }: FailedTry) {
        let was_unhealthy = self.is_unhealthy();
        let is_due_to_rate = cause == FailureCause::Rate || failure.is_throttled();
        let streak = &mut self.streak;
        if cause == FailureCause::Outage {
            streak.failures = MAX_DOWN_THRESHOLD;
            streak.first_attempts = MAX_DOWN_THRESHOLD;
        } else if was_unhealthy || !is_due_to_rate {
            streak.failures = streak.failures.saturating_add(1);
            streak.first_attempts = streak.first_attempts.saturating_add(is_first.into());
            self.intermittent += u32::from(others_arrive);
        }
        let count = self.failures_in_a_row.saturating_add(1);
        let is_down = was_unhealthy || self.streak.failures >= self.down_threshold();
        // `failures_in_a_row` also encodes the state: the breaker is open from `DOWN_AFTER` on.
        self.failures_in_a_row = if is_down { count.max(DOWN_AFTER) } else { count.min(DOWN_AFTER - 1) };
    }

    /// Sets the time of the next probe, unless one is planned.
    pub(super) fn plan_probe(&mut self, now: Time, limits: &DeliveryLimits, random: &mut fastrand::Rng) {
        if now >= self.streak.probe_at {
            self.streak.probe_at = now + limits.backoff(2, self.probes, random);
            self.probes = self.probes.saturating_add(1);
        }
    }

    /// Makes the next probe due now, because an operator believes that the target works again. `Retry-After` still
    /// applies.
    pub(super) fn probe_now(&mut self) {
        if self.is_unhealthy() {
            self.streak.probe_at = Time::default();
        }
    }

    pub(super) fn wait_until(&mut self, time: Time) {
        self.not_before = self.not_before.max(time);
    }

    /// Closes the breaker and forgets the failures, so that one new failure does not open it or pause the target.
    pub(super) fn reset(&mut self) {
        self.end_streak();
        self.not_before = Time::default();
        self.pause_cause = None;
    }

    fn end_streak(&mut self) {
        self.failures_in_a_row = 0;
        self.probes = 0;
        self.failing_since = None;
        self.streak = FailureStreak::default();
    }
}
