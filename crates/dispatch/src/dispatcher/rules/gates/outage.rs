//! Notices that a handler fails for every event, as when its provider is away.
//!
//! The handler is then *down*, and gets one event at a time: a *trial*. The other events wait, and lose no attempt. The
//! first call without an error ends the outage.
//!
//! The cause may also be a long row of bad events. So the trials take the newest and the oldest untried event in turn,
//! and the first ones follow each other quickly. Or the cause is one tenant, so the trials take the tenants in turn.
//!
//! Neither finds a few good jobs among many bad ones. So a handler of [independent jobs](super::Gates::follow_retries)
//! keeps getting all first attempts, and only its retries wait and become trials.

use std::sync::Arc;
use std::time::Duration;

use waljet_engine::rules::{Queue, QueuePosition, Tenant, Time};

/// A handler is down when the first attempt has failed for so many aggregates in a row.
const AGGREGATES: usize = 10;
/// The time from one trial to the next. It doubles up to the longest, which leaves a second for loading the event.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
const LONGEST_PAUSE: Duration = Duration::from_secs(9);
/// After so many trials, the pauses are over a second long.
const QUICK_TRIALS: u32 = 6;
/// The failures of a tenant are forgotten when it has had no call for so long.
const REMEMBERED_FOR: Duration = Duration::from_secs(600);

/// Which event the next trial takes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Trial {
    Newest,
    Oldest,
    /// One that has failed before. Some handlers fail at every first attempt, and untried events would never show that
    /// they work.
    Repeated,
}

#[derive(Debug, Default)]
pub(crate) struct Outage {
    /// The aggregates whose first attempt has failed since the last success.
    failed: Vec<Arc<str>>,
    /// How many trials have begun, if the handler is down.
    trials: Option<u32>,
    /// How often the trials have begun again with the first tenant.
    rounds: u32,
    /// Whose event the last trial had.
    last_tenant: Option<Tenant>,
    /// When the last failure was counted, or the last trial began.
    last_call: Time,
    next_trial: Time,
    has_running_trial: bool,
    /// The lane that was chosen for the next trial.
    pub(crate) candidate: Option<(Queue, QueuePosition)>,
}

impl Outage {
    /// Continues the outage that a former dispatcher has noticed.
    pub(crate) fn inherited(now: Time) -> Self {
        Self { trials: Some(QUICK_TRIALS), rounds: QUICK_TRIALS, last_call: now, ..Self::default() }
    }

    pub(crate) fn is_stale(&self, now: Time) -> bool {
        !self.has_running_trial && now.saturating_sub(self.last_call) > REMEMBERED_FOR
    }

    /// Returns whether the trials come to a tenant before they begin again with the first one.
    pub(crate) fn is_ahead(&self, tenant: &Tenant) -> bool {
        self.last_tenant.as_ref().is_some_and(|last| tenant > last)
    }

    pub(crate) fn is_down(&self) -> bool {
        self.trials.is_some()
    }

    /// Returns whether the quick trials have failed, too.
    pub(crate) fn is_lasting(&self) -> bool {
        self.trials > Some(QUICK_TRIALS)
    }

    pub(crate) fn next_trial(&self) -> Time {
        self.next_trial
    }

    pub(crate) fn has_running_trial(&self) -> bool {
        self.has_running_trial
    }

    /// Returns what the next trial should take, if the handler is down.
    pub(crate) fn wanted(&self) -> Option<Trial> {
        Some(match (self.trials?, self.rounds) {
            (2, _) => Trial::Repeated,
            (0, _) => Trial::Newest,
            (trials, rounds) if trials > 2 && rounds % 2 == 1 => Trial::Newest,
            _ => Trial::Oldest,
        })
    }

    /// The first attempt at an event has failed. Returns whether the outage begins with it.
    pub(crate) fn first_attempt_failed(&mut self, key: &Arc<str>, now: Time) -> bool {
        if self.is_down() || self.failed.contains(key) {
            return false;
        }
        self.failed.push(key.clone());
        self.last_call = now;
        if self.failed.len() >= AGGREGATES {
            self.trials = Some(0);
            self.next_trial = now + FIRST_PAUSE;
        }
        self.is_down()
    }

    /// A first attempt has failed that was no trial. It shows as much as one, so no retry has to spend an attempt for a
    /// while. The first trial is not put off, for the reason of [`Trial::Repeated`].
    pub(crate) fn put_off_trial(&mut self, now: Time) {
        self.last_call = now;
        if self.trials > Some(0) {
            self.next_trial = now + LONGEST_PAUSE;
        }
    }

    pub(crate) fn begin_trial(&mut self, tenant: &Tenant, now: Time) {
        self.rounds = self.rounds.wrapping_add((!self.is_ahead(tenant)).into());
        self.last_tenant = Some(tenant.clone());
        self.last_call = now;
        let trials = self.trials.unwrap_or_default().saturating_add(1);
        self.next_trial = now + FIRST_PAUSE.saturating_mul(1 << trials.min(16)).min(LONGEST_PAUSE);
        self.trials = Some(trials);
        self.has_running_trial = true;
        self.candidate = None;
    }

    pub(crate) fn end_trial(&mut self) {
        self.has_running_trial = false;
    }

    /// Something has changed, so the next trial does not wait.
    pub(crate) fn try_now(&mut self) {
        self.next_trial = Time::ZERO;
    }
}
