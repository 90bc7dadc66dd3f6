//! When a failed event is tried again, and when it is a dead letter.
//!
//! The time of `retry_for` is not measured by a clock. An event uses it up with its failed tries and with the pause
//! after each. So the time does not run while the event waits for another reason: for a worker, for a limit, for an
//! operator's pause, or for the end of an outage.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{LastTries, Time};

/// The first pause. Each failure doubles it.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
/// The first pause after a conflict, which mostly ends with the other transaction.
const FIRST_PAUSE_AFTER_CONFLICT: Duration = Duration::from_millis(10);
/// An event that has failed for so long goes to the database, where operators see its error. Until then it stays in
/// memory, so that a passing failure does not move the whole backlog of its aggregate there.
const STORE_AFTER: Duration = Duration::from_millis(500);
/// The longest pause between quick attempts, and after a failure that is no attempt.
pub(crate) const LONGEST_PAUSE: Duration = Duration::from_secs(10);
/// The longest pause after the quick attempts.
const LONGEST_WAIT: Duration = Duration::from_secs(3600);
/// The same with `retry_for`, where more tries do not make a dead letter sooner.
const LONGEST_WAIT_WITH_RETRY_FOR: Duration = Duration::from_secs(300);
/// Jitter changes a pause by up to this part, so that events which failed together do not come back together.
const JITTER: f64 = 0.2;
/// After so many failures in a row that look like the server's, while other events succeed, the event is at fault.
const DOUBTFUL: u32 = 3;
/// After so many failures in a row that do not count, an event is stuck. If others succeed, one has counted before.
const STUCK: u32 = DOUBTFUL + 2;

/// How often and for how long an event is tried.
#[derive(Clone, Copy, Debug)]
pub struct Retries {
    /// For so long its attempts are quick. The later pauses begin at about this length.
    pub quick_for: Duration,
    /// After so many attempts it is a dead letter.
    pub attempts: u32,
    /// After this time it is a dead letter, too.
    pub retry_for: Option<Duration>,
    /// The first pause, if the service has chosen it. There are no quick attempts then.
    pub backoff: Option<Duration>,
    /// What happens after a dead letter.
    pub on_dead: OnDead,
}

/// What happens to the later events of a dead letter's aggregate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnDead {
    /// They wait until the dead letter is retried or discarded, which keeps their order.
    #[default]
    Park,
    /// They continue. The dead letter can still be retried, out of order.
    Pass,
}

impl Retries {
    /// The rules of a consumer that sets nothing.
    pub const DEFAULT: Self = Self {
        quick_for: Duration::from_secs(30),
        attempts: 15,
        retry_for: None,
        backoff: None,
        on_dead: OnDead::Park,
    };

    /// Returns the pause after so many attempts, without jitter.
    fn wait(self, attempts: u32) -> Duration {
        let quick_for = self.quick_for.max(FIRST_PAUSE);
        let quick = |attempt| pause(FIRST_PAUSE, attempt, LONGEST_PAUSE.min(quick_for));
        // So many pauses that double take about `quick_for`. The quick pauses after them have the same length.
        let doublings = (quick_for.as_millis() / FIRST_PAUSE.as_millis()).ilog2();
        let doubled: Duration = (1..attempts.min(doublings + 1)).map(quick).sum();
        if doubled + quick(doublings + 1) * attempts.saturating_sub(doublings + 1) < quick_for {
            return quick(attempts);
        }
        let longest = if self.retry_for.is_some() { LONGEST_WAIT_WITH_RETRY_FOR } else { LONGEST_WAIT };
        pause(quick_for, attempts.saturating_sub(doublings), longest)
    }
}

impl Default for Retries {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// What kind of failure it was. That of a long job is stored as JSON, which other versions of the program read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Failure {
    /// The event could not be processed.
    Event,
    /// The database was unavailable. This says nothing about the event.
    Server,
    /// The database has refused the transaction because of another one. This never counts.
    Conflict,
    /// The worker could not begin, or may be at fault itself. This never counts.
    Worker,
    /// The handler has used up its time. Another attempt in memory would hold back the position for as long again.
    TimedOut,
    /// The handler says that the event can never be processed.
    Rejected,
    /// The handler wants the event again later.
    RetryLater {
        /// After this time.
        after: Duration,
        /// Whether it wants no other event until then.
        pause: bool,
    },
}

/// A try that has had no effect.
#[derive(Clone, Debug)]
pub struct FailedTry {
    /// Whose fault it was.
    pub failure: Failure,
    /// The error, for operators.
    pub reason: String,
    /// Where in the handler's code that error has arisen.
    pub stack: Option<String>,
    /// How long the try has taken.
    pub took: Duration,
    /// Whether the handler is down, so that it fails for all events.
    pub is_outage: bool,
    /// What the handler was told about this try. If it counts as an attempt, that decides whether it was the last one.
    pub is_last: Option<bool>,
}

impl FailedTry {
    /// Returns one that has taken no time, outside of an outage.
    pub fn new(failure: Failure, reason: String) -> Self {
        Self { failure, reason, stack: None, took: Duration::ZERO, is_outage: false, is_last: None }
    }
}

/// What the rules need to know about the moment of a failed try.
#[derive(Clone, Copy, Debug)]
pub(super) struct Moment {
    pub(super) now: Time,
    /// How many events have succeeded so far.
    pub(super) succeeded: u64,
    /// Any number, for the jitter.
    pub(super) random: u16,
}

impl Moment {
    fn with_jitter(self, pause: Duration) -> Duration {
        pause.mul_f64(1.0 - self.jitter())
    }

    /// Returns the pause after so many attempts of a handler with `backoff`. Nothing may shorten it, not even jitter.
    fn backoff(self, first: Duration, attempts: u32) -> Duration {
        pause(first, attempts, first.max(LONGEST_WAIT)).mul_f64(1.0 + self.jitter())
    }

    fn jitter(self) -> f64 {
        JITTER * f64::from(self.random) / f64::from(u16::MAX)
    }
}

/// What becomes of a failed event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    /// It is tried again after this pause.
    Again(Duration),
    /// It is stored, and tried again after this pause.
    Store(Duration),
    /// It is a dead letter.
    Dead,
}

/// What the database keeps of the tries of an event.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Record {
    /// The tries that count.
    pub attempts: u32,
    /// How much of `retry_for` the event has used.
    pub retried_for: Duration,
    /// The handler has chosen the time of the next try, so nothing but an operator brings it forward.
    pub is_postponed: bool,
    /// The next try was brought forward, so it costs the event nothing.
    pub is_early: bool,
    /// The end of an outage has brought a try forward, which it does only once.
    pub was_early_after_outage: bool,
}

impl Record {
    /// Returns whether a handler has had the event before.
    pub fn is_retry(self) -> bool {
        self.attempts > 0 || self.is_postponed
    }

    /// Returns whether a failure of the next try makes a dead letter.
    ///
    /// Its handler is told that. So it must not depend on how long the try takes, and the last try is the first one
    /// that begins after the time of `retry_for` is used up.
    pub fn is_next_try_last(self, retries: Retries, is_outage: bool) -> bool {
        !self.is_early && (self.attempts + 1 >= retries.attempts || self.is_out_of_time(retries, is_outage))
    }

    fn is_out_of_time(self, retries: Retries, is_outage: bool) -> bool {
        !self.is_early && !is_outage && retries.retry_for.is_some_and(|limit| self.retried_for >= limit)
    }

    /// Brings the next try forward, if the event has failed. Returns whether it has done so.
    pub fn bring_forward(&mut self, is_after_outage: bool) -> bool {
        let may = self.attempts > 0 && !self.is_postponed && !(is_after_outage && self.was_early_after_outage);
        self.is_early |= may;
        self.was_early_after_outage |= may && is_after_outage;
        may
    }
}

/// What is stored about the first event of a lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Tried {
    /// Its tries so far.
    pub record: Record,
    /// The pause before the next try; `None` for a dead letter.
    pub next: Option<Duration>,
    /// Why it has had no effect yet. `None` if nothing is wrong with it: operators then do not see it as failed.
    pub reason: Option<String>,
    /// Its tries that have failed since it was last stored.
    pub last_tries: Option<Box<LastTries>>,
    /// Set for a dead letter that later events pass: the key that it gets instead of its aggregate's.
    pub own_key: Option<Arc<str>>,
}

/// The tries of one event.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tries {
    /// What the database keeps of them.
    pub record: Record,
    /// Whether the event is in the database already.
    stored: bool,
    /// The first failure that counts.
    since: Option<Time>,
    /// The failures that do not count, in a row.
    uncounted: u32,
    doubtful: u32,
    /// How many events had succeeded at the last failure.
    succeeded: Option<u64>,
}

impl Tries {
    /// The tries of an event that comes from the database.
    pub(super) fn stored(record: Record) -> Self {
        Self { record, stored: true, ..Self::default() }
    }

    /// Decides about an event that has had no effect.
    pub(super) fn failed(&mut self, failed_try: &FailedTry, moment: Moment, retries: Retries) -> Next {
        let &FailedTry { failure, took, is_outage, is_last, .. } = failed_try;
        if let Some(pause) = self.excuse(failure, moment) {
            return Next::Again(pause);
        }
        let before = self.record;
        let is_early = take(&mut self.record.is_early);
        self.record.is_postponed = matches!(failure, Failure::RetryLater { .. });
        let is_attempt = failure == Failure::Rejected || !(is_early || self.record.is_postponed);
        self.record.attempts += u32::from(is_attempt);
        let retry_for = retries.retry_for.filter(|_| !is_early && !is_outage);
        let time_left = retry_for.map(|limit| limit.saturating_sub(self.record.retried_for + took));
        let is_used_up = if is_attempt {
            is_last.unwrap_or_else(|| before.is_next_try_last(retries, is_outage))
        } else {
            before.is_out_of_time(retries, is_outage)
        };
        if failure == Failure::Rejected || is_used_up {
            return Next::Dead;
        }
        let (is_stored, pause) = match (failure, retries.backoff) {
            // In memory, a takeover would forget the time.
            (Failure::RetryLater { after, .. }, _) => (true, after.max(FIRST_PAUSE)),
            (_, Some(first)) => (true, moment.backoff(first, self.record.attempts)),
            // The dispatcher spaces the tries of an outage. In the database, operators see the handler's error.
            _ if is_outage => (true, FIRST_PAUSE),
            _ => {
                let (is_stored, pause) = self.scheduled_pause(failed_try, moment.now, retries);
                let pause = if retries.retry_for.is_some() { moment.with_jitter(pause) } else { pause };
                // The last try comes when the time is over.
                (is_stored, pause.min(time_left.unwrap_or(pause)))
            }
        };
        if time_left.is_some() {
            self.record.retried_for += took + pause;
        }
        if is_stored { Next::Store(pause) } else { Next::Again(pause) }
    }

    /// Returns the pause after a failure that says nothing about the event.
    fn excuse(&mut self, failure: Failure, moment: Moment) -> Option<Duration> {
        let others_succeed = self.succeeded.replace(moment.succeeded).is_some_and(|before| before < moment.succeeded);
        self.doubtful += u32::from(others_succeed && failure == Failure::Server);
        self.uncounted += 1;
        match failure {
            Failure::Conflict => {
                Some(moment.with_jitter(pause(FIRST_PAUSE_AFTER_CONFLICT, self.uncounted, LONGEST_PAUSE)))
            }
            Failure::Server | Failure::Worker if self.doubtful < DOUBTFUL => {
                Some(pause(FIRST_PAUSE, self.uncounted, LONGEST_PAUSE))
            }
            _ => {
                self.uncounted = 0;
                self.doubtful = 0;
                None
            }
        }
    }

    /// Returns whether the event waits in the database after an attempt, and for how long it waits.
    fn scheduled_pause(&mut self, failed_try: &FailedTry, now: Time, retries: Retries) -> (bool, Duration) {
        let pause = retries.wait(self.record.attempts);
        self.since.get_or_insert(now);
        // A takeover forgets the attempts in memory, and would exceed their limit.
        let is_limited = retries.attempts < u32::MAX;
        // An event cannot be stored while it runs, and its next try probably takes as long as this one.
        let is_late = failed_try.failure == Failure::TimedOut || self.has_to_be_stored(now + pause + failed_try.took);
        (self.stored || is_limited || is_late, pause)
    }

    /// Returns whether at this time it has failed for too long to be only in memory.
    pub(super) fn has_to_be_stored(self, at: Time) -> bool {
        !self.stored && self.since.is_some_and(|since| at >= since + STORE_AFTER)
    }

    /// Returns whether its last try has failed for a reason that does not count, and the try before has not.
    pub(super) fn was_interrupted_once(self) -> bool {
        self.uncounted == 1
    }

    /// Returns whether it may fail for ever without using up its attempts.
    pub(super) fn is_stuck(self) -> bool {
        self.uncounted >= STUCK
    }
}

fn pause(first: Duration, attempt: u32, longest: Duration) -> Duration {
    first.saturating_mul(1 << attempt.saturating_sub(1).min(u32::BITS - 1)).min(longest)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRIES: Retries = Retries::DEFAULT;
    const THREE_DAYS: Duration = Duration::from_secs(3 * 86_400);

    fn for_a_time(retry_for: Duration) -> Retries {
        Retries { attempts: u32::MAX, retry_for: Some(retry_for), ..RETRIES }
    }

    fn stored(attempts: u32) -> Tries {
        Tries::stored(Record { attempts, ..Record::default() })
    }

    fn at(now: Time, succeeded: u64) -> Moment {
        Moment { now, succeeded, random: now.as_micros() as u16 }
    }

    fn failed_try(failure: Failure) -> FailedTry {
        FailedTry::new(failure, String::new())
    }

    /// Fails in the same way until the event is a dead letter. Returns the pauses, and the time of the last try.
    fn until_dead(failed_try: &FailedTry, retries: Retries) -> (Vec<Duration>, Time) {
        let mut tries = Tries::default();
        let mut pauses = Vec::new();
        let mut now = Time::ZERO;
        loop {
            match tries.failed(failed_try, at(now + failed_try.took, 0), retries) {
                Next::Again(pause) => pauses.push(pause),
                Next::Store(pause) => {
                    pauses.push(pause);
                    tries = Tries::stored(tries.record);
                }
                Next::Dead => return (pauses, now),
            }
            now += failed_try.took + pauses[pauses.len() - 1];
        }
    }

    /// Fails again and again, and returns each decision with the time since the first failure.
    fn fail(mut tries: Tries, failure: Failure, others: u64, times: usize) -> Vec<(Time, Next)> {
        let mut now = Time::ZERO;
        (0..times as u64)
            .map(|n| {
                let next = tries.failed(&failed_try(failure), at(now, n * others), RETRIES);
                let was = now;
                if let Next::Again(pause) | Next::Store(pause) = next {
                    now += pause;
                }
                (was, next)
            })
            .collect()
    }

    #[test]
    fn a_failing_event_is_stored_within_half_a_second_and_at_once_if_its_attempts_are_limited() {
        let stored_at = |took, retries| {
            let (mut tries, mut now) = (Tries::default(), Time::ZERO);
            let failed = FailedTry { took, ..failed_try(Failure::Event) };
            while let Next::Again(pause) = tries.failed(&failed, at(now, 0), retries) {
                now += pause + took;
            }
            now
        };
        assert!((FIRST_PAUSE..STORE_AFTER).contains(&stored_at(Duration::ZERO, for_a_time(THREE_DAYS))));
        assert_eq!(stored_at(Duration::from_secs(1), for_a_time(THREE_DAYS)), Time::ZERO, "a slow handler");
        assert_eq!(stored_at(Duration::ZERO, RETRIES), Time::ZERO);
    }

    #[test]
    fn a_stored_event_is_tried_for_more_than_half_an_hour() {
        let decisions = fail(stored(9), Failure::Event, 0, 6);
        assert!(decisions[..5].iter().all(|(_, next)| matches!(next, Next::Store(_))), "{decisions:?}");
        assert!(decisions[5].0 > Duration::from_secs(1800) && decisions[5].1 == Next::Dead, "{decisions:?}");
    }

    #[test]
    fn an_event_that_was_stored_without_attempts_has_the_same_pauses() {
        for (tries, failure) in [(stored(0), Failure::Event), (Tries::default(), Failure::TimedOut)] {
            let decisions = fail(tries, failure, 0, 15);
            assert_eq!(decisions[0].1, Next::Store(FIRST_PAUSE));
            assert!(decisions[14].0 > Duration::from_secs(1800) && decisions[14].1 == Next::Dead, "{decisions:?}");
        }
    }

    #[test]
    fn an_outage_is_no_attempt_however_long_it_is() {
        let mut tries = Tries::default();
        for n in 0..1000 {
            let next = tries.failed(&failed_try(Failure::Server), at(Time::from_secs(10 * n), 7), RETRIES);
            assert!(matches!(next, Next::Again(pause) if pause <= LONGEST_PAUSE));
        }
        assert_eq!(tries.record.attempts, 0);
    }

    #[test]
    fn an_event_that_ends_its_connection_each_time_is_a_dead_letter_in_the_end() {
        let decisions = fail(Tries::default(), Failure::Server, 1, 100);
        assert!(decisions.iter().any(|(_, next)| *next == Next::Dead), "{decisions:?}");
    }

    #[test]
    fn a_rejected_event_is_a_dead_letter_at_once() {
        assert_eq!(Tries::default().failed(&failed_try(Failure::Rejected), at(Time::ZERO, 0), RETRIES), Next::Dead);
    }

    #[test]
    fn a_conflict_is_no_attempt_although_other_events_succeed() {
        let decisions = fail(Tries::default(), Failure::Conflict, 1, 100);
        assert!(decisions.iter().all(|(_, next)| matches!(next, Next::Again(_))), "{decisions:?}");
    }

    #[test]
    fn with_retry_for_the_pauses_have_jitter_and_are_at_most_five_minutes() {
        let (pauses, last_try) = until_dead(&failed_try(Failure::Event), for_a_time(THREE_DAYS));
        assert_eq!(last_try, THREE_DAYS);
        let late = &pauses[15..pauses.len() - 1];
        let shortest = late.iter().min().unwrap().as_secs();
        let longest = late.iter().max().unwrap().as_secs();
        assert!((240..250).contains(&shortest) && (290..=300).contains(&longest), "{shortest} to {longest} s");
    }

    #[test]
    fn with_only_attempts_the_pauses_are_those_of_the_manual() {
        let (pauses, _) = until_dead(&failed_try(Failure::Event), Retries { attempts: 18, ..RETRIES });
        let quick = [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000].map(Duration::from_millis);
        let slow = [1, 2, 4, 8, 16, 32, 60, 60].map(|minutes| Duration::from_secs(60 * minutes));
        assert_eq!(pauses, [&quick[..], &slow[..]].concat());
    }

    #[test]
    fn a_backoff_doubles_up_to_the_larger_of_itself_and_an_hour_and_jitter_only_adds() {
        for first in [1, 60_000, 7_200_000].map(Duration::from_millis) {
            let retries = Retries { attempts: 40, backoff: Some(first), ..RETRIES };
            let mut least = first;
            for pause in until_dead(&failed_try(Failure::Event), retries).0 {
                assert!((least..least * 5 / 4).contains(&pause), "{pause:?} instead of {least:?}");
                least = (least * 2).min(LONGEST_WAIT).max(first);
            }
        }
        assert_eq!(Moment { random: u16::MAX, ..at(Time::ZERO, 0) }.backoff(Duration::from_secs(61), 1).as_secs(), 73);
    }

    #[test]
    fn retry_for_shortens_no_backoff() {
        let retries = Retries { backoff: Some(LONGEST_WAIT), ..for_a_time(Duration::from_secs(1)) };
        assert_eq!(until_dead(&failed_try(Failure::Event), retries).0, [LONGEST_WAIT]);
    }

    #[test]
    fn of_attempts_and_retry_for_the_first_that_ends_decides() {
        let tries = |attempts, seconds| {
            until_dead(&failed_try(Failure::Event), Retries { attempts, ..for_a_time(Duration::from_secs(seconds)) })
        };
        assert_eq!(tries(3, 60).0.len(), 2);
        assert_eq!(tries(1000, 2).1, Duration::from_secs(2));
    }

    #[test]
    fn the_time_of_a_slow_handler_counts_for_retry_for() {
        let slow = FailedTry { took: Duration::from_secs(30), ..failed_try(Failure::TimedOut) };
        assert_eq!(until_dead(&slow, for_a_time(Duration::from_secs(100))).0.len(), 4);
    }

    #[test]
    fn the_try_that_is_announced_as_the_last_one_is_the_one_that_makes_the_dead_letter() {
        let slow = FailedTry { took: Duration::from_secs(7), ..failed_try(Failure::Event) };
        for retries in [RETRIES, for_a_time(Duration::from_secs(1)), for_a_time(Duration::from_secs(100))] {
            let mut tries = Tries::default();
            while !tries.record.is_next_try_last(retries, false) {
                assert_ne!(tries.failed(&slow, at(Time::ZERO, 0), retries), Next::Dead);
            }
            assert_eq!(tries.failed(&slow, at(Time::ZERO, 0), retries), Next::Dead);
        }
    }

    #[test]
    fn retry_later_is_no_attempt_but_retry_for_runs() {
        let after = Duration::from_secs(7);
        let retries = Retries { attempts: 1, ..for_a_time(Duration::from_secs(20)) };
        let (pauses, _) = until_dead(&failed_try(Failure::RetryLater { after, pause: false }), retries);
        assert_eq!(pauses, [after; 3], "the last pause is not shortened either");
    }

    #[test]
    fn a_try_in_an_outage_is_an_attempt_but_retry_for_does_not_run() {
        let outage = FailedTry { took: Duration::from_secs(1), is_outage: true, ..failed_try(Failure::Event) };
        assert_eq!(until_dead(&outage, Retries { attempts: 50, ..for_a_time(Duration::from_secs(1)) }).0.len(), 49);
    }

    #[test]
    fn a_try_that_was_brought_forward_costs_nothing() {
        let mut tries = stored(14);
        let before = tries.record;
        let retries = Retries { attempts: 15, ..for_a_time(Duration::from_millis(1)) };
        assert!(tries.record.bring_forward(false));
        assert!(matches!(tries.failed(&failed_try(Failure::Event), at(Time::ZERO, 0), retries), Next::Store(_)));
        assert_eq!(tries.record, before);
        assert!(tries.record.bring_forward(true) && !tries.record.bring_forward(true), "only one outage does so");
    }
}
