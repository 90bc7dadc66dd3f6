//! Whether the event or the target is at fault.
//!
//! A status does not say it: a deployment answers 404 for all events, and one payload can cause a 500. Only other events do. If they
//! arrive, this one is at fault. If nothing arrives, the target is.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Time;
use super::outcome::{Failure, PauseCause, Reason};
use super::policy::Limits;

/// After this many failures in a row, a target is unhealthy.
const UNHEALTHY_AFTER: u32 = 5;
/// After this many tries that count, an event is a dead letter.
const DEAD_AFTER: u32 = 5;
/// The longest `Retry-After` that is followed.
const LONGEST_RETRY_AFTER: Duration = Duration::from_secs(6 * 3600);

/// What the requests to a target have shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Health {
    pub(super) delivered: u64,
    pub(super) failed: u64,
    pub(super) failures_in_a_row: u32,
    /// Failed probes since it became unhealthy.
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
    last_reason: Option<Reason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    last_status: Option<u16>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) pause_cause: Option<PauseCause>,
}

impl Health {
    pub(super) fn is_unhealthy(&self) -> bool {
        self.failures_in_a_row >= UNHEALTHY_AFTER
    }

    /// Returns whether the next request will probably wait until its deadline.
    pub(super) fn is_silent(&self) -> bool {
        self.failures_in_a_row > 1 && self.last_reason.is_some_and(Reason::is_slow)
    }

    pub(super) fn succeeded(&mut self, now: Time) {
        self.delivered += 1;
        self.last_success_at = Some(now);
        (self.failures_in_a_row, self.probes, self.failing_since) = (0, 0, None);
    }

    /// Records a failure. Returns why the target has to be paused, if it has.
    pub(super) fn fail(&mut self, failure: Failure, now: Time, limits: &Limits) -> Option<PauseCause> {
        self.failed += 1;
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        (self.last_failure_at, self.last_reason, self.last_status) = (Some(now), Some(failure.reason), failure.status);
        self.wait_until(now + failure.retry_after.unwrap_or_default().min(LONGEST_RETRY_AFTER));
        let outage = now.since(*self.failing_since.get_or_insert(now));
        if failure.is_gone() {
            return Some(PauseCause::Gone);
        }
        (self.is_unhealthy() && outage >= limits.longest_outage).then_some(PauseCause::Outage)
    }

    /// Sets the time of the next probe.
    pub(super) fn plan_probe(&mut self, now: Time, limits: &Limits, random: &mut fastrand::Rng) {
        self.wait_until(now + limits.pause(2, self.probes, random));
        self.probes = self.probes.saturating_add(1);
    }

    pub(super) fn wait_until(&mut self, time: Time) {
        self.not_before = self.not_before.max(time);
    }

    /// Forgets the failures, so that the next one alone does not make the target unhealthy or pause it.
    pub(super) fn reset(&mut self) {
        (self.failures_in_a_row, self.probes, self.failing_since) = (0, 0, None);
        (self.not_before, self.pause_cause) = (Time::default(), None);
    }
}

/// What the tries of one event have shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tries {
    /// All failed tries.
    pub(super) attempts: u32,
    /// Those that count against the event.
    pub(super) counted: u32,
    /// How many events the target had accepted at the last try.
    #[serde(skip_serializing_if = "Option::is_none")]
    delivered_then: Option<u64>,
    /// At how many crashes in a row it was being sent.
    pub(super) crashes: u8,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reason: Option<Reason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) status: Option<u16>,
    /// Whether it has been a dead letter, so that the database may have an edited copy.
    pub(super) was_dead: bool,
}

impl Tries {
    /// Records a failure, before `health` does. Returns whether the event is a dead letter now.
    pub(super) fn fail(&mut self, failure: Failure, health: &Health) -> bool {
        let others_arrive = self.delivered_then.replace(health.delivered).is_some_and(|then| then < health.delivered);
        // With these two, the target says that the event is not the reason.
        let is_about_target = health.is_unhealthy() || failure.is_gone() || failure.is_throttled();
        let counts = others_arrive && !is_about_target;
        self.counted = self.counted.saturating_add(counts.into());
        self.attempts = self.attempts.saturating_add(1);
        (self.crashes, self.reason, self.status) = (0, Some(failure.reason), failure.status);
        // A dead letter that an operator has retried gets one try: it is known to be at fault.
        self.counted >= DEAD_AFTER && !is_about_target
    }

    /// Returns the pause before the next try.
    pub(super) fn pause(&self, limits: &Limits, random: &mut fastrand::Rng) -> Duration {
        // Tries that do not count must not be repeated quickly for ever.
        limits.pause(3, self.counted.saturating_sub(1).max(self.attempts.saturating_sub(2 * DEAD_AFTER)), random)
    }
}
