//! Whether a target is up, refuses everything, or is down.
//!
//! One failure does not say it: a deployment answers 404 for all events, and one payload can cause a 500. Only other
//! events do. If they arrive, this one is at fault. If nothing arrives, the target is.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::outcome::{Failure, PauseCause, Reason};
use super::pace::Cause;
use super::policy::Limits;
use super::{Sequence, Time};

/// After this many failures in a row, a target is down. The view `waljet.target_status` has the same number.
const DOWN_AFTER: u32 = 5;
/// The same for a target of which only a part works: it has short runs of failures all the time.
const DOWN_AT_THE_LATEST: u32 = 100;
/// After this many successes, one failure of such a target is forgotten.
const FORGET_AFTER: u64 = 8;
/// After this many refusals without a success, the events are probably not the reason.
const REFUSING_AFTER: u32 = 100;
/// The longest `Retry-After` that is followed.
const LONGEST_RETRY_AFTER: Duration = Duration::from_secs(6 * 3600);

/// The last two are reported as `unhealthy`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Condition {
    Up,
    /// It answers, but refuses every event. It may have a wrong secret.
    Refusing,
    Down,
}

/// A failure, and what is known about its event.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailedTry {
    pub(super) failure: Failure,
    pub(super) cause: Cause,
    pub(super) sequence: Sequence,
    pub(super) is_first: bool,
    /// Whether other events have arrived since its last try.
    pub(super) others_arrive: bool,
}

/// What the requests to a target have shown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Health {
    pub(super) delivered: u64,
    pub(super) failed: u64,
    /// It stays below [`DOWN_AFTER`] while the target is up.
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
    #[serde(skip)]
    run: Run,
    /// How many failures have lately come between successes.
    #[serde(skip)]
    mixed: u32,
}

/// The failures since the last success.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Run {
    /// Those since the last refusal, and the first tries among them.
    failures: u32,
    first_tries: u32,
    refusals: u32,
    last_refused: Option<Sequence>,
    probe_at: Time,
}

impl Health {
    /// Continues from what the last owner has saved.
    pub(super) fn restored(mut self) -> Self {
        if !self.has_refused() {
            (self.run.failures, self.run.first_tries) = (self.failures_in_a_row, self.failures_in_a_row);
        }
        self
    }

    /// Returns what is saved. The next owner waits for the probe, too.
    pub(super) fn to_save(mut self) -> Self {
        if !self.takes_untried() {
            self.wait_until(self.run.probe_at);
        }
        Self { run: Run::default(), mixed: 0, ..self }
    }

    pub(super) fn is_unhealthy(&self) -> bool {
        self.failures_in_a_row >= DOWN_AFTER
    }

    pub(super) fn condition(&self) -> Condition {
        match self.is_unhealthy() {
            false => Condition::Up,
            true if self.has_refused() => Condition::Refusing,
            true => Condition::Down,
        }
    }

    fn has_refused(&self) -> bool {
        self.last_reason.is_some_and(|reason| Failure { status: self.last_status, ..reason.into() }.is_refusal())
    }

    /// Returns whether an untried event need not wait for a probe. Retries alone do not prove that the target is down.
    pub(super) fn takes_untried(&self) -> bool {
        self.run.first_tries < self.tolerance()
    }

    fn tolerance(&self) -> u32 {
        (DOWN_AFTER + self.mixed).min(DOWN_AT_THE_LATEST)
    }

    pub(super) fn probe_at(&self) -> Time {
        self.run.probe_at
    }

    /// Returns whether the next request will probably wait until its deadline.
    pub(super) fn is_silent(&self) -> bool {
        self.failures_in_a_row > 1 && self.last_reason.is_some_and(Reason::is_slow)
    }

    pub(super) fn succeeded(&mut self, now: Time) {
        self.delivered += 1;
        self.last_success_at = Some(now);
        let between = if self.is_unhealthy() { 0 } else { self.run.failures };
        let forgotten = self.delivered.is_multiple_of(FORGET_AFTER).into();
        self.mixed = (self.mixed + between).saturating_sub(forgotten).min(DOWN_AT_THE_LATEST);
        self.end_run();
    }

    /// Records a failure. Returns why the target has to be paused, if it has.
    pub(super) fn fail(&mut self, failed: FailedTry, now: Time, limits: &Limits) -> Option<PauseCause> {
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
        let is_too_long = self.failing_since.is_some_and(|since| now.since(since) >= limits.longest_outage);
        (self.is_unhealthy() && is_too_long).then_some(PauseCause::Outage)
    }

    /// Records a failure for people to see, and obeys its `Retry-After`. It does not count against the target.
    pub(super) fn note(&mut self, failure: Failure, now: Time) {
        self.failed += 1;
        (self.last_failure_at, self.last_reason, self.last_status) = (Some(now), Some(failure.reason), failure.status);
        self.wait_until(now + failure.retry_after.unwrap_or_default().min(LONGEST_RETRY_AFTER));
    }

    /// An endpoint that refuses an event is not down.
    fn count_refusal(&mut self, FailedTry { sequence, others_arrive, .. }: FailedTry) {
        // One event that is refused again and again says nothing about the others. Nor does one that they have passed.
        let is_another = self.run.last_refused != Some(sequence) && !others_arrive;
        let known = if self.condition() == Condition::Refusing { REFUSING_AFTER } else { 0 };
        let refusals = self.run.refusals.saturating_add(is_another.into()).max(known);
        if refusals < REFUSING_AFTER {
            self.end_run();
        }
        self.run = Run { refusals, last_refused: Some(sequence), probe_at: self.run.probe_at, ..Run::default() };
        self.failures_in_a_row = if refusals < REFUSING_AFTER { 1 } else { refusals };
        self.failing_since = None;
    }

    fn count_failure(&mut self, FailedTry { failure, cause, is_first, others_arrive, .. }: FailedTry) {
        let (was_unhealthy, run) = (self.is_unhealthy(), &mut self.run);
        if cause == Cause::Outage {
            (run.failures, run.first_tries) = (DOWN_AT_THE_LATEST, DOWN_AT_THE_LATEST);
        } else if was_unhealthy || cause == Cause::Other && !failure.is_throttled() {
            run.failures = run.failures.saturating_add(1);
            run.first_tries = run.first_tries.saturating_add(is_first.into());
            self.mixed += u32::from(others_arrive);
        }
        let count = self.failures_in_a_row.saturating_add(1);
        let is_down = was_unhealthy || self.run.failures >= self.tolerance();
        self.failures_in_a_row = if is_down { count.max(DOWN_AFTER) } else { count.min(DOWN_AFTER - 1) };
    }

    /// Sets the time of the next probe, unless one is planned.
    pub(super) fn plan_probe(&mut self, now: Time, limits: &Limits, random: &mut fastrand::Rng) {
        if now >= self.run.probe_at {
            self.run.probe_at = now + limits.pause(2, self.probes, random);
            self.probes = self.probes.saturating_add(1);
        }
    }

    /// An operator believes that the target works again. Its `Retry-After` still counts.
    pub(super) fn probe_now(&mut self) {
        if self.is_unhealthy() {
            self.run.probe_at = Time::default();
        }
    }

    pub(super) fn wait_until(&mut self, time: Time) {
        self.not_before = self.not_before.max(time);
    }

    /// Forgets the failures, so that the next one alone does not make the target unhealthy or pause it.
    pub(super) fn reset(&mut self) {
        self.end_run();
        (self.not_before, self.pause_cause) = (Time::default(), None);
    }

    fn end_run(&mut self) {
        (self.failures_in_a_row, self.probes, self.failing_since, self.run) = (0, 0, None, Run::default());
    }
}
