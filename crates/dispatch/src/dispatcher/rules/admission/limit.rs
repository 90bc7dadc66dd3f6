//! The rate limiter, concurrency limit and pauses of one handler, or of several handlers that share them.
//!
//! The rate limiter stores the earliest time of the next call, and lets a burst run ahead of that time. This is the
//! generic cell rate algorithm (GCRA), which behaves like a token bucket.
//!
//! A limit has one *counter* for all calls, or one per tenant. A counter's *wait* is the time until its rate and its
//! pause allow the next call.
//!
//! A *takeover* is when another dispatcher becomes the consumer's owner. The new owner restores the waits of its
//! predecessor. It must also count the calls that are still running, so each task's id contains a *label*: the XOR of
//! the ids of its limit and its counter.

use std::collections::HashMap;
use std::time::Duration;

use waljet_engine::rules::Time;

use super::super::clock::HEARTBEAT;
use super::super::handler::{Label, Quota};

/// A timer can fire late by up to this delay. The next start compensates for it, so that high rates are reached.
const TIMER_DELAY: Duration = Duration::from_millis(2);
/// How long a limited handler waits after a takeover. By then each worker has reported its limits and running tasks,
/// and any rate interval shorter than this period has elapsed.
pub(crate) const SETTLING_PERIOD: Duration = Duration::from_millis(1000 * HEARTBEAT + 250);

/// Identifies a limit across dispatchers. It stays the same when the types of its handlers change.
pub(crate) type LimitId = u64;

/// Identifies the calls that share a counter: the hash of their tenant, or [`ALL_TENANTS`].
pub(crate) type CounterId = u64;
pub(super) const ALL_TENANTS: CounterId = 0;

/// A counter's id, the milliseconds until its rate allows a start without a burst, and the milliseconds until its pause
/// ends. 0 means no wait.
pub(super) type Wait = (CounterId, u64, u64);

/// What is counted for one tenant, or for all together.
#[derive(Clone, Copy, Debug, Default)]
struct Counter {
    running: usize,
    /// The earliest start that the rate allows. A burst may be [ahead](Quota::lead) of it.
    next_start: Time,
    paused_until: Time,
}

/// The state of one limit: its configured quota, and what has been counted against it.
#[derive(Debug, Default)]
pub(super) struct Limit {
    id: LimitId,
    quota: Quota,
    counters: HashMap<CounterId, Counter>,
    /// The running calls of all counters together.
    running: usize,
    /// The end of the wait after a takeover.
    closed_until: Time,
    /// Whether the limit was restored from the previous owner, and no worker has reported its quota yet.
    has_unknown_quota: bool,
}

/// Whether a call may start.
impl Limit {
    /// Returns the earliest time of the next call for a counter. The waits of [`ALL_TENANTS`] apply to every call.
    pub(super) fn opens_at(&self, counter: CounterId) -> Time {
        let paused_until = self.counter(ALL_TENANTS).paused_until.max(self.counter(counter).paused_until);
        self.next_start_by_rate(counter).max(paused_until).max(self.closed_until)
    }

    /// Returns the earliest time of the next call by the rate alone, including the allowance for a burst.
    pub(super) fn next_start_by_rate(&self, counter: CounterId) -> Time {
        self.counter(ALL_TENANTS).next_start.max(self.counter(counter).next_start).saturating_sub(self.quota.lead())
    }

    /// Returns whether one more call may run beside the others.
    ///
    /// `inherited_calls` counts, by label, the running calls that are not tasks of this dispatcher.
    pub(super) fn has_capacity(&self, counter: CounterId, inherited_calls: &HashMap<Label, usize>) -> bool {
        let Some(max_running) = self.quota.max_running else { return true };
        let own_calls = match counter {
            // A per-tenant limit has no maximum for all tenants together.
            ALL_TENANTS if self.quota.is_per_tenant => return true,
            ALL_TENANTS => self.running,
            tenant => self.counter(tenant).running,
        };
        // `self.id ^ counter` is the label of these calls.
        own_calls + inherited_calls.get(&(self.id ^ counter)).unwrap_or(&0) < max_running
    }

    /// Returns the label of the calls with a counter, if a successor has to count them.
    pub(super) fn label(&self, counter: CounterId) -> Option<Label> {
        self.quota.max_running.map(|_| self.id ^ counter)
    }

    /// Returns whether a handler has asked for a pause, for all tenants or for some.
    pub(super) fn is_paused(&self, now: Time) -> bool {
        self.counters.values().any(|counter| counter.paused_until > now)
    }

    /// Returns when the last pause of any counter ends.
    pub(super) fn pause_end(&self, now: Time) -> Option<Time> {
        self.counters.values().map(|counter| counter.paused_until).max().filter(|end| *end > now)
    }

    fn counter(&self, id: CounterId) -> Counter {
        self.counters.get(&id).copied().unwrap_or_default()
    }
}

/// Input from tasks, workers and operators.
impl Limit {
    pub(super) fn new(id: LimitId) -> Self {
        Self { id, ..Self::default() }
    }

    pub(super) fn running(&self) -> usize {
        self.running
    }

    /// Counts a new call, and postpones the next one by the rate's interval.
    pub(super) fn start(&mut self, counter: CounterId, now: Time) {
        self.running += 1;
        let counter = self.counters.entry(counter).or_default();
        counter.running += 1;
        if let Some(rate) = self.quota.rate {
            counter.next_start = counter.next_start.max(now.saturating_sub(TIMER_DELAY)) + rate.interval();
        }
    }

    pub(super) fn end(&mut self, counter: CounterId) {
        self.running -= 1;
        self.counters.entry(counter).and_modify(|counter| counter.running -= 1);
    }

    pub(super) fn pause(&mut self, counter: CounterId, until: Time) {
        let counter = self.counters.entry(counter).or_default();
        counter.paused_until = counter.paused_until.max(until);
    }

    pub(super) fn resume(&mut self) {
        self.counters.values_mut().for_each(|counter| counter.paused_until = Time::ZERO);
    }

    /// Applies the quota that the workers report. Shortens any wait from an old rate to what the new rate allows.
    pub(super) fn set_quota(&mut self, quota: Quota, now: Time) {
        let latest_next_start = quota.rate.map_or(Time::ZERO, |rate| now + rate.interval() + quota.lead());
        self.counters.values_mut().for_each(|counter| counter.next_start = counter.next_start.min(latest_next_start));
        self.quota = quota;
        self.has_unknown_quota = false;
    }

    /// Removes the counters that no longer block anything. Returns whether any counter is left.
    pub(super) fn prune(&mut self, now: Time) -> bool {
        self.counters.retain(|_, counter| counter.running > 0 || counter.next_start.max(counter.paused_until) > now);
        !self.counters.is_empty()
    }

    /// Panics unless it counts exactly one call for each of these counters.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn check_invariants(&self, calls: &[CounterId]) {
        assert_eq!(self.running, calls.len(), "the running calls of a limit");
        for id in self.counters.keys().chain(calls) {
            let expected = calls.iter().filter(|call| *call == id).count();
            assert_eq!(self.counter(*id).running, expected, "the running calls of a counter");
        }
    }
}

/// State that is transferred to the next dispatcher, or to another limit.
impl Limit {
    pub(super) fn is_limited(&self) -> bool {
        self.quota.is_limited() || self.has_unknown_quota
    }

    pub(super) fn counters(&self) -> usize {
        self.counters.len()
    }

    /// Returns the counters that wait for a time.
    pub(super) fn waits(&self, now: Time) -> impl Iterator<Item = Wait> {
        self.counters.keys().filter_map(move |id| self.wait(*id, now))
    }

    /// Returns the remaining wait of a counter, or `None` if it has none.
    pub(super) fn wait(&self, id: CounterId, now: Time) -> Option<Wait> {
        // Milliseconds from now, rounded up, so that the next owner does not start a call too early.
        let ms = |time: Time| time.saturating_sub(now).as_micros().div_ceil(1000) as u64;
        let Counter { next_start, paused_until, .. } = self.counter(id);
        (next_start.max(paused_until) > now).then(|| (id, ms(next_start), ms(paused_until)))
    }

    /// Adopts the waits that another limit had `age` ago, unless the existing waits are longer.
    pub(super) fn add_waits(&mut self, waits: &[Wait], age: Duration, now: Time) {
        let time = |ms| if ms == 0 { Time::ZERO } else { now + Duration::from_millis(ms).saturating_sub(age) };
        for (id, next_start, pause) in waits {
            let counter = self.counters.entry(*id).or_default();
            counter.next_start = counter.next_start.max(time(*next_start));
            counter.paused_until = counter.paused_until.max(time(*pause));
        }
    }

    /// Blocks all calls after a takeover, until every worker has had time to report its running tasks.
    pub(super) fn settle(&mut self, now: Time) {
        self.closed_until = now + SETTLING_PERIOD;
        self.has_unknown_quota = true;
    }
}
