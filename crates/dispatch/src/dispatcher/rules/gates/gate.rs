//! The limits and the state of one handler.

use std::collections::HashMap;
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_engine::database::{HandlerReport, Hindrance};
use waljet_engine::rules::{Queue, QueuePosition, Tenant, Time};

use super::super::clock::HEARTBEAT;
use super::super::handler::{GateId, Label, Quota, stable_hash};
use super::contention::Contention;
use super::outage::{Outage, Trial};

/// A timer is late by up to this time. The next start makes up for it, so that a high rate is reached.
const TIMER_DELAY: Duration = Duration::from_millis(2);
/// A handler counts as limited for so long after a limit has held an event back.
const LIMITED_FOR: Duration = Duration::from_secs(3);
/// A limited handler waits so long after a takeover. By then, each worker has sent its limits and its running tasks,
/// and a shorter interval of a rate has passed.
pub(super) const SETTLING: Duration = Duration::from_millis(1000 * HEARTBEAT + 250);
/// New workers make the failed events of a handler due at most once in this time.
const BETWEEN_DEPLOYMENTS: Duration = Duration::from_secs(60);
/// The limits and the outage of a handler without a worker are kept for so long.
const KEPT_WITHOUT_WORKER: Duration = Duration::from_secs(600);

/// Names those calls of a handler that share a counter: the hash of their tenant, or [`ALL_TENANTS`].
pub(super) type CounterId = u64;
pub(super) const ALL_TENANTS: CounterId = 0;

/// What is counted for one tenant, or for all together.
#[derive(Clone, Copy, Debug, Default)]
struct Counter {
    running: usize,
    /// The earliest start that the rate allows.
    next_start: Time,
    paused_until: Time,
}

/// The state of one handler.
#[derive(Debug, Default)]
pub(crate) struct Gate {
    id: GateId,
    /// Its patterns. They are not known until one of its workers has sent a request.
    types: Vec<String>,
    quota: Quota,
    has_workers: bool,
    /// When it last had a worker.
    last_served: Time,
    counters: HashMap<CounterId, Counter>,
    /// The end of the wait after a takeover.
    closed_until: Time,
    outage: Outage,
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
}

/// The limits.
impl Gate {
    /// Returns the earliest time of the next call with a counter. That of [`ALL_TENANTS`] holds for every call.
    fn opens_at(&self, counter: CounterId) -> Time {
        let paused_until = self.counter(ALL_TENANTS).paused_until.max(self.counter(counter).paused_until);
        self.next_start_by_rate(counter).max(paused_until).max(self.closed_until).max(self.outage.next_trial())
    }

    fn next_start_by_rate(&self, counter: CounterId) -> Time {
        self.counter(ALL_TENANTS).next_start.max(self.counter(counter).next_start)
    }

    /// Returns whether one more call may run beside the others. If not, it returns why.
    ///
    /// `inherited_calls` counts, by their labels, the calls that are no tasks of this dispatcher.
    fn has_room(&self, counter: CounterId, inherited_calls: &HashMap<Label, usize>) -> Result<(), Hindrance> {
        if self.outage.has_running_trial() {
            return Err(Hindrance::Down);
        }
        if !self.contention.allows(self.running) {
            return Err(Hindrance::Conflicts);
        }
        let Some(most) = self.quota.max_running else { return Ok(()) };
        let own = match counter {
            ALL_TENANTS if self.quota.is_per_tenant => return Ok(()),
            ALL_TENANTS => self.running,
            tenant => self.counter(tenant).running,
        };
        let inherited = inherited_calls.get(&(self.id ^ counter)).unwrap_or(&0);
        if own + inherited < most { Ok(()) } else { Err(Hindrance::Limited) }
    }

    /// An event waits for its start. Returns [`Gate::opens_at`], and notes if the rate holds the event back.
    pub(super) fn ask_for_start(&mut self, counter: CounterId, now: Time) -> Time {
        let by_rate = self.next_start_by_rate(counter);
        if by_rate > now {
            self.note_limited(by_rate);
        }
        self.opens_at(counter)
    }

    /// An event could start now. Returns [`Gate::has_room`], and notes if `max_running` holds the event back.
    pub(super) fn ask_for_room(&mut self, counter: CounterId, inherited: &HashMap<Label, usize>, now: Time) -> bool {
        let room = self.has_room(counter, inherited);
        if room == Err(Hindrance::Limited) {
            self.note_limited(now);
        }
        room.is_ok()
    }

    fn note_limited(&mut self, held_until: Time) {
        self.limited_until = self.limited_until.max(held_until + LIMITED_FOR);
    }

    /// Returns which counter the calls for a tenant use.
    pub(super) fn counter_of(&self, tenant: &Tenant) -> CounterId {
        if self.quota.is_per_tenant { stable_hash(tenant.as_deref().unwrap_or_default()) } else { ALL_TENANTS }
    }

    /// Returns the label of such calls, if a successor has to count them.
    pub(super) fn label(&self, counter: CounterId) -> Option<Label> {
        self.quota.max_running.map(|_| self.id ^ counter)
    }

    fn counter(&self, id: CounterId) -> Counter {
        self.counters.get(&id).copied().unwrap_or_default()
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

    /// An event of a tenant waits, or with `None` any event. Returns the earliest time at which it could start.
    pub(crate) fn earliest_start(&mut self, tenant: Option<&Tenant>, now: Time) -> Time {
        self.ask_for_start(tenant.map_or(ALL_TENANTS, |tenant| self.counter_of(tenant)), now)
    }

    /// Returns whether its tasks have to start as soon as they are sent, so that none may wait in a worker's queue.
    pub(crate) fn needs_free_capacity(&self) -> bool {
        self.quota.is_limited() || self.outage.is_down() || self.contention.is_active()
    }

    /// Returns a value that is lowest for the handler and the queue which should be served next.
    pub(crate) fn rank(&self, queue: &Queue) -> impl Ord + use<> {
        (self.running, self.last_task, self.has_served_retry == queue.is_retry)
    }

    pub(crate) fn is_down(&self) -> bool {
        self.outage.is_down()
    }

    /// Returns whether it is down, and the quick trials have failed, too.
    pub(crate) fn is_down_for_long(&self) -> bool {
        self.outage.is_lasting()
    }

    /// Returns which event the next trial should take, and from when on, if the handler is down.
    pub(crate) fn next_trial(&self) -> Option<(Trial, Time)> {
        Some((self.outage.wanted()?, self.outage.next_trial()))
    }

    /// Returns the lane that was chosen for the next trial.
    pub(crate) fn trial_lane(&self) -> Option<&(Queue, QueuePosition)> {
        self.outage.candidate.as_ref()
    }

    pub(crate) fn set_trial_lane(&mut self, lane: Option<(Queue, QueuePosition)>) {
        self.outage.candidate = lane;
    }
}

/// What tasks do.
impl Gate {
    /// Counts a call. Returns how many run with it.
    pub(super) fn start(&mut self, task: u64, counter: CounterId, is_retry: bool, now: Time) -> usize {
        self.running += 1;
        self.last_task = task;
        self.has_served_retry = is_retry;
        let counter = self.counters.entry(counter).or_default();
        counter.running += 1;
        if let Some(rate) = self.quota.rate {
            counter.next_start = counter.next_start.max(now.saturating_sub(TIMER_DELAY)) + rate.interval();
        }
        self.running
    }

    pub(super) fn end(&mut self, counter: CounterId) {
        self.running -= 1;
        self.counters.entry(counter).and_modify(|counter| counter.running -= 1);
    }

    pub(super) fn pause(&mut self, counter: CounterId, until: Time) {
        let counter = self.counters.entry(counter).or_default();
        counter.paused_until = counter.paused_until.max(until);
        // Another aggregate goes first then, so that one event cannot block its handler again and again.
        self.has_served_retry = true;
    }

    /// If the handler is down, the call that has just started is a trial. Returns which one.
    pub(super) fn begin_trial(&mut self, now: Time) -> Option<Trial> {
        self.outage.wanted().inspect(|_| self.outage.begin_trial(now))
    }

    pub(super) fn end_trial(&mut self) {
        self.outage.end_trial();
    }

    /// Returns whether the success ends an outage.
    pub(super) fn succeeded(&mut self) -> bool {
        self.contention.succeeded();
        self.outage.succeeded()
    }

    pub(super) fn conflict(&mut self, task: u64, calls_at_start: usize, last_task: u64) {
        self.contention.conflict(task, calls_at_start, last_task);
    }

    /// No event runs or waits, so the conflicts are over.
    pub(super) fn end_contention(&mut self) {
        self.contention.end();
    }

    /// Returns whether an outage begins with this failure.
    pub(super) fn first_attempt_failed(&mut self, key: &Arc<str>, now: Time) -> bool {
        self.outage.first_attempt_failed(key, now)
    }

    /// Forgets the counters that hold nothing back. Returns whether the gate is still needed.
    pub(super) fn tidy(&mut self, now: Time) -> bool {
        self.counters.retain(|_, counter| counter.running > 0 || counter.next_start.max(counter.paused_until) > now);
        if self.has_workers {
            self.last_served = now;
        }
        !self.counters.is_empty() || now - self.last_served < KEPT_WITHOUT_WORKER
    }

    /// Panics unless it counts exactly one call for each of these counters, and a running trial only if a task is one.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn check_invariants(&self, calls: &[CounterId], has_trial: bool) {
        assert_eq!(self.running, calls.len(), "the running calls of a gate");
        for id in self.counters.keys().chain(calls) {
            let expected = calls.iter().filter(|call| *call == id).count();
            assert_eq!(self.counter(*id).running, expected, "the running calls of a counter");
        }
        assert!(has_trial || !self.outage.has_running_trial(), "a gate waits for a trial that does not exist");
    }
}

/// What workers and operators say.
impl Gate {
    pub(super) fn new(id: GateId) -> Self {
        Self { id, ..Self::default() }
    }

    pub(super) fn types(&self) -> &[String] {
        &self.types
    }

    pub(super) fn has_workers(&self) -> bool {
        self.has_workers
    }

    pub(super) fn lose_workers(&mut self) {
        self.has_workers = false;
    }

    /// Takes the types and limits of its workers. A wait that an old rate has caused is no longer than the new rate allows.
    pub(super) fn serve(&mut self, types: Vec<String>, quota: Quota, now: Time) {
        let latest = quota.rate.map_or(Time::ZERO, |rate| now + rate.interval());
        self.counters.values_mut().for_each(|counter| counter.next_start = counter.next_start.min(latest));
        self.types = types;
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
            self.outage.try_now();
        }
        is_due
    }

    /// An operator says that the handler works again.
    pub(super) fn resume(&mut self) {
        self.counters.values_mut().for_each(|counter| counter.paused_until = Time::ZERO);
        self.outage.try_now();
    }
}

/// A gate in a [`Handover`](super::super::Handover). It is stored as JSON, which other versions of the program read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedGate {
    id: GateId,
    is_limited: bool,
    is_down: bool,
    /// For each counter, the milliseconds until its rate allows a start, and until its pause ends.
    waits: Vec<(CounterId, u64, u64)>,
}

impl SavedGate {
    /// Returns how many of its counters wait for a time.
    pub(crate) fn waits(&self) -> usize {
        self.waits.len()
    }
}

/// What operators and the next dispatcher are told.
impl Gate {
    /// Returns why its events wait, although a worker could take them.
    pub(super) fn hindrance(&self, now: Time) -> Option<Hindrance> {
        if self.outage.is_down() {
            Some(Hindrance::Down)
        } else if self.counters.values().any(|counter| counter.paused_until > now) {
            Some(Hindrance::Paused)
        } else if self.contention.is_active() {
            Some(Hindrance::Conflicts)
        } else {
            (self.limited_until > now).then_some(Hindrance::Limited)
        }
    }

    /// Describes the handler, with those of its patterns that `is_declared` accepts.
    pub(super) fn report(&self, is_declared: impl Fn(&str) -> bool, now: Time) -> HandlerReport {
        HandlerReport {
            types: self.types.iter().filter(|pattern| is_declared(pattern)).cloned().collect(),
            rate: self.quota.rate.map(String::from),
            max_running: self.quota.max_running,
            per_tenant: self.quota.is_per_tenant,
            hindrance: self.hindrance(now),
        }
    }

    /// Returns what a successor has to know, if anything.
    pub(super) fn save(&self, now: Time) -> Option<SavedGate> {
        let ms = |time: Time| time.saturating_sub(now).as_micros().div_ceil(1000) as u64;
        let waiting = self.counters.iter().filter(|(_, counter)| counter.paused_until.max(counter.next_start) > now);
        let waits: Vec<_> =
            waiting.map(|(id, counter)| (*id, ms(counter.next_start), ms(counter.paused_until))).collect();
        // The limits of an inherited gate are not known before its first worker.
        let is_limited = self.quota.is_limited() || (self.types.is_empty() && !self.closed_until.is_zero());
        let is_down = self.outage.is_down();
        (is_limited || is_down || !waits.is_empty()).then_some(SavedGate { id: self.id, is_limited, is_down, waits })
    }

    /// Continues with what the last dispatcher has saved so long ago.
    pub(super) fn inherit(saved: SavedGate, age: Duration, now: Time) -> Self {
        let time = |ms| if ms == 0 { Time::ZERO } else { now + Duration::from_millis(ms).saturating_sub(age) };
        let counter =
            |next_start, pause| Counter { running: 0, next_start: time(next_start), paused_until: time(pause) };
        Self {
            counters: saved.waits.into_iter().map(|(id, next_start, pause)| (id, counter(next_start, pause))).collect(),
            closed_until: if saved.is_limited { now + SETTLING } else { Time::ZERO },
            outage: if saved.is_down { Outage::inherited() } else { Outage::default() },
            last_served: now,
            ..Self::new(saved.id)
        }
    }
}
