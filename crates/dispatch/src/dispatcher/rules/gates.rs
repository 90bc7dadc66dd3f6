//! Whether a handler may start an event now, counted over all workers.
//!
//! Each handler has a [`Gate`], and a [`Limit`] that it may share with others. These close the gate, and a task starts
//! only if none does:
//!
//! | what | until |
//! | --- | --- |
//! | `rate` | an interval has passed since the last start, unless a `burst` is left |
//! | `max_running` | a call ends |
//! | `RetryLater` with a pause | the time that the handler has asked for |
//! | an [`outage`]; with independent jobs, only for retries | the next trial |
//! | conflicts between its transactions ([`contention`]) | a call ends |
//! | a takeover, if the handler has limits | all workers have said what they still run |
//!
//! The first three belong to the limit. With `per`, the first four count for each tenant.
//! Besides, an operator can pause a type: see [`Gates::is_paused`].
//!
//! A new kind of limit belongs into [`limit`]: into `Limit::opens_at` if time ends it, and into `Limit::has_room` if
//! the end of a call does.

mod contention;
mod gate;
mod limit;
mod limits;
mod named_quotas;
mod outage;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};
use waljet_engine::database::{HandlerReport, Hindrance, OperatorPauses};
use waljet_engine::rules::{EarlyRetry, Flow, OnDead, Queue, QueuePosition, Schedule, Tenant, Time};
use waljet_event::{matches_pattern, patterns_overlap};

pub(super) use self::gate::{Attempt, Gate, Rank};
use self::limit::{ALL_TENANTS, Limit, Wait};
pub(super) use self::limit::{CounterId, LimitId, SETTLING};
use self::limits::Limits;
pub(super) use self::named_quotas::NamedQuotas;
pub(super) use self::outage::Trial;
use super::handler::{GateId, Handler, Label};
use super::request::WorkerOptions;

/// The limits and the outage of a handler without a worker are kept for so long.
const KEPT_WITHOUT_WORKER: Duration = Duration::from_secs(600);

/// The gates of all handlers, and the pauses of operators.
#[derive(Debug, Default)]
pub(super) struct Gates {
    all: BTreeMap<GateId, Gate>,
    /// Those that are down, for all tenants or for some.
    down: BTreeSet<GateId>,
    limits: Limits,
    pub(super) named_quotas: NamedQuotas,
    /// How many calls with each label run that are no open tasks of this owner.
    inherited_calls: HashMap<Label, usize>,
    /// The patterns of the types that operators have paused.
    paused_types: Vec<String>,
    /// How many runs of `waljet consumers resume` were acted on.
    resumes: i32,
}

/// How a task has passed its gate. The task keeps this, and shows it again when it ends. That of a long job is
/// stored as JSON, which other versions of the program read.
#[derive(Clone, Copy, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(super) struct Pass {
    pub(super) gate: GateId,
    /// Set if a successor of this dispatcher has to count the task.
    pub(super) label: Option<Label>,
    /// Whether the task is to show if a handler that is down works again.
    pub(super) is_trial: bool,
    pub(super) limit: LimitId,
    counter: CounterId,
    /// The counter of the outage in which it is a trial.
    scope: CounterId,
    /// How many calls of its handler ran when it started, with itself.
    calls_at_start: usize,
}

impl Pass {
    /// Returns the counter on which the task has started.
    pub(super) fn counter(self) -> (LimitId, CounterId) {
        (self.limit, self.counter)
    }
}

/// A limit or a gate in a [`Handover`](super::Handover), or both if they have the same id. It is stored as JSON, which
/// other versions of the program read.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SavedGate {
    id: u64,
    is_limited: bool,
    waits: Vec<Wait>,
    /// What the handlers of the limit are known by. Without them, that is its id.
    marks: Option<BTreeSet<u64>>,
    is_down: bool,
    down_tenants: Vec<CounterId>,
}

impl SavedGate {
    /// Returns for how many counters it has an entry.
    pub(crate) fn waits(&self) -> usize {
        self.waits.len() + self.down_tenants.len()
    }
}

/// Whether an event may start.
impl Gates {
    /// Returns whether an operator has paused a type.
    pub(super) fn is_paused(&self, kind: &str) -> bool {
        self.paused_types.iter().any(|pattern| matches_pattern(pattern, kind))
    }

    /// Begins to ask a gate which events it lets pass now.
    pub(super) fn inquire(&mut self, id: GateId, attempt: Attempt, now: Time) -> Option<Inquiry<'_>> {
        let gate = self.all.get_mut(&id)?;
        let limit = self.limits.get(gate.limit())?;
        let inherited_calls = &self.inherited_calls;
        Some(Inquiry { gate, limit, attempt, inherited_calls, now, refusals: 0, next_opening: None })
    }

    pub(super) fn get(&self, id: GateId) -> Option<&Gate> {
        self.all.get(&id)
    }

    /// An event of a tenant waits, or with `None` any event. Returns the earliest time at which it could start.
    pub(super) fn earliest_start(&mut self, id: GateId, attempt: Attempt, tenant: Option<&Tenant>, now: Time) -> Time {
        let Some(Inquiry { gate, limit, .. }) = self.inquire(id, attempt, now) else { return Time::MAX };
        gate.ask_for_start(limit, tenant.map_or(ALL_TENANTS, |tenant| gate.counter_of(tenant)), attempt, now)
    }

    /// Returns the handlers that are down, for all tenants or for some, and have a worker for their trials.
    pub(super) fn need_trials(&self) -> impl Iterator<Item = GateId> {
        self.down.iter().copied().filter(|id| self.get(*id).is_some_and(Gate::has_workers))
    }

    /// Chooses the lane for the next trial in the outage that holds back a tenant.
    pub(super) fn set_trial_lane(&mut self, id: GateId, tenant: &Tenant, lane: Option<(Queue, QueuePosition)>) {
        self.update(id, |gate| gate.set_trial_lane(tenant, lane));
    }

    /// Returns whether the handler of a task is down for its tenant.
    pub(super) fn is_down(&self, pass: Pass) -> bool {
        self.get(pass.gate).is_some_and(|gate| gate.outage(pass.counter).is_some())
    }

    fn hindrance(&self, gate: &Gate, now: Time) -> Option<Hindrance> {
        gate.hindrance(self.limits.get(gate.limit()), now)
    }

    /// Returns whether a pause, a limit or an outage may be the reason why events do not start.
    pub(super) fn hold_events_back(&self, now: Time) -> bool {
        let is_hindered = |gate: &Gate| self.hindrance(gate, now).is_some_and(|why| why != Hindrance::Conflicts);
        !self.paused_types.is_empty() || self.all.values().any(is_hindered)
    }

    /// Returns the limit of a handler, if its events wait for `rate` or `max_running`.
    pub(super) fn exhausted_limit(&self, id: GateId, now: Time) -> Option<LimitId> {
        self.get(id).filter(|gate| gate.is_limited(now)).map(Gate::limit)
    }

    pub(super) fn have_limit_per_tenant(&self) -> bool {
        self.all.values().any(|gate| gate.quota().is_per_tenant)
    }
}

/// What tasks do.
impl Gates {
    /// Counts the task with this number, which begins with the first event of a lane.
    pub(super) fn start<M>(
        &mut self,
        schedule: &mut Schedule<'_, M>,
        key: &str,
        id: GateId,
        task: u64,
        now: Time,
    ) -> Pass {
        let (Some(gate), Some(first)) = (self.all.get_mut(&id), schedule.first(key)) else {
            return Pass { gate: id, ..Pass::default() };
        };
        let record = first.tries.record;
        let counter = gate.counter_of(&first.tenant);
        let (limit, scope) = (gate.limit(), gate.scope(counter));
        let calls_at_start = gate.start(task, record.is_retry());
        let may_be_trial = record.is_retry() || gate.outage_holds_back(Attempt::First);
        let trial = if may_be_trial { gate.begin_trial(&first.tenant, now) } else { None };
        self.limits.update(limit, |limit| limit.start(counter, now));
        if trial == Some(Trial::Repeated) && record.attempts > 0 {
            // The event comes before its time, so a failure must not cost it an attempt.
            schedule.set_early(key, true);
        }
        let label = self.limits.get(limit).and_then(|limit| limit.label(counter));
        Pass { gate: id, label, is_trial: trial.is_some(), limit, counter, scope, calls_at_start }
    }

    /// A task has ended, so it does not count for `max_running` any more.
    pub(super) fn end(&mut self, pass: Pass) {
        self.update(pass.gate, Gate::end);
        self.limits.update(pass.limit, |limit| limit.end(pass.counter));
    }

    /// The handler of a task wants no event until this time. Returns the counter that has the pause.
    pub(super) fn pause(&mut self, pass: Pass, until: Time) -> Option<(LimitId, CounterId)> {
        let gate = self.all.get_mut(&pass.gate)?;
        gate.note_pause();
        self.limits.update(gate.limit(), |limit| limit.pause(pass.counter, until));
        Some((gate.limit(), pass.counter))
    }

    /// Returns the handlers that share their limit with this one, and this one itself.
    pub(super) fn sharing_with(&self, id: GateId) -> impl Iterator<Item = GateId> {
        let limit = self.get(id).map(Gate::limit);
        self.all.values().filter(move |gate| Some(gate.limit()) == limit).map(Gate::id)
    }

    /// A trial has its verdict, so the next one may start.
    pub(super) fn end_trial(&mut self, pass: Pass) {
        self.update(pass.gate, |gate| gate.end_trial(pass.scope));
    }

    /// A task is done, and has taken so long for each of its events.
    pub(super) fn committed(&mut self, pass: Pass, time_for_event: Duration) {
        self.update(pass.gate, |gate| gate.committed(time_for_event));
    }

    /// A call has ended without an error. If that ends an outage, it returns which failed events should be tried at
    /// once.
    pub(super) fn has_worked(&mut self, pass: Pass) -> Option<EarlyRetry> {
        let gate = self.all.get_mut(&pass.gate)?;
        if !gate.has_worked(pass.counter) {
            return None;
        }
        if gate.outages().next().is_none() {
            self.down.remove(&pass.gate);
        }
        Some(EarlyRetry { types: gate.types().to_vec(), except: self.types_with_backoff(), is_after_outage: true })
    }

    /// The database has refused the task with this number because of another one. The newest task is `last_task`.
    pub(super) fn conflict(&mut self, pass: Pass, task: u64, last_task: u64) {
        self.update(pass.gate, |gate| gate.conflict(task, pass.calls_at_start, last_task));
    }

    /// A handler has failed at the first attempt of an event. Returns whether an outage begins with that.
    pub(super) fn first_attempt_failed(&mut self, pass: Pass, key: &Arc<str>, now: Time) -> bool {
        let begins = self.all.get_mut(&pass.gate).is_some_and(|gate| gate.first_attempt_failed(pass.counter, key, now));
        self.down.extend(begins.then_some(pass.gate));
        begins
    }

    /// Counts the limited calls that workers run, but that are no open tasks of this dispatcher.
    pub(super) fn count_inherited_calls(&mut self, labels: impl Iterator<Item = Label>) {
        self.inherited_calls.clear();
        for label in labels {
            *self.inherited_calls.entry(label).or_default() += 1;
        }
    }

    /// Forgets what holds nothing back any more. Call it at each beat.
    pub(super) fn tidy<M>(&mut self, flow: &Flow<M>, now: Time) {
        if flow.running() == 0 && flow.ready_lanes() == 0 && flow.next_resumption().is_none() {
            self.all.values_mut().for_each(Gate::end_contention);
        }
        self.all.retain(|_, gate| gate.tidy(now));
        self.down = self.find_down();
        self.limits.tidy(now);
    }

    /// Only an operator brings their retries forward. A pattern of another handler can match them, too.
    fn types_with_backoff(&self) -> Vec<String> {
        self.all.values().filter(|gate| gate.has_backoff).flat_map(Gate::types).cloned().collect()
    }

    fn find_down(&self) -> BTreeSet<GateId> {
        self.all.values().filter(|gate| gate.outages().next().is_some()).map(Gate::id).collect()
    }

    fn update(&mut self, id: GateId, change: impl FnOnce(&mut Gate)) {
        if let Some(gate) = self.all.get_mut(&id) {
            change(gate);
        }
    }
}

/// What workers and operators say.
impl Gates {
    /// Takes the handlers of all running workers. Where they disagree about a limit, the strictest one counts.
    pub(super) fn follow_handlers<'a>(&mut self, handlers: impl Iterator<Item = &'a Handler>, now: Time) {
        let handlers: Vec<_> = handlers.collect();
        let mut by_gate = BTreeMap::<GateId, Vec<&Handler>>::new();
        for handler in &handlers {
            by_gate.entry(handler.gate).or_default().push(handler);
        }
        self.all.values_mut().for_each(Gate::lose_workers);
        self.named_quotas.follow(&handlers);
        for (id, limit) in self.limits.assign(&handlers, &self.named_quotas, now) {
            let entries = by_gate.remove(&id).unwrap_or_default();
            let types: BTreeSet<_> = entries.iter().flat_map(|handler| &handler.types).collect();
            let gate = self.all.entry(id).or_insert_with(|| Gate::new(id));
            gate.serve(types.into_iter().cloned().collect(), limit);
            gate.has_backoff = entries.iter().any(|handler| handler.backoff.is_some());
        }
        self.down = self.find_down();
    }

    /// Finds the handlers of independent jobs: all their workers have set `backoff`, `on_dead="pass"` and several
    /// attempts. The failure of a first attempt then causes neither a dead letter nor a series of quick calls.
    pub(super) fn follow_retries<'a>(&mut self, workers: impl Iterator<Item = &'a WorkerOptions>, declared: u32) {
        self.all.values_mut().for_each(|gate| gate.has_independent_jobs = gate.has_workers());
        for options in workers {
            for handler in options.handlers.iter() {
                let attempts = handler.retry_policy.or(options.retry_policy).map_or(declared, |own| own.attempts);
                let agrees = handler.backoff.is_some() && handler.on_dead == OnDead::Pass && attempts > 1;
                self.update(handler.gate, |gate| gate.has_independent_jobs &= agrees);
            }
        }
    }

    /// A new worker has brought these handlers, which may be corrected.
    pub(super) fn note_deployment(&mut self, handlers: &[Handler]) {
        handlers.iter().for_each(|handler| self.update(handler.gate, Gate::note_deployment));
    }

    /// Returns which failed events should be tried at once, because their handlers have got a new worker.
    pub(super) fn take_deployments(&mut self, now: Time) -> Option<EarlyRetry> {
        let mut types = Vec::new();
        for gate in self.all.values_mut() {
            if gate.take_deployment(now) {
                types.extend_from_slice(gate.types());
            }
        }
        (!types.is_empty()).then(|| EarlyRetry { types, except: self.types_with_backoff(), is_after_outage: false })
    }

    /// Takes the pauses of operators. After a run of `waljet consumers resume`, it returns which failed events should be
    /// tried at once.
    pub(super) fn follow_operator(&mut self, pauses: OperatorPauses) -> Option<EarlyRetry> {
        let OperatorPauses { paused_types, resumes, resumed_type } = pauses;
        self.paused_types = paused_types;
        if resumes == self.resumes {
            return None;
        }
        // Only the pattern of the last run is known.
        let resumed = if resumes == self.resumes.wrapping_add(1) { resumed_type } else { "*".to_owned() };
        let overlaps = |pattern: &String| patterns_overlap(pattern, &resumed);
        let is_meant = |gate: &&mut Gate| gate.types().is_empty() || gate.types().iter().any(overlaps);
        self.all.values_mut().filter(is_meant).for_each(Gate::resume);
        self.down = self.find_down();
        self.limits.resume(&resumed);
        self.resumes = resumes;
        Some(EarlyRetry { types: vec![resumed], except: Vec::new(), is_after_outage: false })
    }
}

/// What operators and the next dispatcher are told.
impl Gates {
    /// Continues with what the last dispatcher has saved so long ago.
    pub(super) fn inherit(saved: Vec<SavedGate>, resumes: i32, age: Duration, now: Time) -> Self {
        let mut gates = Self { resumes, ..Self::default() };
        for saved in saved {
            gates.limits.inherit(&saved, age, now);
            let down = saved.down_tenants.into_iter().chain(saved.is_down.then_some(ALL_TENANTS));
            gates.all.insert(saved.id, Gate::inherit(saved.id, down, now));
        }
        gates.down = gates.find_down();
        gates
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

    /// Returns the waits of those of these counters that have one.
    pub(super) fn waits_of(&self, counters: BTreeSet<(LimitId, CounterId)>, now: Time) -> Vec<(LimitId, Wait)> {
        counters.into_iter().filter_map(|(id, counter)| Some((id, self.limits.get(id)?.wait(counter, now)?))).collect()
    }

    /// Returns the limits and outages that a successor has to know, with these waits.
    pub(super) fn save(&self, waits: &[(LimitId, Wait)], now: Time) -> Vec<SavedGate> {
        let mut all: BTreeMap<_, _> = self.limits.save(now).map(|saved| (saved.id, saved)).collect();
        for (id, wait) in waits {
            all.entry(*id).and_modify(|saved| saved.waits.push(*wait));
        }
        for gate in self.all.values().filter(|gate| gate.outages().next().is_some()) {
            let saved = all.entry(gate.id()).or_insert_with(|| SavedGate { id: gate.id(), ..SavedGate::default() });
            saved.is_down = gate.is_down();
            saved.down_tenants = gate.down_tenants().collect();
        }
        all.into_values().collect()
    }

    /// Returns whether a handler's rate is so low that a successor has to know of each start.
    pub(super) fn has_slow_rate(&self, id: GateId) -> bool {
        self.get(id).and_then(|gate| gate.quota().rate).is_some_and(|rate| rate.interval() > SETTLING)
    }

    /// Returns whether a successor has to know how much of a handler's burst is used.
    pub(super) fn has_burst(&self, id: GateId) -> bool {
        self.get(id).is_some_and(|gate| !gate.quota().lead().is_zero())
    }

    pub(super) fn paused_types(&self) -> &[String] {
        &self.paused_types
    }

    pub(super) fn resumes(&self) -> i32 {
        self.resumes
    }

    /// Describes the handlers that have workers, with those of their patterns that `is_declared` accepts.
    pub(super) fn report(&self, is_declared: impl Fn(&str) -> bool, now: Time) -> Vec<HandlerReport> {
        let served = self.all.values().filter(|gate| gate.has_workers());
        let report = |gate: &Gate| {
            let hindrance = self.hindrance(gate, now);
            let paused = self.limits.get(gate.limit()).filter(|_| hindrance == Some(Hindrance::Paused));
            let pause_end = paused.and_then(|limit| limit.pause_end(now));
            HandlerReport { pause_end, ..gate.report(hindrance, &is_declared) }
        };
        let mut handlers: Vec<_> = served.map(report).collect();
        handlers.sort_unstable_by(|one, other| one.types.cmp(&other.types));
        handlers
    }
}

#[cfg(any(test, feature = "fuzzing"))]
impl Gates {
    /// Panics unless the counters fit the tasks that are `open`, and each running trial is a task `without_verdict`.
    pub(super) fn check_tasks(&self, open: &[Pass], without_verdict: &[Pass]) {
        assert_eq!(self.down, self.find_down(), "the handlers that are down");
        assert!(open.iter().all(|pass| self.all.contains_key(&pass.gate)), "the gate of a task is forgotten");
        for (id, gate) in &self.all {
            let trials = without_verdict.iter().filter(|pass| pass.gate == *id && pass.is_trial);
            let scopes: Vec<_> = trials.map(|pass| pass.scope).collect();
            gate.check_invariants(open.iter().filter(|pass| pass.gate == *id).count(), &scopes);
        }
        assert!(open.iter().all(|pass| self.limits.get(pass.limit).is_some()), "the limit of a task is forgotten");
        for (id, limit) in self.limits.all() {
            let counters: Vec<_> = open.iter().filter(|pass| pass.limit == id).map(|pass| pass.counter).collect();
            limit.check_invariants(&counters);
        }
    }

    /// Panics unless the gates know the handlers and the inherited calls of the workers.
    pub(super) fn check_workers<'a>(
        &self,
        handlers: impl Iterator<Item = &'a Handler>,
        inherited_calls: impl Iterator<Item = Label>,
    ) {
        let expected: BTreeSet<_> = handlers.map(|handler| handler.gate).collect();
        let served = self.all.values().filter(|gate| gate.has_workers()).map(Gate::id);
        assert!(served.eq(expected), "the gates with workers are not the handlers of the running workers");
        let mut recounted = Self::default();
        recounted.count_inherited_calls(inherited_calls);
        assert_eq!(self.inherited_calls, recounted.inherited_calls, "the inherited calls");
    }
}

/// Questions to one gate at one moment. It remembers what the gate has refused.
pub(super) struct Inquiry<'a> {
    gate: &'a mut Gate,
    limit: &'a Limit,
    attempt: Attempt,
    inherited_calls: &'a HashMap<Label, usize>,
    now: Time,
    refusals: u32,
    next_opening: Option<Time>,
}

impl Inquiry<'_> {
    pub(super) fn gate(&self) -> &Gate {
        self.gate
    }

    /// Returns whether the limits for all tenants together let a call start.
    pub(super) fn is_open(&mut self) -> bool {
        self.ask(ALL_TENANTS)
    }

    /// Returns whether the limits of one tenant do so, too.
    pub(super) fn is_open_for(&mut self, tenant: &Tenant) -> bool {
        !self.gate.quota().is_per_tenant || self.ask(self.gate.counter_of(tenant))
    }

    /// The same for a call that is no trial, so no outage of the tenant may hold it back.
    pub(super) fn works_for(&mut self, tenant: &Tenant) -> bool {
        let is_down = self.gate.is_down_for(tenant) && self.gate.outage_holds_back(self.attempt);
        self.refusals += u32::from(is_down);
        !is_down && self.is_open_for(tenant)
    }

    /// Returns how often the answer was no.
    pub(super) fn refusals(&self) -> u32 {
        self.refusals
    }

    /// Returns the earliest time at which one of those answers changes by itself.
    pub(super) fn next_opening(&self) -> Option<Time> {
        self.next_opening
    }

    fn ask(&mut self, counter: CounterId) -> bool {
        let opens_at = self.gate.ask_for_start(self.limit, counter, self.attempt, self.now);
        if opens_at > self.now {
            self.next_opening = Some(self.next_opening.map_or(opens_at, |earliest| earliest.min(opens_at)));
        }
        let is_open = opens_at <= self.now
            && self.gate.ask_for_room(self.limit, counter, self.attempt, self.inherited_calls, self.now);
        self.refusals += u32::from(!is_open);
        is_open
    }
}

#[cfg(test)]
mod tests {
    use super::super::handler::Quota;
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    /// Returns the gates for one handler with these limits, and its id.
    fn gates_with(quota: Quota) -> (Gates, GateId) {
        let handler = Handler { quota, ..Handler::new(vec!["mail".to_owned()], SECOND, 1) };
        let mut gates = Gates::default();
        gates.follow_handlers([&handler].into_iter(), Time::ZERO);
        (gates, handler.gate)
    }

    fn start(gates: &mut Gates, id: GateId, tenant: &str, now: Time) -> Pass {
        let gate = gates.all.get_mut(&id).unwrap();
        let (limit, counter) = (gate.limit(), gate.counter_of(&Some(tenant.into())));
        gate.start(1, false);
        gates.limits.update(limit, |limit| limit.start(counter, now));
        Pass { gate: id, limit, counter, ..Pass::default() }
    }

    fn is_open(gates: &mut Gates, id: GateId, tenant: &str, now: Time) -> bool {
        let mut inquiry = gates.inquire(id, Attempt::First, now).unwrap();
        inquiry.is_open() && inquiry.is_open_for(&Some(tenant.into()))
    }

    #[test]
    fn a_rate_for_each_tenant_holds_back_only_that_tenant() {
        let (mut gates, id) = gates_with(Quota { rate: "1/s".parse().ok(), is_per_tenant: true, ..Quota::default() });
        start(&mut gates, id, "a", Time::ZERO);
        assert!(is_open(&mut gates, id, "b", SECOND / 2));
        assert!(!gates.hold_events_back(SECOND / 2), "no event has had to wait");
        assert!(!is_open(&mut gates, id, "a", SECOND / 2));
        assert!(gates.hold_events_back(SECOND / 2));
        assert!(is_open(&mut gates, id, "a", SECOND));
    }

    #[test]
    fn the_calls_of_a_former_dispatcher_count_for_max_running() {
        let (mut gates, id) = gates_with(Quota { max_running: Some(2), ..Quota::default() });
        let pass = start(&mut gates, id, "a", Time::ZERO);
        assert!(is_open(&mut gates, id, "a", Time::ZERO));
        let label = gates.limits.get(pass.limit).unwrap().label(pass.counter);
        gates.count_inherited_calls(label.into_iter());
        assert!(!is_open(&mut gates, id, "a", Time::ZERO));
        gates.end(pass);
        assert!(is_open(&mut gates, id, "a", Time::ZERO));
    }

    #[test]
    fn a_pause_outlasts_a_takeover_until_an_operator_ends_it() {
        let (mut gates, id) = gates_with(Quota::default());
        let pass = start(&mut gates, id, "a", Time::ZERO);
        gates.pause(pass, 60 * SECOND);
        let saved = gates.save(&gates.all_waits(10 * SECOND), 10 * SECOND);
        let mut successor = Gates::inherit(saved, 0, 20 * SECOND, Time::ZERO);
        successor.follow_handlers([&Handler::new(vec!["mail".to_owned()], SECOND, 1)].into_iter(), Time::ZERO);
        assert!(!is_open(&mut successor, id, "a", 29 * SECOND));
        assert!(is_open(&mut successor, id, "a", 30 * SECOND));

        let resume = OperatorPauses { resumes: 1, resumed_type: "mail".to_owned(), ..OperatorPauses::default() };
        assert!(successor.follow_operator(resume.clone()).is_some());
        assert!(is_open(&mut successor, id, "a", Time::ZERO));
        assert!(successor.follow_operator(resume).is_none(), "a run of the command counts once");
    }
}
