//! The retry policy for one event of a target (a webhook endpoint): its exponential backoff, and when it becomes a dead
//! letter.
//!
//! An event must not become a dead letter merely because its target is down. So a failure *counts* against the event
//! only with evidence that the target works: other events were delivered since the last attempt, or this is the event's
//! first [refusal](RequestFailure::is_refusal), a 4xx status that is about the event. The backoff triples with each
//! counted failure. It also triples with each further refusal, and with any failure after the first ten attempts.
//!
//! A *repeat* is an event that is resent on request, after the target had finished it.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::Time;
use super::outcome::{FailureReason, RequestFailure};
use super::policy::DeliveryLimits;

/// An event becomes a dead letter after this many refusals between which other events were delivered.
const MAX_REFUSALS: u32 = 5;
/// After this many attempts, the backoff grows even if no attempt has counted against the event.
const QUICK_ATTEMPTS: u32 = 10;

/// Who is at fault for a failure, which decides whether it counts against the event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FailureAttribution {
    /// The target is unhealthy, gone or overloaded. The failure does not count.
    Target,
    /// The event may be at fault.
    Event,
    /// The failure is permanent: the status is in the target's `final_statuses`, or the target has refused a repeat.
    Final,
}

/// The state of the target at the time of a failed attempt.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailureContext {
    pub(super) attribution: FailureAttribution,
    /// The number of events that the target has accepted.
    pub(super) delivered: u64,
    /// Since when the target has been neither paused nor unhealthy.
    pub(super) up_since: Time,
    pub(super) now: Time,
}

/// The retry state of one event. The serialized fields are columns of `waljet.target_event`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetryState {
    /// The number of failed attempts.
    pub(super) attempts: u32,
    /// The attempts that count against the event. These are either all refusals or all other failures: the count
    /// restarts when the kind changes.
    pub(super) counted: u32,
    /// How many events the target had accepted at the time of the last attempt.
    #[serde(skip_serializing_if = "Option::is_none")]
    delivered_then: Option<u64>,
    /// How long the event has been failing while the target was up.
    #[serde(default)]
    failing_ms: u64,
    /// The number of consecutive crashes during which only this event was being sent.
    pub(super) crashes: u8,
    /// Whether the event was being sent during a crash, and has had no result since.
    pub(super) suspect: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) reason: Option<FailureReason>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) status: Option<u16>,
    /// Whether the event has been a dead letter, so that the database may have an edited copy.
    pub(super) was_dead: bool,
    /// How often other events were delivered between two of this event's attempts.
    #[serde(skip)]
    overtaken: u8,
    #[serde(skip)]
    failed_at: Option<Time>,
}

impl RetryState {
    fn last_failure(&self) -> Option<RequestFailure> {
        Some(RequestFailure { status: self.status, ..self.reason?.into() })
    }

    pub(super) fn was_refused(&self) -> bool {
        self.last_failure().is_some_and(|failure| failure.is_refusal())
    }

    /// Returns whether the last attempt got 429 or 503.
    pub(super) fn was_rejected(&self) -> bool {
        self.last_failure().is_some_and(|failure| failure.may_be_overload())
    }

    /// Returns whether the target, which has now accepted `delivered` events, has accepted any since the last attempt.
    pub(super) fn others_have_arrived(&self, delivered: u64) -> bool {
        self.delivered_then.is_some_and(|then| then < delivered)
    }

    /// Returns how often other events were delivered between two of this event's attempts, including the current one.
    pub(super) fn overtaken(&self, delivered: u64) -> u8 {
        self.overtaken.saturating_add(self.others_have_arrived(delivered).into())
    }

    /// Records a failure. Returns whether the event is a dead letter now.
    pub(super) fn record_failure(
        &mut self,
        failure: RequestFailure,
        context: FailureContext,
        limits: &DeliveryLimits,
    ) -> bool {
        let FailureContext { attribution, delivered, up_since, now } = context;
        let others_arrive = self.others_have_arrived(delivered);
        let is_refusal = failure.is_refusal();
        // `counted` counts one kind of failure, so it restarts when the kind changes.
        if is_refusal != self.was_refused() {
            self.counted = 0;
        }
        self.overtaken = self.overtaken(delivered);
        self.delivered_then = Some(delivered);
        self.attempts = self.attempts.saturating_add(1);
        self.reason = Some(failure.reason);
        self.status = failure.status;
        // The attempt has ended with a result, so the event does not crash the process.
        self.crashes = 0;
        self.suspect = false;
        let previous_failure_at = self.failed_at.replace(now);
        if attribution == FailureAttribution::Target {
            return false;
        }
        self.failing_ms += previous_failure_at.map_or(0, |at| now.since(at.max(up_since)).as_millis() as u64);
        let is_first_refusal = is_refusal && self.counted == 0;
        if others_arrive || is_first_refusal {
            self.counted = self.counted.saturating_add(1);
        }
        // The time limit applies only with evidence that the target is up: it has responded with a refusal, or has
        // accepted another event.
        let is_too_long = Duration::from_millis(self.failing_ms) >= limits.retry_for && (is_refusal || others_arrive);
        let is_refused_too_often = is_refusal && self.counted >= MAX_REFUSALS;
        // A dead letter that an operator has retried gets one attempt: it is known to be at fault.
        attribution == FailureAttribution::Final || self.was_dead || is_too_long || is_refused_too_often
    }

    /// Returns the backoff before the next attempt.
    pub(super) fn backoff(&self, limits: &DeliveryLimits, random: &mut fastrand::Rng) -> Duration {
        // The first backoffs stay short while the target may be down, so that an outage is detected quickly.
        let quick_attempts = if self.was_refused() { 1 } else { QUICK_ATTEMPTS };
        let triplings = self.counted.saturating_sub(1).max(self.attempts.saturating_sub(quick_attempts));
        limits.backoff(3, triplings, random)
    }
}
