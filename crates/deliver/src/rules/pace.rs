//! The rate of a target that does not take requests as fast as they come.
//!
//! ```text
//!  ✓ ✓ ✓ ✓ ✓ ✗   ✗     ✗         ✓   ✓   ✓  ✓  ✓  ✓ ✓ ✓ ✓ ✗   ✓   ✓   ✓
//!            └──── an overload ──┘   └─ the rate rises ─┘
//! ```
//!
//! An overload begins with a rejected request and ends with an accepted one. Meanwhile single requests are sent, with
//! growing pauses. Afterwards the rate is what the target has taken, and it rises with each answer.
//!
//! 429 says that the rate is the reason. 503 may also mean that these events fail at any rate. So during an overload,
//! a rejected event and an untried one take turns. Only a success of the rejected one shows that waiting helps.

use std::time::Duration;

use super::outcome::Failure;
use super::policy::Limits;
use super::{Sequence, Time};

/// The first pause of an overload.
const FIRST_PAUSE: Duration = Duration::from_millis(25);
/// How long a request of an overload is the only one, if it gets no answer.
const ANSWER_WITHIN: Duration = Duration::from_millis(500);
/// Status 503 for this long, in this many rounds, is an outage.
const OUTAGE: (Duration, u32) = (Duration::from_millis(2500), 5);
/// Rejections that are further apart say nothing about a rate. 503 is ignored for as long, if waiting has not helped.
const MEMORY: Duration = Duration::from_secs(60);
/// The range of the time between two requests. Below it there is no limit.
const INTERVALS: (Duration, Duration) = (Duration::from_micros(20), Duration::from_secs(5));
/// Each overload lowers the rate at least by this factor.
const SLOWER: f64 = 1.15;
/// Requests may start this much earlier, since timers are not exact.
const SLACK: Duration = Duration::from_millis(2);
/// How often an event may be rejected while others arrive, before it is suspected itself.
const OVERTAKEN: u8 = 3;
/// The first and the highest value of [`Pace::credit`].
const CREDIT: (u8, u8) = (4, 8);
/// If the rate has fallen this many times and the rejections continue, they do not depend on it.
const FUTILE: u8 = 12;

/// When a request was started, and its number among those of its target.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Start {
    pub(super) number: u64,
    pub(super) at: Time,
}

/// An answer with status 429 or 503.
#[derive(Clone, Copy, Debug)]
pub(super) struct Rejection {
    pub(super) failure: Failure,
    pub(super) start: Start,
    pub(super) sequence: Sequence,
    /// How often other events have arrived between two rejections of this one.
    pub(super) overtaken: u8,
}

/// What has caused a failure, as far as the rate shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cause {
    Rate,
    /// The target takes nothing, however slowly it comes.
    Outage,
    Other,
}

#[derive(Clone, Copy, Debug)]
struct Overload {
    since: Time,
    /// Requests that were in flight together are one round.
    rounds: u32,
    /// Requests up to this number belong to earlier rounds.
    after: u64,
    /// Whether the target has answered with 429.
    is_stated: bool,
    /// The part of its duration that says nothing about the rate.
    rounding: Duration,
}

#[derive(Debug)]
pub(super) struct Pace {
    /// The time between two requests; zero for no limit.
    interval: Duration,
    next_at: Time,
    last_start: Start,
    overload: Option<Overload>,
    /// When the last overload has ended, and the interval that had led to it.
    previous: Option<(Time, Duration)>,
    /// The answers since then, and after how many the rate begins to rise.
    accepted: u32,
    calm: u32,
    last_rejected: Option<(Sequence, Time)>,
    /// Rises when waiting ends an overload, and falls when another event does.
    credit: u8,
    /// Rises when an overload begins at a lower rate than the one before.
    futile: u8,
    ignores_503_until: Time,
}

impl Pace {
    pub(super) fn new() -> Self {
        let (interval, next_at, last_start, overload, previous, accepted, calm, last_rejected) = Default::default();
        let (credit, futile, ignores_503_until) = (CREDIT.0, 0, Time::default());
        Self {
            interval,
            next_at,
            last_start,
            overload,
            previous,
            accepted,
            calm,
            last_rejected,
            credit,
            futile,
            ignores_503_until,
        }
    }

    /// Forgets what it has learned.
    pub(super) fn reset(&mut self) {
        *self = Self { last_start: self.last_start, ..Self::new() };
    }

    pub(super) fn next_start(&self) -> Time {
        self.next_at.before(SLACK)
    }

    pub(super) fn last_start(&self) -> Time {
        self.last_start.at
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.overload.is_some()
    }

    /// Returns whether it is the turn of a rejected event.
    pub(super) fn wants_retry(&self) -> bool {
        self.overload.is_some_and(|overload| overload.rounds % 2 == 1)
    }

    pub(super) fn start(&mut self, now: Time) -> Start {
        self.last_start = Start { number: self.last_start.number + 1, at: now };
        let pause = if self.is_overloaded() { self.interval.max(ANSWER_WITHIN) } else { self.interval };
        self.next_at = self.next_at.max(now) + pause;
        self.last_start
    }

    pub(super) fn rejected(&mut self, rejection: Rejection, now: Time, limits: &Limits) -> Cause {
        let Rejection { failure, start, sequence, overtaken } = rejection;
        let is_stated = failure.is_throttled();
        let is_limited = !self.interval.is_zero();
        let before = self.last_rejected.replace((sequence, now));
        let has_others = before.is_some_and(|(other, at)| other != sequence && now.since(at) < MEMORY);
        let may_be_rate = (has_others || is_limited || self.is_overloaded()) && now >= self.ignores_503_until;
        if !is_stated && !may_be_rate || overtaken >= if is_stated || is_limited { OVERTAKEN } else { 1 } {
            return Cause::Other;
        }
        // `Retry-After` is rounded up to seconds.
        let rounding = failure.retry_after.unwrap_or_default().min(Duration::from_secs(1)) / 2;
        let overload =
            self.overload.get_or_insert(Overload { since: start.at, rounds: 0, after: 0, is_stated, rounding });
        if start.number <= overload.after {
            return Cause::Rate;
        }
        let longest = if is_stated { limits.longest_pause.max(OUTAGE.0) } else { OUTAGE.0 };
        if overload.rounds >= OUTAGE.1 && now.since(overload.since) >= longest {
            return Cause::Outage;
        }
        (overload.rounds, overload.after) = (overload.rounds + 1, self.last_start.number);
        let pause = self.interval.max(FIRST_PAUSE).saturating_mul(2_u32.saturating_pow((overload.rounds - 1) / 2));
        // The untried event follows at once. If that one is accepted, it is not because of a pause.
        self.next_at = if is_stated || overload.rounds % 2 == 1 { now + pause.min(longest) } else { now };
        Cause::Rate
    }

    /// The target has taken a request, which may be a retry of one that it had rejected.
    pub(super) fn accepted(&mut self, start: Start, was_rejected: bool, now: Time) {
        if let Some(overload) = self.overload.take_if(|overload| start.number > overload.after) {
            if overload.is_stated || was_rejected {
                self.credit = (self.credit + 2).min(CREDIT.1);
                self.slow_down(overload.since + overload.rounding, start.at);
            } else {
                self.credit -= 1;
            }
            if self.credit == 0 || self.futile >= FUTILE {
                self.reset();
                self.ignores_503_until = now + MEMORY;
            }
            self.next_at = start.at + self.interval;
        } else if !self.interval.is_zero() && !self.is_overloaded() {
            // The steps grow, so that a limit that was removed does not slow the target for long.
            let faster = self.interval - self.interval * self.accepted.saturating_sub(self.calm).min(500) / 5000;
            self.interval = if faster < INTERVALS.0 { Duration::ZERO } else { faster };
        }
        self.accepted = self.accepted.saturating_add(1);
    }

    fn slow_down(&mut self, began: Time, ended: Time) {
        let (accepted, waited) = (std::mem::take(&mut self.accepted), ended.since(began));
        let previous = self.previous.replace((ended, self.interval));
        let has_fallen = previous.is_some_and(|(_, interval)| self.interval > interval.mul_f64(1.03));
        self.futile = if has_fallen { self.futile + 1 } else { self.futile.saturating_sub(3) };
        // A single overload may have been a restart. Only a second one shows how much the target takes.
        let is_repeated = previous.is_some_and(|(at, _)| began.since(at) < MEMORY);
        // The time of waiting is shared among the events. A few of them are a small sample, so they count less.
        let share = waited / accepted.saturating_add(4);
        self.calm = 0;
        if is_repeated && waited >= self.interval.saturating_mul(accepted) {
            self.interval += share;
        } else if !self.interval.is_zero() {
            // The rate was nearly right. Overloads should cost at most a tenth of the time.
            self.interval += share.min(self.interval / 4);
            self.calm = (10.0 * waited.div_duration_f64(self.interval)).min(200.0) as u32;
        }
        self.interval = self.interval.mul_f64(SLOWER).min(INTERVALS.1);
    }
}
