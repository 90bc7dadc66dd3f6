//! Admission control: decides whether a handler may start an event now, counted across all workers. It combines rate
//! limiting, concurrency limits, pauses and circuit breakers.
//!
//! Each handler has a [`HandlerAdmission`], and a [`Limit`] that it may share with other handlers. A task starts only
//! if none of these conditions blocks it:
//!
//! | condition | blocks until |
//! | --- | --- |
//! | `rate` | an interval has passed since the last start, unless a `burst` is left |
//! | `max_running` | a call ends |
//! | `RetryLater` with a pause | the time that the handler has asked for |
//! | an open [`circuit_breaker`]; for independent jobs, only retries | the next half-open probe |
//! | conflicts between its transactions ([`contention`]) | a call ends |
//! | a takeover, if the handler has limits | all workers have reported their running tasks |
//!
//! The first three are part of the limit. With the `per` option, the first four apply to each tenant separately: a
//! limit then has one *counter* per tenant, instead of one for all. A handler with an open circuit breaker is *down*.
//! An operator can also pause a type: see [`AdmissionController::is_paused`].
//!
//! A new kind of limit belongs in [`limit`]: in `Limit::opens_at` if the wait ends at a certain time, and in
//! `Limit::has_capacity` if it ends when another call does.

mod circuit_breaker;
mod contention;
mod handler_admission;
mod limit;
mod limits;
mod named_quotas;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_engine::database::{HandlerReport, OperatorPauses, WaitReason};
use waljet_engine::rules::{EarlyRetry, KeyedScheduler, OnDead, QueueId, QueuePosition, SchedulerView, Tenant, Time};
use waljet_event::{matches_pattern, patterns_overlap};

pub(super) use self::circuit_breaker::HalfOpenProbe;
pub(super) use self::handler_admission::{Attempt, HandlerAdmission, Rank};
use self::limit::{ALL_TENANTS, Limit, Wait};
pub(super) use self::limit::{CounterId, LimitId, SETTLING_PERIOD};
use self::limits::LimitRegistry;
pub(super) use self::named_quotas::NamedQuotas;
use super::handler::{HandlerId, HandlerSpec, Label};
use super::request::WorkerOptions;

/// How long the limits and circuit breakers of a handler are kept after its last worker has gone.
const IDLE_HANDLER_TTL: Duration = Duration::from_secs(600);

/// The admission state of all handlers, and the pauses that operators have set.
#[derive(Debug, Default)]
pub(super) struct AdmissionController {
    all: BTreeMap<HandlerId, HandlerAdmission>,
    /// The handlers with an open circuit breaker, for all tenants or for some.
    down: BTreeSet<HandlerId>,
    limits: LimitRegistry,
    pub(super) named_quotas: NamedQuotas,
    /// For each label (a limit and one of its counters), the running calls that are not open tasks of this owner.
    inherited_calls: HashMap<Label, usize>,
    /// The patterns of the types that operators have paused.
    paused_types: Vec<String>,
    /// The number of `waljet consumers resume` runs that have been applied. A higher number in the database is a new
    /// run.
    resumes: i32,
}

/// Records which limits a task was counted against. The task keeps the permit, and returns it when it ends. The permit
/// of a long job is stored as JSON, which other versions of waljet read.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct AdmissionPermit {
    #[serde(rename = "gate")]
    pub(super) handler_id: HandlerId,
    /// Set if the next owner has to count the task against `max_running`.
    pub(super) label: Option<Label>,
    /// Whether the task is a half-open probe, which tests whether a failing handler has recovered.
    #[serde(rename = "is_trial")]
    pub(super) is_probe: bool,
    pub(super) limit: LimitId,
    /// The counter of that limit: the tenant's, or the one for all tenants.
    counter: CounterId,
    /// The counter whose circuit breaker applies to the task. It is the one for all tenants while that breaker is open.
    scope: CounterId,
    /// How many calls of the handler were running when the task started, including the task itself.
    calls_at_start: usize,
}

impl AdmissionPermit {
    /// Returns the counter on which the task has started.
    pub(super) fn counter(self) -> (LimitId, CounterId) {
        (self.limit, self.counter)
    }
}

/// The saved state of a limit or of a handler's circuit breakers in a [`Handover`](super::Handover), or of both if they
/// have the same id. Stored as JSON, which other versions of waljet read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedAdmission {
    id: u64,
    /// Whether the limit has a `rate` or `max_running`.
    is_limited: bool,
    /// The remaining waits of the limit's counters.
    waits: Vec<Wait>,
    /// The hashes that identify the handlers of the limit. If absent, `id` is the only one.
    marks: Option<BTreeSet<u64>>,
    /// Whether the circuit breaker for all tenants is open, and which tenants have an open one of their own.
    is_down: bool,
    down_tenants: Vec<CounterId>,
}

impl SavedAdmission {
    /// Returns the number of counters that this entry describes.
    pub(crate) fn waits(&self) -> usize {
        self.waits.len() + self.down_tenants.len()
    }
}

/// Whether an event may start.
impl AdmissionController {
    /// Returns whether an operator has paused a type.
    pub(super) fn is_paused(&self, kind: &str) -> bool {
        self.paused_types.iter().any(|pattern| matches_pattern(pattern, kind))
    }

    /// Begins a series of admission checks for one handler at the time `now`.
    pub(super) fn begin_check(&mut self, id: HandlerId, attempt: Attempt, now: Time) -> Option<AdmissionCheck<'_>> {
        let admission = self.all.get_mut(&id)?;
        let limit = self.limits.get(admission.limit())?;
        let inherited_calls = &self.inherited_calls;
        Some(AdmissionCheck { admission, limit, attempt, inherited_calls, now, refusals: 0, next_opening: None })
    }

    pub(super) fn get(&self, id: HandlerId) -> Option<&HandlerAdmission> {
        self.all.get(&id)
    }

    /// Returns the earliest time at which a waiting event of `tenant` could start, or with `None` any waiting event.
    pub(super) fn earliest_start(
        &mut self,
        id: HandlerId,
        attempt: Attempt,
        tenant: Option<&Tenant>,
        now: Time,
    ) -> Time {
        let Some(AdmissionCheck { admission, limit, .. }) = self.begin_check(id, attempt, now) else {
            return Time::MAX;
        };
        admission.earliest_start(limit, tenant.map_or(ALL_TENANTS, |tenant| admission.counter_of(tenant)), attempt, now)
    }

    /// Returns the handlers that have an open circuit breaker, and a worker that can run a half-open probe.
    pub(super) fn need_probes(&self) -> impl Iterator<Item = HandlerId> {
        self.down.iter().copied().filter(|id| self.get(*id).is_some_and(HandlerAdmission::has_workers))
    }

    /// Sets the lane for the next half-open probe of the circuit breaker that applies to a tenant.
    pub(super) fn set_probe_lane(&mut self, id: HandlerId, tenant: &Tenant, lane: Option<(QueueId, QueuePosition)>) {
        self.update_handler(id, |admission| admission.set_probe_lane(tenant, lane));
    }

    /// Returns whether the circuit breaker of a task's handler is open for the task's tenant.
    pub(super) fn is_down(&self, permit: AdmissionPermit) -> bool {
        self.get(permit.handler_id).is_some_and(|admission| admission.open_breaker(permit.counter).is_some())
    }

    fn wait_reason(&self, admission: &HandlerAdmission, now: Time) -> Option<WaitReason> {
        admission.wait_reason(self.limits.get(admission.limit()), now)
    }

    /// Returns whether a pause, a limit or an open circuit breaker may be the reason why events do not start.
    pub(super) fn is_throttling(&self, now: Time) -> bool {
        let is_throttled = |admission: &HandlerAdmission| {
            self.wait_reason(admission, now).is_some_and(|why| why != WaitReason::Conflicts)
        };
        !self.paused_types.is_empty() || self.all.values().any(is_throttled)
    }

    /// Returns the limit of a handler, if its events wait for `rate` or `max_running`.
    pub(super) fn exhausted_limit(&self, id: HandlerId, now: Time) -> Option<LimitId> {
        self.get(id).filter(|admission| admission.is_limited(now)).map(HandlerAdmission::limit)
    }

    pub(super) fn have_limit_per_tenant(&self) -> bool {
        self.all.values().any(|admission| admission.quota().is_per_tenant)
    }
}

/// Accounting for tasks that start and end.
impl AdmissionController {
    /// Counts a new task against its limits, and returns its permit. The task begins with the first event of lane
    /// `key`.
    pub(super) fn start<M>(
        &mut self,
        schedule: &mut SchedulerView<'_, M>,
        key: &str,
        id: HandlerId,
        task: u64,
        now: Time,
    ) -> AdmissionPermit {
        let (Some(admission), Some(first)) = (self.all.get_mut(&id), schedule.first(key)) else {
            return AdmissionPermit { handler_id: id, ..AdmissionPermit::default() };
        };
        let record = first.tries.record;
        let counter = admission.counter_of(&first.tenant);
        let (limit, scope) = (admission.limit(), admission.scope(counter));
        let calls_at_start = admission.start(task, record.is_retry());
        let may_be_probe = record.is_retry() || admission.breaker_applies_to(Attempt::First);
        let probe = if may_be_probe { admission.begin_probe(&first.tenant, now) } else { None };
        self.limits.update(limit, |limit| limit.start(counter, now));
        if probe == Some(HalfOpenProbe::Repeated) && record.attempts > 0 {
            // The probe retries the event before its backoff has elapsed, so a failure must not cost it an attempt.
            schedule.set_early(key, true);
        }
        let label = self.limits.get(limit).and_then(|limit| limit.label(counter));
        AdmissionPermit { handler_id: id, label, is_probe: probe.is_some(), limit, counter, scope, calls_at_start }
    }

    /// Releases the permit of an ended task, so that it no longer counts against `max_running`.
    pub(super) fn end(&mut self, permit: AdmissionPermit) {
        self.update_handler(permit.handler_id, HandlerAdmission::end);
        self.limits.update(permit.limit, |limit| limit.end(permit.counter));
    }

    /// Pauses the handler of a task until the given time. Returns the counter on which the pause is set.
    pub(super) fn pause(&mut self, permit: AdmissionPermit, until: Time) -> Option<(LimitId, CounterId)> {
        let admission = self.all.get_mut(&permit.handler_id)?;
        admission.note_pause();
        self.limits.update(admission.limit(), |limit| limit.pause(permit.counter, until));
        Some((admission.limit(), permit.counter))
    }

    /// Returns the handlers that share their limit with this one, and this one itself.
    pub(super) fn sharing_with(&self, id: HandlerId) -> impl Iterator<Item = HandlerId> {
        let limit = self.get(id).map(HandlerAdmission::limit);
        self.all.values().filter(move |admission| Some(admission.limit()) == limit).map(HandlerAdmission::id)
    }

    /// Records that a half-open probe has an outcome, so that the next probe may start.
    pub(super) fn end_probe(&mut self, permit: AdmissionPermit) {
        self.update_handler(permit.handler_id, |admission| admission.end_probe(permit.scope));
    }

    /// Records a committed task, and how long it took per event.
    pub(super) fn note_commit(&mut self, permit: AdmissionPermit, time_for_event: Duration) {
        self.update_handler(permit.handler_id, |admission| admission.note_commit(time_for_event));
    }

    /// Records a call that ended without an error. If that closes a circuit breaker, returns which failed events should
    /// be retried at once.
    pub(super) fn note_success(&mut self, permit: AdmissionPermit) -> Option<EarlyRetry> {
        let admission = self.all.get_mut(&permit.handler_id)?;
        if !admission.note_success(permit.counter) {
            return None;
        }
        if admission.open_breakers().next().is_none() {
            self.down.remove(&permit.handler_id);
        }
        Some(EarlyRetry { types: admission.types().to_vec(), except: self.types_with_backoff(), is_after_outage: true })
    }

    /// Records that the transaction of `task` failed because it conflicted with another. `last_task` is the newest
    /// task.
    pub(super) fn note_conflict(&mut self, permit: AdmissionPermit, task: u64, last_task: u64) {
        self.update_handler(permit.handler_id, |admission| {
            admission.note_conflict(task, permit.calls_at_start, last_task);
        });
    }

    /// Records that the first attempt of an event failed in its handler. Returns whether that opens the circuit
    /// breaker.
    pub(super) fn first_attempt_failed(&mut self, permit: AdmissionPermit, key: &Arc<str>, now: Time) -> bool {
        let has_opened = self
            .all
            .get_mut(&permit.handler_id)
            .is_some_and(|admission| admission.first_attempt_failed(permit.counter, key, now));
        self.down.extend(has_opened.then_some(permit.handler_id));
        has_opened
    }

    /// Counts the limited calls that workers are running, but that are not open tasks of this dispatcher.
    pub(super) fn count_inherited_calls(&mut self, labels: impl Iterator<Item = Label>) {
        self.inherited_calls.clear();
        for label in labels {
            *self.inherited_calls.entry(label).or_default() += 1;
        }
    }

    /// Removes state that no longer blocks anything. Call it at each tick.
    pub(super) fn prune<M>(&mut self, lanes: &KeyedScheduler<M>, now: Time) {
        // No event runs or waits, so the conflicts are over.
        if lanes.running() == 0 && lanes.ready_lanes() == 0 && lanes.next_resumption().is_none() {
            self.all.values_mut().for_each(HandlerAdmission::end_contention);
        }
        self.all.retain(|_, admission| admission.prune(now));
        self.down = self.find_down();
        self.limits.prune(now);
    }

    /// Returns the types of handlers with `backoff`, whose retries only an operator may bring forward. They need to be
    /// excluded explicitly, because a pattern of another handler can match them, too.
    fn types_with_backoff(&self) -> Vec<String> {
        self.all.values().filter(|admission| admission.has_backoff).flat_map(HandlerAdmission::types).cloned().collect()
    }

    fn find_down(&self) -> BTreeSet<HandlerId> {
        self.all
            .values()
            .filter(|admission| admission.open_breakers().next().is_some())
            .map(HandlerAdmission::id)
            .collect()
    }

    fn update_handler(&mut self, id: HandlerId, change: impl FnOnce(&mut HandlerAdmission)) {
        if let Some(admission) = self.all.get_mut(&id) {
            change(admission);
        }
    }
}

/// Input from workers and operators.
impl AdmissionController {
    /// Applies the handlers of all running workers. Where workers disagree about a limit, the strictest value applies.
    pub(super) fn update_handlers<'a>(&mut self, handlers: impl Iterator<Item = &'a HandlerSpec>, now: Time) {
        let handlers: Vec<_> = handlers.collect();
        let mut by_handler = BTreeMap::<HandlerId, Vec<&HandlerSpec>>::new();
        for handler in &handlers {
            by_handler.entry(handler.handler_id).or_default().push(handler);
        }
        self.all.values_mut().for_each(HandlerAdmission::clear_workers);
        self.named_quotas.follow(&handlers);
        for (id, limit) in self.limits.assign(&handlers, &self.named_quotas, now) {
            let entries = by_handler.remove(&id).unwrap_or_default();
            let types: BTreeSet<_> = entries.iter().flat_map(|handler| &handler.types).collect();
            let admission = self.all.entry(id).or_insert_with(|| HandlerAdmission::new(id));
            admission.serve(types.into_iter().cloned().collect(), limit);
            admission.has_backoff = entries.iter().any(|handler| handler.backoff.is_some());
        }
        self.down = self.find_down();
    }

    /// Finds the handlers of *independent jobs*: all their workers have set `backoff`, `on_dead="pass"` and more than
    /// one attempt. Their first attempts may run even while the circuit breaker is open, because a failure causes
    /// neither a dead letter nor quick retries. `declared` is the number of attempts for workers that specify none.
    pub(super) fn update_retry_options<'a>(&mut self, workers: impl Iterator<Item = &'a WorkerOptions>, declared: u32) {
        self.all.values_mut().for_each(|admission| admission.has_independent_jobs = admission.has_workers());
        for options in workers {
            for handler in options.handlers.iter() {
                let attempts = handler.retry_policy.or(options.retry_policy).map_or(declared, |own| own.attempts);
                let is_independent = handler.backoff.is_some() && handler.on_dead == OnDead::Pass && attempts > 1;
                self.update_handler(handler.handler_id, |admission| admission.has_independent_jobs &= is_independent);
            }
        }
    }

    /// Records that a new worker has these handlers, which may contain bug fixes.
    pub(super) fn note_deployment(&mut self, handlers: &[HandlerSpec]) {
        handlers.iter().for_each(|handler| self.update_handler(handler.handler_id, HandlerAdmission::note_deployment));
    }

    /// Returns which failed events should be tried at once, because their handlers have got a new worker.
    pub(super) fn take_deployments(&mut self, now: Time) -> Option<EarlyRetry> {
        let mut types = Vec::new();
        for admission in self.all.values_mut() {
            if admission.take_deployment(now) {
                types.extend_from_slice(admission.types());
            }
        }
        (!types.is_empty()).then(|| EarlyRetry { types, except: self.types_with_backoff(), is_after_outage: false })
    }

    /// Applies the pauses that operators have set. After a run of `waljet consumers resume`, returns which failed
    /// events should be retried at once.
    pub(super) fn apply_operator_pauses(&mut self, pauses: OperatorPauses) -> Option<EarlyRetry> {
        let OperatorPauses { paused_types, resumes, resumed_type } = pauses;
        self.paused_types = paused_types;
        if resumes == self.resumes {
            return None;
        }
        // The database keeps only the pattern of the last run. If several runs were missed, resume all types.
        let resumed = if resumes == self.resumes.wrapping_add(1) { resumed_type } else { "*".to_owned() };
        let overlaps = |pattern: &String| patterns_overlap(pattern, &resumed);
        // A handler without types was inherited and has had no worker yet, so it may match.
        let is_resumed =
            |admission: &&mut HandlerAdmission| admission.types().is_empty() || admission.types().iter().any(overlaps);
        self.all.values_mut().filter(is_resumed).for_each(HandlerAdmission::resume);
        self.down = self.find_down();
        self.limits.resume(&resumed);
        self.resumes = resumes;
        Some(EarlyRetry { types: vec![resumed], except: Vec::new(), is_after_outage: false })
    }
}

/// Status reports and the handover to the next owner.
impl AdmissionController {
    /// Restores the state that the previous owner saved `age` ago.
    pub(super) fn inherit(saved: Vec<SavedAdmission>, resumes: i32, age: Duration, now: Time) -> Self {
        let mut admissions = Self { resumes, ..Self::default() };
        for saved in saved {
            admissions.limits.inherit(&saved, age, now);
            let down = saved.down_tenants.into_iter().chain(saved.is_down.then_some(ALL_TENANTS));
            admissions.all.insert(saved.id, HandlerAdmission::inherit(saved.id, down, now));
        }
        admissions.down = admissions.find_down();
        admissions
    }

    /// Returns how many counters all limits have.
    pub(super) fn counters(&self) -> usize {
        self.limits.all().map(|(_, limit)| limit.counters()).sum()
    }

    /// Returns the waits of all counters. They are sorted, so that a simulation can be repeated.
    pub(super) fn all_waits(&self, now: Time) -> Vec<(LimitId, Wait)> {
        let all = self.limits.all().flat_map(|(id, limit)| limit.waits(now).map(move |wait| (id, wait)));
        let mut waits: Vec<_> = all.collect();
        waits.sort_unstable();
        waits
    }

    /// Returns the current waits of the given counters. Counters without a wait are omitted.
    pub(super) fn waits_of(&self, counters: BTreeSet<(LimitId, CounterId)>, now: Time) -> Vec<(LimitId, Wait)> {
        counters.into_iter().filter_map(|(id, counter)| Some((id, self.limits.get(id)?.wait(counter, now)?))).collect()
    }

    /// Returns the limits and open circuit breakers to save for the next owner, including the given waits.
    pub(super) fn save(&self, waits: &[(LimitId, Wait)], now: Time) -> Vec<SavedAdmission> {
        let mut all: BTreeMap<_, _> = self.limits.save(now).map(|saved| (saved.id, saved)).collect();
        for (id, wait) in waits {
            all.entry(*id).and_modify(|saved| saved.waits.push(*wait));
        }
        for admission in self.all.values().filter(|admission| admission.open_breakers().next().is_some()) {
            let saved = all
                .entry(admission.id())
                .or_insert_with(|| SavedAdmission { id: admission.id(), ..SavedAdmission::default() });
            saved.is_down = admission.is_down();
            saved.down_tenants = admission.down_tenants().collect();
        }
        all.into_values().collect()
    }

    /// Returns whether a handler's rate interval is longer than the wait after a takeover. The next owner then has to
    /// know of each start, or it would start the next call too early.
    pub(super) fn has_slow_rate(&self, id: HandlerId) -> bool {
        self.get(id).and_then(|admission| admission.quota().rate).is_some_and(|rate| rate.interval() > SETTLING_PERIOD)
    }

    /// Returns whether a successor has to know how much of a handler's burst is used.
    pub(super) fn has_burst(&self, id: HandlerId) -> bool {
        self.get(id).is_some_and(|admission| !admission.quota().lead().is_zero())
    }

    pub(super) fn paused_types(&self) -> &[String] {
        &self.paused_types
    }

    pub(super) fn resumes(&self) -> i32 {
        self.resumes
    }

    /// Describes the handlers that have workers, with those of their patterns that `is_declared` accepts.
    pub(super) fn report(&self, is_declared: impl Fn(&str) -> bool, now: Time) -> Vec<HandlerReport> {
        let served = self.all.values().filter(|admission| admission.has_workers());
        let report = |admission: &HandlerAdmission| {
            let hindrance = self.wait_reason(admission, now);
            let paused = self.limits.get(admission.limit()).filter(|_| hindrance == Some(WaitReason::Paused));
            let pause_end = paused.and_then(|limit| limit.pause_end(now));
            HandlerReport { pause_end, ..admission.report(hindrance, &is_declared) }
        };
        let mut handlers: Vec<_> = served.map(report).collect();
        handlers.sort_unstable_by(|one, other| one.types.cmp(&other.types));
        handlers
    }
}

#[cfg(any(test, feature = "fuzzing"))]
impl AdmissionController {
    /// Panics unless the counters match the `open` tasks, and each running probe is one of the `undecided` tasks.
    pub(super) fn check_tasks(&self, open: &[AdmissionPermit], undecided: &[AdmissionPermit]) {
        assert_eq!(self.down, self.find_down(), "the handlers that are down");
        assert!(
            open.iter().all(|permit| self.all.contains_key(&permit.handler_id)),
            "the handler of a task is forgotten"
        );
        for (id, admission) in &self.all {
            let probes = undecided.iter().filter(|permit| permit.handler_id == *id && permit.is_probe);
            let scopes: Vec<_> = probes.map(|permit| permit.scope).collect();
            admission.check_invariants(open.iter().filter(|permit| permit.handler_id == *id).count(), &scopes);
        }
        assert!(open.iter().all(|permit| self.limits.get(permit.limit).is_some()), "the limit of a task is forgotten");
        for (id, limit) in self.limits.all() {
            let counters: Vec<_> =
                open.iter().filter(|permit| permit.limit == id).map(|permit| permit.counter).collect();
            limit.check_invariants(&counters);
        }
    }

    /// Panics unless the admission state matches the handlers and the inherited calls of the workers.
    pub(super) fn check_workers<'a>(
        &self,
        handlers: impl Iterator<Item = &'a HandlerSpec>,
        inherited_calls: impl Iterator<Item = Label>,
    ) {
        let expected: BTreeSet<_> = handlers.map(|handler| handler.handler_id).collect();
        let served = self.all.values().filter(|admission| admission.has_workers()).map(HandlerAdmission::id);
        assert!(served.eq(expected), "the served handlers are not those of the running workers");
        let mut recounted = Self::default();
        recounted.count_inherited_calls(inherited_calls);
        assert_eq!(self.inherited_calls, recounted.inherited_calls, "the inherited calls");
    }
}

/// A series of admission checks for one handler at one moment. It counts the rejections, and tracks when they end.
pub(super) struct AdmissionCheck<'a> {
    admission: &'a mut HandlerAdmission,
    limit: &'a Limit,
    attempt: Attempt,
    inherited_calls: &'a HashMap<Label, usize>,
    now: Time,
    refusals: u32,
    next_opening: Option<Time>,
}

impl AdmissionCheck<'_> {
    pub(super) fn admission(&self) -> &HandlerAdmission {
        self.admission
    }

    /// Returns whether the limits for all tenants together let a call start.
    pub(super) fn admits_any(&mut self) -> bool {
        self.check(ALL_TENANTS)
    }

    /// Returns whether the per-tenant limits let a call for this tenant start.
    pub(super) fn admits_tenant(&mut self, tenant: &Tenant) -> bool {
        !self.admission.quota().is_per_tenant || self.check(self.admission.counter_of(tenant))
    }

    /// Returns whether a call that is not a probe may start: the tenant's limits and its circuit breaker must allow it.
    pub(super) fn admits_regular_call(&mut self, tenant: &Tenant) -> bool {
        let is_down = self.admission.is_down_for(tenant) && self.admission.breaker_applies_to(self.attempt);
        self.refusals += u32::from(is_down);
        !is_down && self.admits_tenant(tenant)
    }

    /// Returns how many checks were rejected.
    pub(super) fn refusals(&self) -> u32 {
        self.refusals
    }

    /// Returns the earliest time at which a rejected check would succeed merely because time has passed.
    pub(super) fn next_opening(&self) -> Option<Time> {
        self.next_opening
    }

    /// Returns whether a call with this counter may start now. Records a rejection, and the time at which it ends.
    fn check(&mut self, counter: CounterId) -> bool {
        let opens_at = self.admission.earliest_start(self.limit, counter, self.attempt, self.now);
        if opens_at > self.now {
            self.next_opening = Some(self.next_opening.map_or(opens_at, |earliest| earliest.min(opens_at)));
        }
        let is_admitted = opens_at <= self.now
            && self.admission.check_capacity(self.limit, counter, self.attempt, self.inherited_calls, self.now);
        self.refusals += u32::from(!is_admitted);
        is_admitted
    }
}

#[cfg(test)]
mod tests {
    use super::super::handler::Quota;
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns a controller with one handler that has these limits, and the handler's id.
    fn admissions_with(quota: Quota) -> (AdmissionController, HandlerId) {
        let handler = HandlerSpec { quota, ..HandlerSpec::new(vec!["mail".to_owned()], SECOND, 1) };
        let mut admissions = AdmissionController::default();
        admissions.update_handlers([&handler].into_iter(), Time::ZERO);
        (admissions, handler.handler_id)
    }

    fn start(admissions: &mut AdmissionController, id: HandlerId, tenant: &str, now: Time) -> AdmissionPermit {
        let admission = admissions.all.get_mut(&id).unwrap();
        let (limit, counter) = (admission.limit(), admission.counter_of(&Some(tenant.into())));
        admission.start(1, false);
        admissions.limits.update(limit, |limit| limit.start(counter, now));
        AdmissionPermit { handler_id: id, limit, counter, ..AdmissionPermit::default() }
    }

    fn is_admitted(admissions: &mut AdmissionController, id: HandlerId, tenant: &str, now: Time) -> bool {
        let mut check = admissions.begin_check(id, Attempt::First, now).unwrap();
        check.admits_any() && check.admits_tenant(&Some(tenant.into()))
    }

    /// At one call per second and tenant, tenant `a` starts a call. Half a second later, only tenant `b` may start one.
    #[test]
    fn a_rate_for_each_tenant_holds_back_only_that_tenant() {
        let (mut admissions, id) =
            admissions_with(Quota { rate: "1/s".parse().ok(), is_per_tenant: true, ..Quota::default() });
        start(&mut admissions, id, "a", Time::ZERO);
        assert!(is_admitted(&mut admissions, id, "b", SECOND / 2));
        assert!(!admissions.is_throttling(SECOND / 2), "no event has had to wait");
        assert!(!is_admitted(&mut admissions, id, "a", SECOND / 2));
        assert!(admissions.is_throttling(SECOND / 2));
        assert!(is_admitted(&mut admissions, id, "a", SECOND));
    }

    /// With `max_running` at 2, one own call and one inherited call fill the limit.
    #[test]
    fn the_calls_of_a_former_dispatcher_count_for_max_running() {
        let (mut admissions, id) = admissions_with(Quota { max_running: Some(2), ..Quota::default() });
        let permit = start(&mut admissions, id, "a", Time::ZERO);
        assert!(is_admitted(&mut admissions, id, "a", Time::ZERO));
        let label = admissions.limits.get(permit.limit).unwrap().label(permit.counter);
        admissions.count_inherited_calls(label.into_iter());
        assert!(!is_admitted(&mut admissions, id, "a", Time::ZERO));
        admissions.end(permit);
        assert!(is_admitted(&mut admissions, id, "a", Time::ZERO));
    }

    /// A pause until second 60 is saved at second 10, and read 20 s later. So 30 s remain for the next owner.
    #[test]
    fn a_pause_outlasts_a_takeover_until_an_operator_ends_it() {
        let (mut admissions, id) = admissions_with(Quota::default());
        let permit = start(&mut admissions, id, "a", Time::ZERO);
        admissions.pause(permit, 60 * SECOND);
        let saved = admissions.save(&admissions.all_waits(10 * SECOND), 10 * SECOND);
        let mut successor = AdmissionController::inherit(saved, 0, 20 * SECOND, Time::ZERO);
        successor.update_handlers([&HandlerSpec::new(vec!["mail".to_owned()], SECOND, 1)].into_iter(), Time::ZERO);
        assert!(!is_admitted(&mut successor, id, "a", 29 * SECOND));
        assert!(is_admitted(&mut successor, id, "a", 30 * SECOND));

        let resume = OperatorPauses { resumes: 1, resumed_type: "mail".to_owned(), ..OperatorPauses::default() };
        assert!(successor.apply_operator_pauses(resume.clone()).is_some());
        assert!(is_admitted(&mut successor, id, "a", Time::ZERO));
        assert!(successor.apply_operator_pauses(resume).is_none(), "a run of the command counts once");
    }
}
