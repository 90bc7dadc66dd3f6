//! The admission state of one handler: its circuit breakers, its adaptive concurrency limit and its scheduling
//! priority. Rate limits and `max_running` are counted in the handler's [`Limit`].
//!
//! Calls are counted on a *counter*: one for all tenants, or one per tenant with the option `per`. While a circuit
//! breaker is open, the handler is *down*, and gets only *probes*: single calls that test whether it has recovered.

use std::collections::{BTreeMap, HashMap};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use waljet_engine::database::{HandlerReport, WaitReason};
use waljet_engine::rules::{QueueId, QueuePosition, Tenant, Time};

use super::super::handler::{HandlerId, Label, Quota, stable_hash};
use super::IDLE_HANDLER_TTL;
use super::circuit_breaker::{CircuitBreaker, HalfOpenProbe};
use super::contention::Contention;
use super::limit::{ALL_TENANTS, CounterId, Limit, LimitId};

/// How long a handler is reported as limited after a limit has delayed one of its events.
const LIMITED_STATUS_TTL: Duration = Duration::from_secs(3);
/// New workers trigger an early retry of a handler's failed events at most once in this interval.
const MIN_DEPLOYMENT_INTERVAL: Duration = Duration::from_secs(60);
/// The moving average of the call duration covers about this many calls.
const AVERAGED_CALLS: u32 = 32;

/// The scheduling priority of a handler's queue; the lowest goes first. Fields are compared in order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    /// The handler's running tasks: the handler with the fewest goes first.
    running: usize,
    /// The number of the handler's latest task: the handler that has waited longest goes first.
    last_task: u64,
    /// Whether the handler's last task was of the same kind. This makes retries and first attempts alternate.
    repeats_last_kind: bool,
}

/// Whether an event is attempted for the first time or retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attempt {
    First,
    Retry,
}

impl Attempt {
    pub(crate) fn of(queue: &QueueId) -> Self {
        if queue.is_retry { Self::Retry } else { Self::First }
    }
}

/// The admission state of one handler.
#[derive(Debug, Default)]
pub(crate) struct HandlerAdmission {
    id: HandlerId,
    /// The handler's type patterns. Empty until one of its workers has sent a request.
    types: Vec<String>,
    /// Whether any of the handler's most recent workers has set `backoff`.
    pub(super) has_backoff: bool,
    /// Whether first attempts run even while the circuit breaker is open.
    pub(super) has_independent_jobs: bool,
    limit: LimitId,
    /// A copy of the quota of this handler's limit.
    quota: Quota,
    has_workers: bool,
    /// When the handler last had a worker.
    last_served: Time,
    /// The circuit breakers of the counters whose last call failed. With `per`, each tenant has its own.
    breakers: BTreeMap<CounterId, CircuitBreaker>,
    contention: Contention,
    /// The number of the handler's tasks that have not ended.
    running: usize,
    /// The number of the handler's most recent task.
    last_task: u64,
    /// Whether the last task was a retry. Retries and first attempts alternate, so neither starves the other.
    was_last_task_retry: bool,
    /// Whether a new worker with this handler has appeared, and its failed events have not been retried early yet.
    has_new_worker: bool,
    /// The earliest time at which a new worker may trigger early retries again.
    next_early_retry: Time,
    /// Until when the handler counts as limited, because an event has had to wait for `rate` or `max_running`.
    limited_until: Time,
    /// A moving average of the duration of successful calls, per event.
    time_for_event: Option<Duration>,
}

/// Whether a call may start.
impl HandlerAdmission {
    /// Returns the earliest time at which a waiting event may start, and records it if the rate limit delays the event.
    pub(super) fn earliest_start(&mut self, limit: &Limit, counter: CounterId, attempt: Attempt, now: Time) -> Time {
        let by_rate = limit.next_start_by_rate(counter);
        if by_rate > now {
            self.note_limited(by_rate);
        }
        let breaker = self.open_breaker(counter).filter(|_| self.breaker_applies_to(attempt));
        limit.opens_at(counter).max(breaker.map_or(Time::ZERO, CircuitBreaker::next_probe))
    }

    /// Returns whether one more call may run concurrently, and records it if `max_running` prevents that.
    pub(super) fn check_capacity(
        &mut self,
        limit: &Limit,
        counter: CounterId,
        attempt: Attempt,
        inherited_calls: &HashMap<Label, usize>,
        now: Time,
    ) -> bool {
        let breaker = self.open_breaker(counter).filter(|_| self.breaker_applies_to(attempt));
        if breaker.is_some_and(CircuitBreaker::has_running_probe) || !self.contention.allows(self.running) {
            return false;
        }
        let has_capacity = limit.has_capacity(counter, inherited_calls);
        if !has_capacity {
            self.note_limited(now);
        }
        has_capacity
    }

    /// Returns whether an event has just had to wait for `rate` or `max_running`.
    pub(super) fn is_limited(&self, now: Time) -> bool {
        self.limited_until > now
    }

    fn note_limited(&mut self, held_until: Time) {
        self.limited_until = self.limited_until.max(held_until + LIMITED_STATUS_TTL);
    }

    /// Returns which counter the calls for a tenant use.
    pub(super) fn counter_of(&self, tenant: &Tenant) -> CounterId {
        if self.quota.is_per_tenant { stable_hash(tenant.as_deref().unwrap_or_default()) } else { ALL_TENANTS }
    }

    /// Returns the open circuit breaker that applies to the calls with this counter, if there is one.
    pub(super) fn open_breaker(&self, counter: CounterId) -> Option<&CircuitBreaker> {
        self.breakers.get(&self.scope(counter)).filter(|breaker| breaker.is_open())
    }

    fn open_breaker_mut(&mut self, counter: CounterId) -> Option<&mut CircuitBreaker> {
        self.breakers.get_mut(&self.scope(counter)).filter(|breaker| breaker.is_open())
    }

    /// Returns the counter whose circuit breaker applies. A breaker for all tenants takes precedence: it may have
    /// opened before a release added `per`.
    pub(super) fn scope(&self, counter: CounterId) -> CounterId {
        if self.is_down() { ALL_TENANTS } else { counter }
    }
}

/// Queries for the scheduler and the prefetcher.
impl HandlerAdmission {
    pub(crate) fn id(&self) -> HandlerId {
        self.id
    }

    pub(crate) fn quota(&self) -> Quota {
        self.quota
    }

    pub(crate) fn time_for_event(&self) -> Option<Duration> {
        self.time_for_event
    }

    /// Returns whether the handler's tasks must start as soon as they are sent, instead of queueing at a worker.
    pub(crate) fn needs_free_capacity(&self) -> bool {
        self.quota.is_limited() || self.is_down() || self.contention.is_active()
    }

    /// Returns a value that is lowest for the handler and the queue which should be served next.
    pub(crate) fn rank(&self, queue: &QueueId) -> Rank {
        Rank {
            running: self.running,
            last_task: self.last_task,
            repeats_last_kind: self.was_last_task_retry == queue.is_retry,
        }
    }

    /// Returns whether an open circuit breaker blocks this kind of attempt.
    pub(crate) fn breaker_applies_to(&self, attempt: Attempt) -> bool {
        attempt == Attempt::Retry || !self.has_independent_jobs
    }

    /// Returns whether the circuit breaker for all tenants is open.
    pub(crate) fn is_down(&self) -> bool {
        self.breakers.get(&ALL_TENANTS).is_some_and(CircuitBreaker::is_open)
    }

    /// Returns whether a circuit breaker is open for all tenants or for this one.
    pub(crate) fn is_down_for(&self, tenant: &Tenant) -> bool {
        self.open_breaker_for(tenant).is_some()
    }

    pub(crate) fn open_breaker_for(&self, tenant: &Tenant) -> Option<&CircuitBreaker> {
        if self.breakers.is_empty() { None } else { self.open_breaker(self.counter_of(tenant)) }
    }

    /// Returns the open circuit breakers, for all tenants or for single ones.
    pub(crate) fn open_breakers(&self) -> impl Iterator<Item = &CircuitBreaker> {
        self.breakers.values().filter(|breaker| breaker.is_open())
    }

    /// Returns the lanes of a queue that were chosen for the next probes.
    pub(crate) fn probe_lanes<'a>(&'a self, queue: &'a QueueId) -> impl Iterator<Item = &'a QueuePosition> {
        let chosen = self.open_breakers().filter_map(|breaker| breaker.candidate.as_ref());
        chosen.filter(move |(its_queue, _)| its_queue == queue).map(|(_, position)| position)
    }

    /// Sets the lane for the next half-open probe of the circuit breaker that applies to a tenant.
    pub(super) fn set_probe_lane(&mut self, tenant: &Tenant, lane: Option<(QueueId, QueuePosition)>) {
        if let Some(breaker) = self.open_breaker_mut(self.counter_of(tenant)) {
            breaker.candidate = lane;
        }
    }
}

/// Accounting for tasks that start and end.
impl HandlerAdmission {
    /// Counts a new call. Returns the number of running calls, including the new one.
    pub(super) fn start(&mut self, task: u64, is_retry: bool) -> usize {
        self.running += 1;
        self.last_task = task;
        self.was_last_task_retry = is_retry;
        self.running
    }

    pub(super) fn end(&mut self) {
        self.running -= 1;
    }

    /// Makes first attempts go next after a pause. Otherwise the event that asked for the pause would be retried first,
    /// and could pause its handler again and again.
    pub(super) fn note_pause(&mut self) {
        self.was_last_task_retry = true;
    }

    /// If a circuit breaker is open for this tenant, makes the call that just started its probe. Returns the probe's
    /// kind.
    pub(super) fn begin_probe(&mut self, tenant: &Tenant, now: Time) -> Option<HalfOpenProbe> {
        let breaker = self.open_breaker_mut(self.counter_of(tenant))?;
        breaker.wanted().inspect(|_| breaker.begin_probe(tenant, now))
    }

    /// Ends a probe. `scope` is the result of [`HandlerAdmission::scope`] from when the probe started.
    pub(super) fn end_probe(&mut self, scope: CounterId) {
        self.breakers.entry(scope).and_modify(CircuitBreaker::end_probe);
    }

    /// Records a call that ended without an error. Returns whether that closes a circuit breaker.
    pub(super) fn note_success(&mut self, counter: CounterId) -> bool {
        let ended = [self.breakers.remove(&counter), self.breakers.remove(&ALL_TENANTS)];
        ended.iter().flatten().any(CircuitBreaker::is_open)
    }

    /// Updates the average call duration, and counts a success for the adaptive concurrency limit.
    pub(super) fn note_commit(&mut self, time_for_event: Duration) {
        let before = self.time_for_event.unwrap_or(time_for_event);
        self.time_for_event = Some((before * (AVERAGED_CALLS - 1) + time_for_event) / AVERAGED_CALLS);
        self.contention.succeeded();
    }

    pub(super) fn note_conflict(&mut self, task: u64, calls_at_start: usize, last_task: u64) {
        self.contention.note_conflict(task, calls_at_start, last_task);
    }

    /// Removes the adaptive concurrency limit. Called when no event runs or waits.
    pub(super) fn end_contention(&mut self) {
        self.contention.end();
    }

    /// Records a failed first attempt. Returns whether that opens the circuit breaker.
    pub(super) fn first_attempt_failed(&mut self, counter: CounterId, key: &Arc<str>, now: Time) -> bool {
        let breaker = self.breakers.entry(self.scope(counter)).or_default();
        if self.has_independent_jobs {
            breaker.postpone_probe(now);
        }
        breaker.first_attempt_failed(key, now)
    }

    /// Forgets the failures of tenants that have had no call for a long time. Returns whether this state is still
    /// needed.
    pub(super) fn prune(&mut self, now: Time) -> bool {
        self.breakers.retain(|counter, breaker| *counter == ALL_TENANTS || !breaker.is_stale(now));
        if self.has_workers {
            self.last_served = now;
        }
        self.running > 0 || now - self.last_served < IDLE_HANDLER_TTL
    }

    /// Panics unless `calls` calls are counted, and only the breakers of the scopes in `probes` have a running probe.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn check_invariants(&self, calls: usize, probes: &[CounterId]) {
        assert_eq!(self.running, calls, "the running calls of a handler");
        for (scope, breaker) in &self.breakers {
            assert!(
                probes.contains(scope) || !breaker.has_running_probe(),
                "a circuit breaker waits for a probe that does not exist"
            );
        }
    }
}

/// Input from workers and operators.
impl HandlerAdmission {
    pub(super) fn new(id: HandlerId) -> Self {
        Self { id, limit: id, ..Self::default() }
    }

    pub(super) fn types(&self) -> &[String] {
        &self.types
    }

    pub(crate) fn limit(&self) -> LimitId {
        self.limit
    }

    pub(super) fn has_workers(&self) -> bool {
        self.has_workers
    }

    pub(super) fn clear_workers(&mut self) {
        self.has_workers = false;
    }

    /// Records that the handler has workers, with these types and this limit.
    pub(super) fn serve(&mut self, types: Vec<String>, (limit, quota): (LimitId, Quota)) {
        // Without `per`, the breakers of single tenants no longer apply.
        if !quota.is_per_tenant {
            self.breakers.retain(|counter, _| *counter == ALL_TENANTS);
        }
        self.types = types;
        self.limit = limit;
        self.quota = quota;
        self.has_workers = true;
    }

    pub(super) fn note_deployment(&mut self) {
        self.has_new_worker = true;
    }

    /// Returns whether a new worker has come, and the failed events may be tried now because of that.
    pub(super) fn take_deployment(&mut self, now: Time) -> bool {
        let is_due = self.next_early_retry <= now && take(&mut self.has_new_worker);
        if is_due {
            self.next_early_retry = now + MIN_DEPLOYMENT_INTERVAL;
            self.breakers.values_mut().for_each(CircuitBreaker::try_now);
        }
        is_due
    }

    /// Closes all circuit breakers, because an operator has resumed the handler.
    pub(super) fn resume(&mut self) {
        self.breakers.clear();
    }
}

/// Status reports and the handover to the next owner.
impl HandlerAdmission {
    /// Returns why the handler's events wait although a worker could take them.
    pub(super) fn wait_reason(&self, limit: Option<&Limit>, now: Time) -> Option<WaitReason> {
        if self.open_breakers().next().is_some() {
            Some(WaitReason::Down)
        } else if limit.is_some_and(|limit| limit.is_paused(now)) {
            Some(WaitReason::Paused)
        } else if self.contention.is_active() {
            Some(WaitReason::Conflicts)
        } else {
            self.is_limited(now).then_some(WaitReason::Limited)
        }
    }

    /// Describes the handler, with those of its patterns that `is_declared` accepts.
    pub(super) fn report(&self, hindrance: Option<WaitReason>, is_declared: impl Fn(&str) -> bool) -> HandlerReport {
        HandlerReport {
            types: self.types.iter().filter(|pattern| is_declared(pattern)).cloned().collect(),
            rate: self.quota.rate.map(String::from),
            burst: self.quota.burst,
            max_running: self.quota.max_running,
            per_tenant: self.quota.is_per_tenant,
            down_tenants: self.down_tenants().count(),
            hindrance,
            ..HandlerReport::default()
        }
    }

    /// Returns the tenants whose own circuit breaker is open.
    pub(super) fn down_tenants(&self) -> impl Iterator<Item = CounterId> {
        let down = self.breakers.iter().filter(|(counter, breaker)| **counter != ALL_TENANTS && breaker.is_open());
        down.map(|(counter, _)| *counter)
    }

    /// Restores the open circuit breakers of the previous owner.
    pub(super) fn inherit(id: HandlerId, down: impl Iterator<Item = CounterId>, now: Time) -> Self {
        let breakers = down.map(|counter| (counter, CircuitBreaker::inherited(now))).collect();
        Self { breakers, last_served: now, ..Self::new(id) }
    }
}
