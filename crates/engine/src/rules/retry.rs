//! The retry policy: exponential backoff with jitter, and the decision when a failed event becomes a dead letter.
//!
//! A failed event is first retried quickly, for about `quick_for`, and then at growing intervals. Meanwhile it waits in
//! memory, or is *stored* in the database, where its attempts survive a restart and operators can see its error.
//! `RetryState::on_failure` makes these decisions.
//!
//! A *try* is any run of a handler. It counts as an *attempt* unless its failure says nothing about the event, the
//! handler postponed the event, or it was an *early retry*: one that an operator or the end of an outage brought
//! forward. An *outage* means that the handler fails for all events, so that its circuit breaker is open.
//!
//! `retry_for` is a budget rather than wall-clock time. An event spends it on its failed tries and on the backoff after
//! each. The budget is not spent while the event waits for a worker, a limit, an operator's pause, or an open circuit
//! breaker.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::{AttemptHistory, Time};

/// The first backoff. Each failure doubles it.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
/// The first backoff after a serialization failure or deadlock, which usually ends with the other transaction.
const INITIAL_CONFLICT_BACKOFF: Duration = Duration::from_millis(10);
/// An event that has been failing for this long is stored in the database, where operators see its error. Until then it
/// stays in memory, so that a transient failure does not move the whole backlog of its aggregate to the database.
const STORE_THRESHOLD: Duration = Duration::from_millis(500);
/// The maximum backoff between quick attempts, and after a failure that does not count as an attempt.
pub(crate) const MAX_QUICK_BACKOFF: Duration = Duration::from_secs(10);
/// The maximum backoff after the quick attempts.
const MAX_SLOW_BACKOFF: Duration = Duration::from_secs(3600);
/// The maximum backoff after the quick attempts if `retry_for` is set. It can be shorter than `MAX_SLOW_BACKOFF`,
/// because more frequent attempts do not use up a time budget any sooner.
const MAX_RETRY_FOR_BACKOFF: Duration = Duration::from_secs(300);
/// Jitter changes a backoff by up to this fraction, so that events that failed together are not retried together.
const JITTER: f64 = 0.2;
/// After this many consecutive failures that look like the server's, while other events succeed, the failure is
/// attributed to the event.
const MAX_SERVER_FAILURES: u32 = 3;
/// After this many consecutive uncounted failures, an event is stuck. The value is above `MAX_SERVER_FAILURES`, so that
/// while other events succeed, a server failure counts as an attempt before the event is considered stuck.
const STUCK_THRESHOLD: u32 = MAX_SERVER_FAILURES + 2;

/// How often and for how long an event is tried.
#[derive(Clone, Copy, Debug)]
pub struct Retries {
    /// How long an event is retried with short backoffs. The later backoffs begin at about this length.
    pub quick_for: Duration,
    /// The number of attempts after which the event becomes a dead letter.
    pub attempts: u32,
    /// The time budget after which the event becomes a dead letter, even if attempts remain.
    pub retry_for: Option<Duration>,
    /// The initial backoff, if the service has specified one. There are then no quick attempts.
    pub backoff: Option<Duration>,
    /// What happens after a dead letter.
    pub on_dead: OnDead,
}

/// What happens to the later events of a dead letter's aggregate.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OnDead {
    /// The later events wait until the dead letter is retried or discarded, which keeps their order.
    #[default]
    Park,
    /// The later events continue. The dead letter can still be retried, out of order.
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

    /// Returns the backoff after `attempts` attempts, without jitter.
    fn backoff_after(self, attempts: u32) -> Duration {
        let quick_for = self.quick_for.max(INITIAL_BACKOFF);
        let quick = |attempt| exponential_backoff(INITIAL_BACKOFF, attempt, MAX_QUICK_BACKOFF.min(quick_for));
        // This many doubling backoffs add up to about `quick_for`. Any further quick backoffs have a constant length.
        let doublings = (quick_for.as_millis() / INITIAL_BACKOFF.as_millis()).ilog2();
        let doubling_time: Duration = (1..attempts.min(doublings + 1)).map(quick).sum();
        let constant_time = quick(doublings + 1) * attempts.saturating_sub(doublings + 1);
        // The event is still in its quick phase if its earlier backoffs add up to less than `quick_for`.
        if doubling_time + constant_time < quick_for {
            return quick(attempts);
        }
        let max = if self.retry_for.is_some() { MAX_RETRY_FOR_BACKOFF } else { MAX_SLOW_BACKOFF };
        exponential_backoff(quick_for, attempts.saturating_sub(doublings), max)
    }
}

impl Default for Retries {
    fn default() -> Self {
        Self::DEFAULT
    }
}

/// The kind of a failure. For a long job, it is stored as JSON that other versions read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureKind {
    /// The event could not be processed.
    Event,
    /// The database was unavailable. This says nothing about the event.
    Server,
    /// The database rejected the transaction because of a concurrent one. This never counts as an attempt.
    Conflict,
    /// The worker could not start the task, or may itself be at fault. This never counts as an attempt.
    Worker,
    /// The handler timed out. Another attempt in memory would hold back the position for another full timeout.
    TimedOut,
    /// The handler says that the event can never be processed.
    Rejected,
    /// The event has crashed too many workers. Only a dispatcher decides that, so it is never stored for a long job.
    Poison,
    /// The handler wants the event again later.
    RetryLater {
        /// The requested delay.
        after: Duration,
        /// Whether the handler also wants no other event until then.
        pause: bool,
    },
}

/// A run of a handler that did not commit.
#[derive(Clone, Debug)]
pub struct FailedTry {
    /// The kind of failure, which says who is at fault.
    pub failure: FailureKind,
    /// The error, for operators.
    pub reason: String,
    /// The stack trace of the handler's error.
    pub stack: Option<String>,
    /// How long the try has taken.
    pub took: Duration,
    /// Whether the handler fails for all events, so that its circuit breaker is open.
    pub is_outage: bool,
    /// Whether the handler was told that this is the last attempt. If so, a failure that counts as an attempt makes a
    /// dead letter. With `None`, the event's retry state decides that.
    pub is_last: Option<bool>,
}

impl FailedTry {
    /// Returns a failure with zero duration, while the circuit breaker is closed.
    pub fn new(failure: FailureKind, reason: String) -> Self {
        Self { failure, reason, stack: None, took: Duration::ZERO, is_outage: false, is_last: None }
    }
}

/// The circumstances of a failed try.
#[derive(Clone, Copy, Debug)]
pub(super) struct FailureContext {
    pub(super) now: Time,
    /// How many events have succeeded so far.
    pub(super) succeeded: u64,
    /// A random number, for the jitter.
    pub(super) random: u16,
}

impl FailureContext {
    fn with_jitter(self, pause: Duration) -> Duration {
        pause.mul_f64(1.0 - self.jitter())
    }

    /// Returns the delay after `attempts` attempts, for a handler whose `backoff` option is `first`. The option is a
    /// minimum, so jitter only lengthens the delay.
    fn backoff(self, first: Duration, attempts: u32) -> Duration {
        exponential_backoff(first, attempts, first.max(MAX_SLOW_BACKOFF)).mul_f64(1.0 + self.jitter())
    }

    fn jitter(self) -> f64 {
        JITTER * f64::from(self.random) / f64::from(u16::MAX)
    }
}

/// What becomes of a failed event.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum RetryDecision {
    /// The event stays in memory, and is retried after this delay.
    Again(Duration),
    /// The event is stored, and is retried after this delay.
    Store(Duration),
    /// The event becomes a dead letter.
    Dead,
}

/// The part of an event's retry state that is stored in the database.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RetryRecord {
    /// The tries that count.
    pub attempts: u32,
    /// How much of `retry_for` the event has used.
    pub retried_for: Duration,
    /// Whether the handler has chosen the time of the next try. Only an operator can then make it earlier.
    pub is_postponed: bool,
    /// Whether the next try is an early retry, which uses neither an attempt nor `retry_for`.
    pub is_early: bool,
    /// Whether the event has had an early retry because a circuit breaker closed. Each event gets only one.
    pub was_early_after_outage: bool,
}

impl RetryRecord {
    /// Returns whether a handler has had the event before.
    pub fn is_retry(self) -> bool {
        self.attempts > 0 || self.is_postponed
    }

    /// Returns whether a failure of the next try makes a dead letter.
    ///
    /// The handler is told the result in advance, so it must not depend on how long the try takes. The last try is the
    /// first one that begins after `retry_for` is used up.
    pub fn is_next_try_last(self, retries: Retries, is_outage: bool) -> bool {
        !self.is_early && (self.attempts + 1 >= retries.attempts || self.is_out_of_time(retries, is_outage))
    }

    /// Returns whether `retry_for` is used up. That is ignored for an early retry, and during an outage.
    fn is_out_of_time(self, retries: Retries, is_outage: bool) -> bool {
        !self.is_early && !is_outage && retries.retry_for.is_some_and(|limit| self.retried_for >= limit)
    }

    /// Marks the next try as an early retry, if the event is eligible for one. Returns whether it is.
    pub fn bring_forward(&mut self, is_after_outage: bool) -> bool {
        let is_eligible = self.attempts > 0 && !self.is_postponed && !(is_after_outage && self.was_early_after_outage);
        self.is_early |= is_eligible;
        self.was_early_after_outage |= is_eligible && is_after_outage;
        is_eligible
    }
}

/// The retry state that is written to the database for the first event of a lane.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RetryUpdate {
    /// The event's counters and flags.
    pub record: RetryRecord,
    /// The pause before the next try; `None` for a dead letter.
    pub next: Option<Duration>,
    /// The last error. `None` if the event has not failed, so that operators do not see it as failed.
    pub reason: Option<String>,
    /// The event's failed attempts since it was last stored.
    pub last_tries: Option<Box<AttemptHistory>>,
    /// The key that a dead letter gets instead of its aggregate's key, if later events may pass it.
    pub own_key: Option<Arc<str>>,
}

/// The retry state of one event in memory.
#[derive(Clone, Copy, Debug, Default)]
pub struct RetryState {
    /// The part that is stored in the database.
    pub record: RetryRecord,
    /// Whether the event is in the database already.
    stored: bool,
    /// The time of the first failure that counted as an attempt.
    since: Option<Time>,
    /// The number of consecutive failures that did not count.
    uncounted: u32,
    /// The number of consecutive server failures while other events succeeded.
    server_failures: u32,
    /// How many events had succeeded at the last failure.
    succeeded: Option<u64>,
}

impl RetryState {
    /// Returns the retry state of an event that was loaded from the database.
    pub(super) fn stored(record: RetryRecord) -> Self {
        Self { record, stored: true, ..Self::default() }
    }

    /// Records a failure, and decides what happens to the event.
    pub(super) fn on_failure(
        &mut self,
        failed_try: &FailedTry,
        context: FailureContext,
        retries: Retries,
    ) -> RetryDecision {
        let &FailedTry { failure, took, is_outage, is_last, .. } = failed_try;
        if let Some(pause) = self.uncounted_backoff(failure, context) {
            return RetryDecision::Again(pause);
        }
        let before = self.record;
        let is_early = take(&mut self.record.is_early);
        self.record.is_postponed = matches!(failure, FailureKind::RetryLater { .. });
        // A rejection always counts, because it makes a dead letter even in an early retry.
        let is_final = matches!(failure, FailureKind::Rejected | FailureKind::Poison);
        let is_attempt = is_final || !(is_early || self.record.is_postponed);
        self.record.attempts += u32::from(is_attempt);
        // `time_left` is `None` if this try does not spend the budget.
        let retry_for = retries.retry_for.filter(|_| !is_early && !is_outage);
        let time_left = retry_for.map(|limit| limit.saturating_sub(self.record.retried_for + took));
        let was_last_try = if is_attempt {
            is_last.unwrap_or_else(|| before.is_next_try_last(retries, is_outage))
        } else {
            before.is_out_of_time(retries, is_outage)
        };
        if is_final || was_last_try {
            return RetryDecision::Dead;
        }
        let (must_store, pause) = match (failure, retries.backoff) {
            // Store the event, because a takeover would forget a delay that is only in memory.
            (FailureKind::RetryLater { after, .. }, _) => (true, after.max(INITIAL_BACKOFF)),
            (_, Some(first)) => (true, context.backoff(first, self.record.attempts)),
            // The dispatcher's circuit breaker paces the retries. Storing the event lets operators see the handler's
            // error.
            _ if is_outage => (true, INITIAL_BACKOFF),
            _ => {
                let (must_store, pause) = self.scheduled_pause(failed_try, context.now, retries);
                let pause = if retries.retry_for.is_some() { context.with_jitter(pause) } else { pause };
                // Shorten the pause so that the last try begins when `retry_for` runs out.
                (must_store, pause.min(time_left.unwrap_or(pause)))
            }
        };
        if time_left.is_some() {
            self.record.retried_for += took + pause;
        }
        if must_store { RetryDecision::Store(pause) } else { RetryDecision::Again(pause) }
    }

    /// Updates the counters of uncounted failures. Returns the backoff if this failure says nothing about the event,
    /// and so does not count as an attempt. Otherwise, resets the counters and returns `None`.
    fn uncounted_backoff(&mut self, failure: FailureKind, context: FailureContext) -> Option<Duration> {
        let others_succeed = self.succeeded.replace(context.succeeded).is_some_and(|before| before < context.succeeded);
        self.server_failures += u32::from(others_succeed && failure == FailureKind::Server);
        self.uncounted += 1;
        match failure {
            FailureKind::Conflict => Some(context.with_jitter(exponential_backoff(
                INITIAL_CONFLICT_BACKOFF,
                self.uncounted,
                MAX_QUICK_BACKOFF,
            ))),
            FailureKind::Server | FailureKind::Worker if self.server_failures < MAX_SERVER_FAILURES => {
                Some(exponential_backoff(INITIAL_BACKOFF, self.uncounted, MAX_QUICK_BACKOFF))
            }
            _ => {
                self.uncounted = 0;
                self.server_failures = 0;
                None
            }
        }
    }

    /// Returns whether the event waits in the database after an attempt, and for how long it waits.
    fn scheduled_pause(&mut self, failed_try: &FailedTry, now: Time, retries: Retries) -> (bool, Duration) {
        let pause = retries.backoff_after(self.record.attempts);
        self.since.get_or_insert(now);
        // If the number of attempts is limited, store the event after each one. A takeover forgets the attempts that
        // are only in memory, so the event would get too many.
        let is_limited = retries.attempts < u32::MAX;
        // An event cannot be stored while it runs. So store it now if it would reach `STORE_THRESHOLD` before its next
        // try ends, assuming that this takes as long as the failed one.
        let is_late =
            failed_try.failure == FailureKind::TimedOut || self.has_to_be_stored(now + pause + failed_try.took);
        (self.stored || is_limited || is_late, pause)
    }

    /// Returns whether, at time `at`, the event has been failing for too long to stay only in memory.
    pub(super) fn has_to_be_stored(self, at: Time) -> bool {
        !self.stored && self.since.is_some_and(|since| at >= since + STORE_THRESHOLD)
    }

    /// Returns whether there is exactly one consecutive failure that did not count.
    pub(super) fn was_interrupted_once(self) -> bool {
        self.uncounted == 1
    }

    /// Returns whether the event could fail forever without using up its attempts.
    pub(super) fn is_stuck(self) -> bool {
        self.uncounted >= STUCK_THRESHOLD
    }
}

/// Returns `first`, doubled for each attempt after the first, up to `max`.
fn exponential_backoff(first: Duration, attempt: u32, max: Duration) -> Duration {
    first.saturating_mul(1 << attempt.saturating_sub(1).min(u32::BITS - 1)).min(max)
}

#[cfg(test)]
mod tests {
    use super::*;

    const RETRIES: Retries = Retries::DEFAULT;
    const LONG_RETRY_PERIOD: Duration = Duration::from_secs(3 * 86_400);

    /// Returns rules with a time budget, and no limit on attempts.
    fn for_a_time(retry_for: Duration) -> Retries {
        Retries { attempts: u32::MAX, retry_for: Some(retry_for), ..RETRIES }
    }

    fn stored(attempts: u32) -> RetryState {
        RetryState::stored(RetryRecord { attempts, ..RetryRecord::default() })
    }

    /// Returns the context of a failure at time `now`, after `succeeded` other events have succeeded.
    fn at(now: Time, succeeded: u64) -> FailureContext {
        FailureContext { now, succeeded, random: now.as_micros() as u16 }
    }

    fn failed_try(failure: FailureKind) -> FailedTry {
        FailedTry::new(failure, String::new())
    }

    /// Fails in the same way until the event is a dead letter. Returns the pauses, and the time of the last try.
    fn until_dead(failed_try: &FailedTry, retries: Retries) -> (Vec<Duration>, Time) {
        let mut state = RetryState::default();
        let mut pauses = Vec::new();
        let mut now = Time::ZERO;
        loop {
            match state.on_failure(failed_try, at(now + failed_try.took, 0), retries) {
                RetryDecision::Again(pause) => pauses.push(pause),
                RetryDecision::Store(pause) => {
                    pauses.push(pause);
                    state = RetryState::stored(state.record);
                }
                RetryDecision::Dead => return (pauses, now),
            }
            now += failed_try.took + pauses[pauses.len() - 1];
        }
    }

    /// Fails `times` times, while `others` other events succeed between two failures. Returns each decision with the
    /// time since the first failure.
    fn fail(mut state: RetryState, failure: FailureKind, others: u64, times: usize) -> Vec<(Time, RetryDecision)> {
        let mut now = Time::ZERO;
        (0..times as u64)
            .map(|n| {
                let next = state.on_failure(&failed_try(failure), at(now, n * others), RETRIES);
                let was = now;
                if let RetryDecision::Again(pause) | RetryDecision::Store(pause) = next {
                    now += pause;
                }
                (was, next)
            })
            .collect()
    }

    #[test]
    fn a_failing_event_is_stored_within_half_a_second_and_at_once_if_its_attempts_are_limited() {
        let stored_at = |took, retries| {
            let (mut state, mut now) = (RetryState::default(), Time::ZERO);
            let failed = FailedTry { took, ..failed_try(FailureKind::Event) };
            while let RetryDecision::Again(pause) = state.on_failure(&failed, at(now, 0), retries) {
                now += pause + took;
            }
            now
        };
        assert!((INITIAL_BACKOFF..STORE_THRESHOLD).contains(&stored_at(Duration::ZERO, for_a_time(LONG_RETRY_PERIOD))));
        assert_eq!(stored_at(Duration::from_secs(1), for_a_time(LONG_RETRY_PERIOD)), Time::ZERO, "a slow handler");
        assert_eq!(stored_at(Duration::ZERO, RETRIES), Time::ZERO);
    }

    #[test]
    fn a_stored_event_is_tried_for_more_than_half_an_hour() {
        let decisions = fail(stored(9), FailureKind::Event, 0, 6);
        assert!(decisions[..5].iter().all(|(_, next)| matches!(next, RetryDecision::Store(_))), "{decisions:?}");
        assert!(decisions[5].0 > Duration::from_secs(1800) && decisions[5].1 == RetryDecision::Dead, "{decisions:?}");
    }

    #[test]
    fn an_event_that_was_stored_without_attempts_has_the_same_pauses() {
        for (state, failure) in [(stored(0), FailureKind::Event), (RetryState::default(), FailureKind::TimedOut)] {
            let decisions = fail(state, failure, 0, 15);
            assert_eq!(decisions[0].1, RetryDecision::Store(INITIAL_BACKOFF));
            assert!(
                decisions[14].0 > Duration::from_secs(1800) && decisions[14].1 == RetryDecision::Dead,
                "{decisions:?}"
            );
        }
    }

    #[test]
    fn an_outage_is_no_attempt_however_long_it_is() {
        let mut state = RetryState::default();
        for n in 0..1000 {
            let next = state.on_failure(&failed_try(FailureKind::Server), at(Time::from_secs(10 * n), 7), RETRIES);
            assert!(matches!(next, RetryDecision::Again(pause) if pause <= MAX_QUICK_BACKOFF));
        }
        assert_eq!(state.record.attempts, 0);
    }

    #[test]
    fn an_event_that_ends_its_connection_each_time_is_a_dead_letter_in_the_end() {
        let decisions = fail(RetryState::default(), FailureKind::Server, 1, 100);
        assert!(decisions.iter().any(|(_, next)| *next == RetryDecision::Dead), "{decisions:?}");
    }

    #[test]
    fn a_rejected_event_is_a_dead_letter_at_once() {
        assert_eq!(
            RetryState::default().on_failure(&failed_try(FailureKind::Rejected), at(Time::ZERO, 0), RETRIES),
            RetryDecision::Dead
        );
    }

    #[test]
    fn a_conflict_is_no_attempt_although_other_events_succeed() {
        let decisions = fail(RetryState::default(), FailureKind::Conflict, 1, 100);
        assert!(decisions.iter().all(|(_, next)| matches!(next, RetryDecision::Again(_))), "{decisions:?}");
    }

    #[test]
    fn with_retry_for_the_pauses_have_jitter_and_are_at_most_five_minutes() {
        let (pauses, last_try) = until_dead(&failed_try(FailureKind::Event), for_a_time(LONG_RETRY_PERIOD));
        assert_eq!(last_try, LONG_RETRY_PERIOD);
        let late = &pauses[15..pauses.len() - 1];
        let shortest = late.iter().min().unwrap().as_secs();
        let max = late.iter().max().unwrap().as_secs();
        assert!((240..250).contains(&shortest) && (290..=300).contains(&max), "{shortest} to {max} s");
    }

    #[test]
    fn with_only_attempts_the_pauses_are_those_of_the_manual() {
        let (pauses, _) = until_dead(&failed_try(FailureKind::Event), Retries { attempts: 18, ..RETRIES });
        let quick = [100, 200, 400, 800, 1600, 3200, 6400, 10_000, 10_000].map(Duration::from_millis);
        let slow = [1, 2, 4, 8, 16, 32, 60, 60].map(|minutes| Duration::from_secs(60 * minutes));
        assert_eq!(pauses, [&quick[..], &slow[..]].concat());
    }

    #[test]
    fn a_backoff_doubles_up_to_the_larger_of_itself_and_an_hour_and_jitter_only_adds() {
        for first in [1, 60_000, 7_200_000].map(Duration::from_millis) {
            let retries = Retries { attempts: 40, backoff: Some(first), ..RETRIES };
            let mut least = first;
            for pause in until_dead(&failed_try(FailureKind::Event), retries).0 {
                assert!((least..least * 5 / 4).contains(&pause), "{pause:?} instead of {least:?}");
                least = (least * 2).min(MAX_SLOW_BACKOFF).max(first);
            }
        }
        // The largest jitter adds 20% to the 61 seconds.
        assert_eq!(
            FailureContext { random: u16::MAX, ..at(Time::ZERO, 0) }.backoff(Duration::from_secs(61), 1).as_secs(),
            73
        );
    }

    #[test]
    fn retry_for_shortens_no_backoff() {
        let retries = Retries { backoff: Some(MAX_SLOW_BACKOFF), ..for_a_time(Duration::from_secs(1)) };
        assert_eq!(until_dead(&failed_try(FailureKind::Event), retries).0, [MAX_SLOW_BACKOFF]);
    }

    #[test]
    fn of_attempts_and_retry_for_the_first_that_ends_decides() {
        let run = |attempts, seconds| {
            until_dead(
                &failed_try(FailureKind::Event),
                Retries { attempts, ..for_a_time(Duration::from_secs(seconds)) },
            )
        };
        assert_eq!(run(3, 60).0.len(), 2);
        assert_eq!(run(1000, 2).1, Duration::from_secs(2));
    }

    #[test]
    fn the_time_of_a_slow_handler_counts_for_retry_for() {
        let slow = FailedTry { took: Duration::from_secs(30), ..failed_try(FailureKind::TimedOut) };
        assert_eq!(until_dead(&slow, for_a_time(Duration::from_secs(100))).0.len(), 4);
    }

    #[test]
    fn the_try_that_is_announced_as_the_last_one_is_the_one_that_makes_the_dead_letter() {
        let slow = FailedTry { took: Duration::from_secs(7), ..failed_try(FailureKind::Event) };
        for retries in [RETRIES, for_a_time(Duration::from_secs(1)), for_a_time(Duration::from_secs(100))] {
            let mut state = RetryState::default();
            while !state.record.is_next_try_last(retries, false) {
                assert_ne!(state.on_failure(&slow, at(Time::ZERO, 0), retries), RetryDecision::Dead);
            }
            assert_eq!(state.on_failure(&slow, at(Time::ZERO, 0), retries), RetryDecision::Dead);
        }
    }

    #[test]
    fn retry_later_is_no_attempt_but_retry_for_runs() {
        let after = Duration::from_secs(7);
        let retries = Retries { attempts: 1, ..for_a_time(Duration::from_secs(20)) };
        let (pauses, _) = until_dead(&failed_try(FailureKind::RetryLater { after, pause: false }), retries);
        assert_eq!(pauses, [after; 3], "the last pause is not shortened either");
    }

    #[test]
    fn a_try_in_an_outage_is_an_attempt_but_retry_for_does_not_run() {
        let while_down = FailedTry { took: Duration::from_secs(1), is_outage: true, ..failed_try(FailureKind::Event) };
        assert_eq!(until_dead(&while_down, Retries { attempts: 50, ..for_a_time(Duration::from_secs(1)) }).0.len(), 49);
    }

    #[test]
    fn a_try_that_was_brought_forward_costs_nothing() {
        let mut state = stored(14);
        let before = state.record;
        let retries = Retries { attempts: 15, ..for_a_time(Duration::from_millis(1)) };
        assert!(state.record.bring_forward(false));
        assert!(matches!(
            state.on_failure(&failed_try(FailureKind::Event), at(Time::ZERO, 0), retries),
            RetryDecision::Store(_)
        ));
        assert_eq!(state.record, before);
        assert!(state.record.bring_forward(true) && !state.record.bring_forward(true), "only one outage does so");
    }
}
