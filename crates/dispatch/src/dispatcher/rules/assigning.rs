//! Events become tasks: the steps of [`Dispatch`] from a ready lane to an [`Assignment`].

use std::collections::BTreeSet;

use waljet_engine::rules::{Failure, Flow, Queue, Retries, Time};

use super::gates::Pass;
use super::scheduler::{Advisers, Scheduler, Start};
use super::tasks::Terms;
use super::workers::Offer;
use super::{Answer, Assignment, Dispatch, RetryPolicy, WorkerAddress};

impl<M> Dispatch<M> {
    /// Gives the events that can start to workers. The events of a task have at most so many bytes, or there is one.
    pub(crate) fn assign(&mut self, flow: &mut Flow<M>, now: Time, bytes: usize) -> Vec<Assignment<M>> {
        self.clock.now = now;
        self.follow_jobs(flow);
        self.declared.confirm_skips(flow);
        flow.schedule().resume(now);
        // Each start makes room for a moment, so a beat could not see these two limits by itself.
        if flow.is_nearly_full() || !self.wants_message(flow) {
            self.prefetch.note_blocked_reading();
        }
        if self.prefetch.is_move_limit_reached(flow) {
            self.counts.note_move_limit(self.clock.beat);
        }

        let mut assignments = self.assign_ready(flow, bytes);
        // Only now, so that an event which can start is not moved into the database with those that cannot.
        if self.prefetch.review(&mut flow.schedule(), &mut self.gates, &self.workers, &self.declared, now) {
            self.scheduler.note_review();
            assignments.extend(self.assign_ready(flow, bytes));
        }
        while self.reject_poison(&mut assignments) {
            assignments.extend(self.assign_ready(flow, bytes));
        }
        self.workers.note_demand();
        assignments
    }

    /// Ends the tasks whose events have caused too many crashes, instead of sending them. Returns whether there was one.
    fn reject_poison(&mut self, assignments: &mut Vec<Assignment<M>>) -> bool {
        let before = assignments.len();
        assignments.retain(|Assignment { task, events, .. }| {
            let conviction = events.first().and_then(|work| self.blame.conviction(&work.key, work.location));
            let Some(reason) = conviction else { return true };
            self.end(*task, Answer::Failed(Failure::Rejected, reason));
            false
        });
        assignments.len() < before
    }

    /// Returns when [`Dispatch::assign`] has to be called again, if nothing else happens.
    pub(crate) fn next_assignment(&self, flow: &Flow<M>) -> Option<Time> {
        let roll_call = self.roll_call.end(self.clock.now);
        let times = [flow.next_resumption(), self.scheduler.next_opening(), self.prefetch.next_review(), roll_call];
        times.into_iter().flatten().min()
    }

    /// No more tasks are given out, so the answers to the last ones must not wait.
    pub(crate) fn stop_assigning(&mut self) {
        self.workers.forget_demand();
    }

    /// Returns the workers that have to return the tasks in their queues, before they get further ones.
    pub(crate) fn take_recalls(&mut self) -> BTreeSet<WorkerAddress> {
        self.workers.take_recalls()
    }

    pub(super) fn assign_ready(&mut self, flow: &mut Flow<M>, bytes: usize) -> Vec<Assignment<M>> {
        if self.roll_call.end(self.clock.now).is_some() || self.declared.shelf.is_restoring() {
            return Vec::new();
        }
        self.crashes.conclude(&self.roll_call, &mut self.blame);
        // For how long these wait in memory depends on the time, and on how full the memory is.
        for queue in self.scheduler.take_unserved_queues() {
            self.place(flow, queue);
        }
        let mut round = self.scheduler.begin_round(bytes, &self.gates, self.clock.now);
        let mut assignments = Vec::new();
        loop {
            self.place_outdated_queues(flow);
            let (scheduler, mut advisers) = self.scheduler_with_advisers();
            let Some(start) = scheduler.start_next(&mut round, &mut flow.schedule(), &mut advisers) else { break };
            assignments.push(self.open_task(flow, start));
        }
        if round.waits_for_storing() {
            self.prefetch.request_review();
        }
        assignments
    }

    fn place_outdated_queues(&mut self, flow: &mut Flow<M>) {
        loop {
            let queues = self.scheduler.take_outdated_queues(&mut flow.schedule());
            if queues.is_empty() {
                return;
            }
            queues.into_iter().for_each(|queue| self.place(flow, queue));
        }
    }

    /// Takes out the events of a queue that go to no worker, and tells the scheduler about the others.
    fn place(&mut self, flow: &mut Flow<M>, queue: Queue) {
        self.declared.discard_if_dropped(flow, &queue);
        if self.workers.leave_unserved(&queue.kind, flow, self.clock.beat) && self.declared.includes(&queue.kind) {
            flow.schedule().wait_for_handler(&queue);
        }
        let (scheduler, advisers) = self.scheduler_with_advisers();
        scheduler.place(queue, &flow.schedule(), &advisers);
    }

    fn scheduler_with_advisers(&mut self) -> (&mut Scheduler, Advisers<'_>) {
        let Self { clock, workers, gates, blame, scheduler, .. } = self;
        (scheduler, Advisers { clock: *clock, workers, gates, blame })
    }

    /// Gives events that have started to a worker.
    fn open_task(&mut self, flow: &mut Flow<M>, start: Start<M>) -> Assignment<M> {
        let Start { key, gate, worker, runs } = start;
        let pass = self.gates.start(&mut flow.schedule(), &key, gate, self.tasks.next_number(), self.clock.now);
        self.scheduler.note_start(gate, &self.gates);
        if self.gates.has_slow_rate(gate) {
            self.handover.note_slow_start(pass.counter());
        } else if self.gates.has_burst(gate) {
            self.handover.note_wait(pass.counter());
        }
        // The trials take the tenants in turn, which needs a queue for each.
        if pass.is_trial && flow.first(&key).is_some_and(|first| first.tenant.is_some()) {
            self.tell_tenants_apart(flow);
        }
        if worker.1.has_fixed_attempts() {
            // A try that was brought forward is a call like any other.
            flow.schedule().set_early(&key, false);
        }
        let is_single = matches!(&runs[..], [run] if run.len() == 1);
        let mut terms = self.terms(flow, &key, &worker, pass, is_single);
        terms.is_watched = self.crashes.note_start(gate, terms.suspicion, self.clock.now);
        self.workers.note_start(&worker.0, terms.suspicion, self.clock);
        self.tasks.open(worker, runs, terms, self.clock)
    }

    /// Decides how a failure of a task will be judged, so that its handler can be told. A task of several events is
    /// never a last attempt, because its events start again singly.
    fn terms(&self, flow: &Flow<M>, key: &str, worker: &(WorkerAddress, Offer), pass: Pass, is_single: bool) -> Terms {
        let (address, offer) = worker;
        let declared = Retries { backoff: offer.backoff, on_dead: offer.on_dead, ..flow.limits.retries };
        let own = |RetryPolicy { retry_for, attempts }| Retries { retry_for, attempts, ..declared };
        let retries = offer.retry_policy.map_or(declared, own);
        let is_last_attempt = flow.first(key).filter(|_| is_single).is_some_and(|first| {
            let record = first.tries.record;
            // This is the case in which `Blame` gives the event to another worker first.
            let is_spared = record.attempts + 1 >= retries.attempts
                && !offer.has_fixed_attempts()
                && !self.blame.knows_failed_worker(key)
                && self.workers.have_another_for(&first.kind, address);
            !is_spared && record.is_next_try_last(retries, self.gates.is_down(pass))
        });
        Terms { pass, suspicion: self.blame.suspicion(key), is_watched: false, retries, is_last_attempt }
    }
}
