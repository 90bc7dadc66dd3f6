//! The state of one handler: its outages, its conflicts and its turn. Its [`Limit`] counts the calls.

use std::collections::{BTreeMap, HashMap};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use waljet_engine::database::{HandlerReport, Hindrance};
use waljet_engine::rules::{Queue, QueuePosition, Tenant, Time};

use super::super::handler::{GateId, Label, Quota, stable_hash};
use super::KEPT_WITHOUT_WORKER;
use super::contention::Contention;
use super::limit::{ALL_TENANTS, CounterId, Limit, LimitId};
use super::outage::{Outage, Trial};

/// A handler counts as limited for so long after a limit has held an event back.
const LIMITED_FOR: Duration = Duration::from_secs(3);
/// New workers make the failed events of a handler due at most once in this time.
const BETWEEN_DEPLOYMENTS: Duration = Duration::from_secs(60);
/// The time of a handler's calls is averaged over about so many of them.
const AVERAGED_CALLS: u32 = 32;

/// Orders the handlers whose events wait, and the queues of one handler. The first field that differs decides.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Rank {
    running: usize,
    last_task: u64,
    /// Retries and first tries alternate.
    is_out_of_turn: bool,
}

/// Whether a handler has had an event before.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Attempt {
    First,
    Retry,
}

impl Attempt {
    pub(crate) fn of(queue: &Queue) -> Self {
        if queue.is_retry { Self::Retry } else { Self::First }
    }
}

/// The state of one handler.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    id: GateId,
    /// Its patterns. They are not known until one of its workers has sent a request.
    types: Vec<String>,
    /// Whether any of its last workers has set `backoff`.
    pub(super) has_backoff: bool,
    /// Whether its first attempts run in an outage, too.
    pub(super) has_independent_jobs: bool,
    limit: LimitId,
    /// That of its limit.
    quota: Quota,
    has_workers: bool,
    /// When it last had a worker.
    last_served: Time,
    /// For the counters whose last call has failed. With `per`, each tenant has an outage of its own.
    outages: BTreeMap<CounterId, Outage>,
    contention: Contention,
    /// Its tasks that have not ended.
    running: usize,
    /// The number of its last task.
    last_task: u64,
    /// Whether retries have had the last turn. They alternate with first tries, so neither waits for the other's backlog.
    has_served_retry: bool,
    /// Whether a new worker has brought this handler, and from when on that may make its failed events due.
    is_deployed: bool,
    next_deployment: Time,
    /// Until when the handler counts as limited, because an event has had to wait for `rate` or `max_running`.
    limited_until: Time,
    /// A moving average of how long its successful calls take for an event.
    time_for_event: Option<Duration>,
}

/// Whether a call may start.
impl Gate {
    /// An event waits for its start. Returns the earliest time for that, and notes if the rate holds the event back.
    pub(super) fn ask_for_start(&mut self, limit: &Limit, counter: CounterId, attempt: Attempt, now: Time) -> Time {
        let by_rate = limit.next_start_by_rate(counter);
        if by_rate > now {
            self.note_limited(by_rate);
        }
        let outage = self.outage(counter).filter(|_| self.outage_holds_back(attempt));
        limit.opens_at(counter).max(outage.map_or(Time::ZERO, Outage::next_trial))
    }

    /// An event could start now. Returns whether it may run beside the other calls, and notes if `max_running` holds it
    /// back.
    pub(super) fn ask_for_room(
        &mut self,
        limit: &Limit,
        counter: CounterId,
        attempt: Attempt,
        inherited_calls: &HashMap<Label, usize>,
        now: Time,
    ) -> bool {
        let outage = self.outage(counter).filter(|_| self.outage_holds_back(attempt));
        if outage.is_some_and(Outage::has_running_trial) || !self.contention.allows(self.running) {
            return false;
        }
        let has_room = limit.has_room(counter, inherited_calls);
        if !has_room {
            self.note_limited(now);
        }
        has_room
    }

    /// Returns whether an event has just had to wait for `rate` or `max_running`.
    pub(super) fn is_limited(&self, now: Time) -> bool {
        self.limited_until > now
    }

    fn note_limited(&mut self, held_until: Time) {
        self.limited_until = self.limited_until.max(held_until + LIMITED_FOR);
    }

    /// Returns which counter the calls for a tenant use.
    pub(super) fn counter_of(&self, tenant: &Tenant) -> CounterId {
        if self.quota.is_per_tenant { stable_hash(tenant.as_deref().unwrap_or_default()) } else { ALL_TENANTS }
    }

    /// Returns the outage that holds back the calls with a counter, if there is one.
    pub(super) fn outage(&self, counter: CounterId) -> Option<&Outage> {
        self.outages.get(&self.scope(counter)).filter(|outage| outage.is_down())
    }

    fn outage_mut(&mut self, counter: CounterId) -> Option<&mut Outage> {
        self.outages.get_mut(&self.scope(counter)).filter(|outage| outage.is_down())
    }

    /// An outage of the whole handler may be from before a release that has added `per`.
    pub(super) fn scope(&self, counter: CounterId) -> CounterId {
        if self.is_down() { ALL_TENANTS } else { counter }
    }
}

/// What the scheduler and the prefetch can ask.
impl Gate {
    pub(crate) fn id(&self) -> GateId {
        self.id
    }

    pub(crate) fn quota(&self) -> Quota {
        self.quota
    }

    pub(crate) fn time_for_event(&self) -> Option<Duration> {
        self.time_for_event
    }

    /// Returns whether its tasks have to start as soon as they are sent, so that none may wait in a worker's queue.
    pub(crate) fn needs_free_capacity(&self) -> bool {
        self.quota.is_limited() || self.is_down() || self.contention.is_active()
    }

    /// Returns a value that is lowest for the handler and the queue which should be served next.
    pub(crate) fn rank(&self, queue: &Queue) -> Rank {
        Rank {
            running: self.running,
            last_task: self.last_task,
            is_out_of_turn: self.has_served_retry == queue.is_retry,
        }
    }

    /// Returns whether such attempts have to wait while it is down.
    pub(crate) fn outage_holds_back(&self, attempt: Attempt) -> bool {
        attempt == Attempt::Retry || !self.has_independent_jobs
    }

    /// Returns whether it is down for all tenants together.
    pub(crate) fn is_down(&self) -> bool {
        self.outages.get(&ALL_TENANTS).is_some_and(Outage::is_down)
    }

    /// Returns whether it is down for all tenants, or for this one.
    pub(crate) fn is_down_for(&self, tenant: &Tenant) -> bool {
        self.outage_for(tenant).is_some()
    }

    pub(crate) fn outage_for(&self, tenant: &Tenant) -> Option<&Outage> {
        if self.outages.is_empty() { None } else { self.outage(self.counter_of(tenant)) }
    }

    /// Returns its outages, for all tenants or for single ones.
    pub(crate) fn outages(&self) -> impl Iterator<Item = &Outage> {
        self.outages.values().filter(|outage| outage.is_down())
    }

    /// Returns the lanes of a queue that were chosen for the next trials.
    pub(crate) fn trial_lanes<'a>(&'a self, queue: &'a Queue) -> impl Iterator<Item = &'a QueuePosition> {
        let chosen = self.outages().filter_map(|outage| outage.candidate.as_ref());
        chosen.filter(move |(its_queue, _)| its_queue == queue).map(|(_, position)| position)
    }

    /// Chooses the lane for the next trial in the outage that holds back a tenant.
    pub(super) fn set_trial_lane(&mut self, tenant: &Tenant, lane: Option<(Queue, QueuePosition)>) {
        if let Some(outage) = self.outage_mut(self.counter_of(tenant)) {
            outage.candidate = lane;
        }
    }
}

/// What tasks do.
impl Gate {
    /// Counts a call. Returns how many run with it.
    pub(super) fn start(&mut self, task: u64, is_retry: bool) -> usize {
        self.running += 1;
        self.last_task = task;
        self.has_served_retry = is_retry;
        self.running
    }

    pub(super) fn end(&mut self) {
        self.running -= 1;
    }

    /// Another aggregate goes first after a pause, so that one event cannot block its handler again and again.
    pub(super) fn note_pause(&mut self) {
        self.has_served_retry = true;
    }

    /// If the handler is down for this tenant, the call that has just started is a trial. Returns which one.
    pub(super) fn begin_trial(&mut self, tenant: &Tenant, now: Time) -> Option<Trial> {
        let outage = self.outage_mut(self.counter_of(tenant))?;
        outage.wanted().inspect(|_| outage.begin_trial(tenant, now))
    }

    /// Takes the [scope](Gate::scope) that the trial had at its start.
    pub(super) fn end_trial(&mut self, scope: CounterId) {
        self.outages.entry(scope).and_modify(Outage::end_trial);
    }

    /// A call has ended without an error. Returns whether that ends an outage.
    pub(super) fn has_worked(&mut self, counter: CounterId) -> bool {
        let ended = [self.outages.remove(&counter), self.outages.remove(&ALL_TENANTS)];
        ended.iter().flatten().any(Outage::is_down)
    }

    pub(super) fn committed(&mut self, time_for_event: Duration) {
        let before = self.time_for_event.unwrap_or(time_for_event);
        self.time_for_event = Some((before * (AVERAGED_CALLS - 1) + time_for_event) / AVERAGED_CALLS);
        self.contention.succeeded();
    }

    pub(super) fn conflict(&mut self, task: u64, calls_at_start: usize, last_task: u64) {
        self.contention.conflict(task, calls_at_start, last_task);
    }

    /// No event runs or waits, so the conflicts are over.
    pub(super) fn end_contention(&mut self) {
        self.contention.end();
    }

    /// Returns whether an outage begins with this failure.
    pub(super) fn first_attempt_failed(&mut self, counter: CounterId, key: &Arc<str>, now: Time) -> bool {
        let outage = self.outages.entry(self.scope(counter)).or_default();
        if self.has_independent_jobs {
            outage.put_off_trial(now);
        }
        outage.first_attempt_failed(key, now)
    }

    /// Forgets the failures of tenants that have had no call for long. Returns whether the gate is still needed.
    pub(super) fn tidy(&mut self, now: Time) -> bool {
        self.outages.retain(|counter, outage| *counter == ALL_TENANTS || !outage.is_stale(now));
        if self.has_workers {
            self.last_served = now;
        }
        self.running > 0 || now - self.last_served < KEPT_WITHOUT_WORKER
    }

    /// Panics unless it counts so many calls, and a running trial only for the scopes in which a task is one.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn check_invariants(&self, calls: usize, trials: &[CounterId]) {
        assert_eq!(self.running, calls, "the running calls of a gate");
        for (scope, outage) in &self.outages {
            assert!(
                trials.contains(scope) || !outage.has_running_trial(),
                "a gate waits for a trial that does not exist"
            );
        }
    }
}

/// What workers and operators say.
impl Gate {
    pub(super) fn new(id: GateId) -> Self {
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

    pub(super) fn lose_workers(&mut self) {
        self.has_workers = false;
    }

    /// Takes the types of its workers, and its limit.
    pub(super) fn serve(&mut self, types: Vec<String>, (limit, quota): (LimitId, Quota)) {
        if !quota.is_per_tenant {
            self.outages.retain(|counter, _| *counter == ALL_TENANTS);
        }
        self.types = types;
        self.limit = limit;
        self.quota = quota;
        self.has_workers = true;
    }

    pub(super) fn note_deployment(&mut self) {
        self.is_deployed = true;
    }

    /// Returns whether a new worker has come, and the failed events may be tried now because of that.
    pub(super) fn take_deployment(&mut self, now: Time) -> bool {
        let is_due = self.next_deployment <= now && take(&mut self.is_deployed);
        if is_due {
            self.next_deployment = now + BETWEEN_DEPLOYMENTS;
            self.outages.values_mut().for_each(Outage::try_now);
        }
        is_due
    }

    /// An operator says that the handler works again.
    pub(super) fn resume(&mut self) {
        self.outages.clear();
    }
}

/// What operators and the next dispatcher are told.
impl Gate {
    /// Returns why its events wait, although a worker could take them.
    pub(super) fn hindrance(&self, limit: Option<&Limit>, now: Time) -> Option<Hindrance> {
        if self.outages().next().is_some() {
            Some(Hindrance::Down)
        } else if limit.is_some_and(|limit| limit.is_paused(now)) {
            Some(Hindrance::Paused)
        } else if self.contention.is_active() {
            Some(Hindrance::Conflicts)
        } else {
            self.is_limited(now).then_some(Hindrance::Limited)
        }
    }

    /// Describes the handler, with those of its patterns that `is_declared` accepts.
    pub(super) fn report(&self, hindrance: Option<Hindrance>, is_declared: impl Fn(&str) -> bool) -> HandlerReport {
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

    /// Returns the tenants that have an outage of their own.
    pub(super) fn down_tenants(&self) -> impl Iterator<Item = CounterId> {
        let down = self.outages.iter().filter(|(counter, outage)| **counter != ALL_TENANTS && outage.is_down());
        down.map(|(counter, _)| *counter)
    }

    /// Continues with the outages that the last dispatcher has noticed.
    pub(super) fn inherit(id: GateId, down: impl Iterator<Item = CounterId>, now: Time) -> Self {
        let outages = down.map(|counter| (counter, Outage::inherited(now))).collect();
        Self { outages, last_served: now, ..Self::new(id) }
    }
}
