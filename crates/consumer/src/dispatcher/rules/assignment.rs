//! Which event starts next.
//!
//! The handler with the fewest running tasks goes first, so a slow one cannot take all places of the workers. It gets a
//! task only while its [gate](super::gate) is open. [`super::choice`] then finds a worker, and
//! [`super::company`] adds the events that share its transaction.

use std::cell::Cell;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use super::choice::{Choice, Chooser};
use super::gate::{ALL_TENANTS, CounterId, Gate, Trial};
use super::handover::SETTLING;
use super::workers::{Offer, Route};
use super::{Beat, Dispatch, GateId, Label, Run, Task, WorkerAddress};
use crate::owner::rules::{Flow, Queue, Tenant, Time, Work};

/// How long an event waits in memory for a worker with its type, as in a restart.
const RESTART: Beat = 3;
/// If so many tenants of a queue were closed, and none was open, the next search waits for so long for each.
const MANY_TENANTS: u32 = 100;
const REST_FOR_EACH_TENANT: Duration = Duration::from_micros(5);

/// A task to send.
#[derive(Debug)]
pub(crate) struct Assignment<M> {
    pub(crate) address: WorkerAddress,
    pub(crate) task: u64,
    pub(crate) label: Option<Label>,
    pub(crate) handler: usize,
    pub(crate) timeout: Duration,
    pub(crate) events: Vec<Work<M>>,
}

/// What the last call of [`Dispatch::assign`] could not give out.
#[derive(Debug, Default)]
pub(super) struct Leftovers {
    /// When a gate opens that has events waiting.
    pub(super) next_opening: Option<Time>,
    /// The handlers whose events wait because their workers are busy.
    pub(super) busy: Vec<GateId>,
    /// The workers at which a handler waits for a free place. They get no tasks ahead of time, or it would never come.
    reserved: Vec<WorkerAddress>,
    /// The queues that are not searched again before a time.
    resting: BTreeMap<Queue, Time>,
}

impl<M> Dispatch<M> {
    /// Gives the events that can start to workers. The events of a task have at most so many bytes, or there is one.
    pub(crate) fn assign(&mut self, flow: &mut Flow<M>, now: Time, bytes: usize) -> Vec<Assignment<M>> {
        self.now = now;
        flow.resume(now);
        self.note_limits(flow);
        let mut assignments = self.assign_ready(flow, bytes);
        // Only now, so that an event which can start is not moved into the database with those that cannot.
        if self.review(flow) {
            assignments.extend(self.assign_ready(flow, bytes));
        }
        self.note_demand(now);
        assignments
    }

    /// Returns when [`Dispatch::assign`] has to be called again, if nothing else happens.
    pub(crate) fn next_assignment(&self, flow: &Flow<M>) -> Option<Time> {
        earlier(flow.next_resumption(), earlier(self.leftovers.next_opening, self.supply.next_review()))
    }

    /// Returns who processes a type. `None` if nobody does, or if it is paused.
    pub(super) fn route(&mut self, kind: &Arc<str>) -> Option<Arc<Route>> {
        self.workers.route(kind).filter(|_| !self.is_paused(kind))
    }

    fn assign_ready(&mut self, flow: &mut Flow<M>, bytes: usize) -> Vec<Assignment<M>> {
        let mut queues = flow.ready_queues();
        while queues.iter().filter(|queue| self.divert(flow, queue)).count() > 0 {
            queues = flow.ready_queues();
        }
        let mut resting = std::mem::take(&mut self.leftovers.resting);
        resting.retain(|_, until| *until > self.now);
        self.leftovers = Leftovers { next_opening: resting.values().min().copied(), resting, ..Leftovers::default() };
        queues.retain(|queue| !self.leftovers.resting.contains_key(queue));

        let mut open: Vec<_> = queues.iter().filter_map(|queue| Some((queue, self.route(&queue.kind)?))).collect();
        let mut assignments = Vec::new();
        while let Some(index) = self.most_urgent(flow, &open) {
            let (queue, route) = &open[index];
            match self.next_start(flow, queue, route) {
                Some((key, offer)) => {
                    let runs = self.start_runs(flow, &key, (route, offer), (&queues, bytes));
                    assignments.push(self.open_task(flow, runs, route.gate, offer));
                }
                None => drop(open.swap_remove(index)),
            }
        }
        assignments
    }

    /// Takes out the events of a queue that go to no worker. Returns whether there were any.
    fn divert(&mut self, flow: &mut Flow<M>, queue: &Queue) -> bool {
        let is_dropped = !self.intake.is_declared(&queue.kind);
        // Without any worker, the stream is the better place to wait.
        let has_waited = self.beat - self.last_departure >= RESTART || flow.is_full();
        let is_unserved =
            self.workers.route(&queue.kind).is_none() && has_waited && self.workers.running().next().is_some();
        if !is_dropped && !is_unserved {
            return false;
        }
        let keys: Vec<_> = flow.ready_lanes_of(queue, |_| true).cloned().collect();
        for key in &keys {
            if is_dropped { flow.discard_first(key) } else { flow.wait_for_handler(key) }
        }
        !keys.is_empty()
    }

    /// Returns the index of the queue that is served next.
    fn most_urgent(&self, flow: &Flow<M>, open: &[(&Queue, Arc<Route>)]) -> Option<usize> {
        let rank = |(queue, route): &(&Queue, Arc<Route>)| {
            let of_gate = |gate: &Gate| (gate.running, gate.last_task, gate.has_served_retry == queue.is_retry);
            (self.gates.get(&route.gate).map(of_gate), flow.precedence(queue))
        };
        (0..open.len()).min_by_key(|index| rank(&open[*index]))
    }

    /// Returns the lane of a queue that can start now, and its worker. If there is none, it notes why.
    fn next_start<'a>(&mut self, flow: &Flow<M>, queue: &Queue, route: &'a Route) -> Option<(Arc<str>, &'a Offer)> {
        let (gate, now) = (self.gates.get(&route.gate)?, self.now);
        let view = GateView::new(gate, &self.inherited, now);
        let Leftovers { busy, reserved, resting, .. } = &mut self.leftovers;
        let needs_free_place = gate.needs_free_place();
        let chooser = Chooser { workers: &self.workers, beat: self.beat, now, needs_free_place, reserved };
        for key in view.lanes(flow, queue) {
            if route.must_store && flow.first(key).is_some_and(|first| !first.is_stored()) {
                self.supply.is_wanted = true;
                return None;
            }
            match chooser.choose(&route.offers, self.failure_histories.get_mut(key)) {
                Choice::Worker(offer) => return Some((key.clone(), offer)),
                Choice::Later => {}
                Choice::AllBusy => {
                    busy.push(route.gate);
                    reserved
                        .extend(route.offers.iter().filter(|_| needs_free_place).map(|offer| offer.address.clone()));
                    return None;
                }
            }
        }
        let mut next_opening = view.next_opening.get();
        if view.closed.get() >= MANY_TENANTS {
            let until = now + REST_FOR_EACH_TENANT * view.closed.get();
            resting.insert(queue.clone(), until);
            next_opening = next_opening.map(|at| at.max(until));
        }
        self.leftovers.next_opening = earlier(self.leftovers.next_opening, next_opening);
        None
    }

    /// Gives events that have started to a worker.
    fn open_task(&mut self, flow: &mut Flow<M>, runs: Vec<Vec<Work<M>>>, id: GateId, offer: &Offer) -> Assignment<M> {
        self.last_task += 1;
        let run = |events: &Vec<Work<M>>| {
            Some(Run { key: events.first()?.key.clone(), places: events.iter().map(|work| work.place).collect() })
        };
        let Offer { address, handler, timeout, .. } = offer.clone();
        let mut task = Task {
            number: self.last_task,
            address: address.clone(),
            runs: runs.iter().filter_map(run).collect(),
            is_group: offer.has_groups,
            gate: id,
            timeout,
            started: self.now,
            sent: self.beat,
            listed: self.beat,
            ..Task::default()
        };
        let key = task.runs.first().map(|run| run.key.clone()).unwrap_or_default();
        task.is_suspect = self.failure_histories.get(&key).is_some_and(|history| history.is_suspect);

        let mut label = None;
        if let (Some(gate), Some(first)) = (self.gates.get_mut(&id), flow.first(&key)) {
            task.counter = gate.counter_of(&first.tenant);
            gate.start(task.number, task.counter, self.now);
            gate.has_served_retry = first.tries.record.is_retry();
            (label, task.calls_at_start) = (gate.label(task.counter), gate.running);
            self.handover.is_outdated |= gate.quota.rate.is_some_and(|rate| rate.interval() > SETTLING);
            if let Some(trial) = gate.outage.wanted() {
                if trial == Trial::Repeated && first.tries.record.attempts > 0 {
                    flow.set_early(&key, true);
                }
                gate.outage.begin_trial(self.now);
                task.is_trial = true;
            }
        }
        if let Some(worker) = self.workers.all.get_mut(&address) {
            (worker.tasks, worker.served) = (worker.tasks + 1, Some(self.beat));
            worker.suspects += usize::from(task.is_suspect);
        }
        self.tasks.insert(task.number, task);
        let events = runs.into_iter().flatten().collect();
        Assignment { address, task: self.last_task, label, handler, timeout, events }
    }
}

/// A gate at one moment. It remembers what it has refused.
struct GateView<'a> {
    gate: &'a Gate,
    inherited: &'a HashMap<Label, usize>,
    now: Time,
    /// How many counters were closed, and when the first of them opens by itself.
    closed: Cell<u32>,
    next_opening: Cell<Option<Time>>,
}

impl<'a> GateView<'a> {
    fn new(gate: &'a Gate, inherited: &'a HashMap<Label, usize>, now: Time) -> Self {
        Self { gate, inherited, now, closed: Cell::new(0), next_opening: Cell::new(None) }
    }

    /// Returns the lanes of a queue that may pass, in the order of their turns.
    fn lanes<M>(&'a self, flow: &'a Flow<M>, queue: &'a Queue) -> impl Iterator<Item = &'a Arc<str>> {
        let Gate { outage, quota, .. } = self.gate;
        let is_open = self.is_open(ALL_TENANTS);
        let is_open_for = move |tenant: &Tenant| !quota.is_per_tenant || self.is_open(self.gate.counter_of(tenant));
        let trial = outage.candidate.as_ref().filter(|(its_queue, _)| is_open && its_queue == queue);
        let trial = trial.filter(|(_, spot)| is_open_for(&spot.tenant));
        let usual = (is_open && !outage.is_down()).then(|| flow.ready_lanes_of(queue, is_open_for));
        trial.and_then(|(_, spot)| flow.ready_lane_at(queue, spot)).into_iter().chain(usual.into_iter().flatten())
    }

    fn is_open(&self, counter: CounterId) -> bool {
        let opens_at = self.gate.opens_at(counter, self.now);
        self.next_opening.set(earlier(self.next_opening.get(), Some(opens_at).filter(|at| *at > self.now)));
        let is_open = opens_at <= self.now && self.gate.has_place(counter, self.inherited, self.now);
        self.closed.set(self.closed.get() + u32::from(!is_open));
        is_open
    }
}

/// Returns the earlier of two times, of which each may be missing.
fn earlier(one: Option<Time>, other: Option<Time>) -> Option<Time> {
    one.into_iter().chain(other).min()
}
