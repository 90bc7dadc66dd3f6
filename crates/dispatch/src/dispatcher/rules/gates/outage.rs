//! Notices that a handler fails for every event, as when its provider is away.
//!
//! The handler is then *down*, and gets one event at a time: a *trial*. The other events wait, and lose no attempt. The
//! first success ends the outage.
//!
//! The cause may also be a long row of bad events. So the trials take the newest and the oldest untried event in turn,
//! and the first ones follow each other quickly.

use std::sync::Arc;
use std::time::Duration;

use waljet_engine::rules::{Queue, QueuePosition, Time};

/// A handler is down when the first attempt has failed for so many aggregates in a row.
const AGGREGATES: usize = 10;
/// The time from one trial to the next. It doubles up to the longest, which leaves a second for loading the event.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
const LONGEST_PAUSE: Duration = Duration::from_secs(9);
/// After so many trials, the pauses are over a second long.
const QUICK_TRIALS: u32 = 6;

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
    next_trial: Time,
    has_running_trial: bool,
    /// The lane that was chosen for the next trial.
    pub(crate) candidate: Option<(Queue, QueuePosition)>,
}

impl Outage {
    /// Continues the outage that a former dispatcher has noticed.
    pub(crate) fn inherited() -> Self {
        Self { trials: Some(QUICK_TRIALS), ..Self::default() }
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
        Some(match self.trials? {
            2 => Trial::Repeated,
            0 => Trial::Newest,
            trials if trials > 2 && trials % 2 == 1 => Trial::Newest,
            _ => Trial::Oldest,
        })
    }

    /// The first attempt at an event has failed. Returns whether the outage begins with it.
    pub(crate) fn first_attempt_failed(&mut self, key: &Arc<str>, now: Time) -> bool {
        if self.is_down() || self.failed.contains(key) {
            return false;
        }
        self.failed.push(key.clone());
        if self.failed.len() >= AGGREGATES {
            self.trials = Some(0);
            self.next_trial = now + FIRST_PAUSE;
        }
        self.is_down()
    }

    /// Returns whether the success ends an outage.
    pub(crate) fn succeeded(&mut self) -> bool {
        std::mem::take(self).is_down()
    }

    pub(crate) fn begin_trial(&mut self, now: Time) {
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
