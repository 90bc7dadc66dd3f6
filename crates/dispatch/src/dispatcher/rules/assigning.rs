//! Turns events into tasks: the steps of [`Dispatch`] from a ready lane to an [`Assignment`] for one worker.
//!
//! A *lane* is the FIFO queue of one aggregate's events, and a *queue* holds the ready lanes of one event type. The
//! scheduler picks a lane and a worker, and `open_task` counts the new task against the limits. That repeats until
//! nothing can start.
//!
//! After each round, the *prefetcher* reviews which events belong in memory: it moves events that cannot start into the
//! database, and loads others back. The *owner* is the dispatcher that serves the consumer. It saves a *handover* for
//! the next owner, which starts no task until the previous workers have reported theirs (the *roll call*).

use std::collections::BTreeSet;

use waljet_engine::rules::{FailureKind, KeyedScheduler, QueueId, Retries, Time};

use super::admission::AdmissionPermit;
use super::scheduler::{Scheduler, SchedulerContext, TaskStart};
use super::tasks::TaskOptions;
use super::workers::HandlerOffer;
use super::{Assignment, Dispatch, RetryPolicy, TaskResponse, WorkerAddress};

impl<M> Dispatch<M> {
    /// Assigns the events that can start to workers. A task has at most `bytes` of events, unless it has only one.
    pub(crate) fn assign(&mut self, lanes: &mut KeyedScheduler<M>, now: Time, bytes: usize) -> Vec<Assignment<M>> {
        self.clock.now = now;
        self.update_inherited_jobs(lanes);
        self.declared.confirm_skips(lanes);
        lanes.schedule().resume(now);
        // Check for full memory and for `max_moved_events` here, and not at each tick. Each start frees capacity for a
        // moment, so a sample per tick could miss that a limit is reached.
        if lanes.is_nearly_full() || !self.wants_message(lanes) {
            self.prefetch.note_backpressure();
        }
        if self.prefetch.is_move_limit_reached(lanes) {
            self.counts.note_move_limit(self.clock.tick);
        }

        let mut assignments = self.assign_ready(lanes, bytes);
        // Review only after assigning, so that an event which can start is not moved into the database.
        if self.prefetch.review(&mut lanes.schedule(), &mut self.admissions, &self.workers, &self.declared, now) {
            self.scheduler.note_review();
            assignments.extend(self.assign_ready(lanes, bytes));
        }
        // Rejecting a poison event frees its worker, so another event may start in its place.
        while self.reject_poison(&mut assignments) {
            assignments.extend(self.assign_ready(lanes, bytes));
        }
        self.workers.note_demand();
        assignments
    }

    /// Fails the tasks of poison events, which have crashed too many workers, instead of sending them. Returns whether
    /// it found any.
    fn reject_poison(&mut self, assignments: &mut Vec<Assignment<M>>) -> bool {
        let before = assignments.len();
        assignments.retain(|Assignment { task, events, .. }| {
            let poison_reason =
                events.first().and_then(|work| self.failure_history.poison_reason(&work.key, work.location));
            let Some(reason) = poison_reason else { return true };
            self.end(*task, TaskResponse::Failed(FailureKind::Poison, reason));
            false
        });
        assignments.len() < before
    }

    /// Returns when [`Dispatch::assign`] has to be called again, if nothing else happens.
    pub(crate) fn next_assignment(&self, lanes: &KeyedScheduler<M>) -> Option<Time> {
        let roll_call = self.roll_call.end(self.clock.now);
        let times = [lanes.next_resumption(), self.scheduler.next_opening(), self.prefetch.next_review(), roll_call];
        times.into_iter().flatten().min()
    }

    /// Records that no more tasks will be assigned, so that the commit checks of the last tasks are not deferred.
    pub(crate) fn stop_assigning(&mut self) {
        self.workers.forget_demand();
    }

    /// Returns the workers that have to return the tasks in their queues, before they get further ones.
    pub(crate) fn take_recalls(&mut self) -> BTreeSet<WorkerAddress> {
        self.workers.take_recalls()
    }

    /// Runs one scheduling round: opens tasks until no further event can start.
    pub(super) fn assign_ready(&mut self, lanes: &mut KeyedScheduler<M>, bytes: usize) -> Vec<Assignment<M>> {
        // Wait until the previous owner's workers have reported their tasks, and until backfilled events that were set
        // aside are back in their lanes.
        if self.roll_call.end(self.clock.now).is_some() || self.declared.shelf.is_restoring() {
            return Vec::new();
        }
        self.crashes.conclude(&self.roll_call, &mut self.failure_history);
        // Re-evaluate queues without a handler: how long they stay in memory depends on the time and on memory use.
        for queue in self.scheduler.take_unserved_queues() {
            self.requeue(lanes, queue);
        }
        let mut round = self.scheduler.begin_round(bytes, &self.admissions, self.clock.now);
        let mut assignments = Vec::new();
        loop {
            self.requeue_outdated_queues(lanes);
            let (scheduler, mut context) = self.scheduler_with_context();
            let Some(start) = scheduler.start_next(&mut round, &mut lanes.schedule(), &mut context) else { break };
            assignments.push(self.open_task(lanes, start));
        }
        if round.waits_for_storing() {
            self.prefetch.request_review();
        }
        assignments
    }

    /// Re-sorts the queues that have changed, including those that change as a result.
    fn requeue_outdated_queues(&mut self, lanes: &mut KeyedScheduler<M>) {
        loop {
            let queues = self.scheduler.take_outdated_queues(&mut lanes.schedule());
            if queues.is_empty() {
                return;
            }
            queues.into_iter().for_each(|queue| self.requeue(lanes, queue));
        }
    }

    /// Removes the events of a queue that no worker will get, and updates the scheduler's entry for the rest.
    fn requeue(&mut self, lanes: &mut KeyedScheduler<M>, queue: QueueId) {
        self.declared.discard_if_dropped(lanes, &queue);
        if self.workers.is_unserved(&queue.kind, lanes, self.clock.tick) && self.declared.includes(&queue.kind) {
            lanes.schedule().wait_for_handler(&queue);
        }
        let (scheduler, context) = self.scheduler_with_context();
        scheduler.requeue(queue, &lanes.schedule(), &context);
    }

    fn scheduler_with_context(&mut self) -> (&mut Scheduler, SchedulerContext<'_>) {
        let Self { clock, workers, admissions, failure_history, scheduler, .. } = self;
        (scheduler, SchedulerContext { clock: *clock, workers, admissions, failure_history })
    }

    /// Creates a task from events that the scheduler has started, and counts it against all limits.
    fn open_task(&mut self, lanes: &mut KeyedScheduler<M>, start: TaskStart<M>) -> Assignment<M> {
        let TaskStart { key, handler_id, worker, runs } = start;
        let permit =
            self.admissions.start(&mut lanes.schedule(), &key, handler_id, self.tasks.next_number(), self.clock.now);
        self.scheduler.note_start(handler_id, &self.admissions);
        // The next owner has to know of this start, or a takeover would exceed the rate.
        if self.admissions.has_slow_rate(handler_id) {
            self.handover.note_slow_start(permit.counter());
        } else if self.admissions.has_burst(handler_id) {
            self.handover.note_wait(permit.counter());
        }
        // Half-open probes rotate through the tenants, which needs one queue per tenant.
        if permit.is_probe && lanes.first(&key).is_some_and(|first| first.tenant.is_some()) {
            self.split_queues_by_tenant(lanes);
        }
        let (address, offer) = &worker;
        if offer.has_fixed_attempts() {
            // With a fixed number of attempts, an early retry counts as an attempt like any other.
            lanes.schedule().set_early(&key, false);
        }
        let is_single = matches!(&runs[..], [run] if run.len() == 1);
        let mut task_options = self.task_options(lanes, &key, &worker, permit, is_single);
        task_options.is_watched = self.crashes.note_start(handler_id, task_options.crash_count, self.clock.now);
        self.workers.note_start(address, task_options.crash_count, self.clock);
        self.tasks.open(worker, runs, task_options, self.clock)
    }

    /// Decides in advance how a failure of the task will be treated, so that the handler can be told whether this is
    /// the last attempt. A task with several events is never a last attempt, because they are retried one by one.
    fn task_options(
        &self,
        lanes: &KeyedScheduler<M>,
        key: &str,
        worker: &(WorkerAddress, HandlerOffer),
        permit: AdmissionPermit,
        is_single: bool,
    ) -> TaskOptions {
        let (address, offer) = worker;
        let declared = Retries { backoff: offer.backoff, on_dead: offer.on_dead, ..lanes.limits.retries };
        let with_policy = |RetryPolicy { retry_for, attempts }| Retries { retry_for, attempts, ..declared };
        let retries = offer.retry_policy.map_or(declared, with_policy);
        let is_last_attempt = lanes.first(key).filter(|_| is_single).is_some_and(|first| {
            let record = first.tries.record;
            // If an event fails its only attempt so far on one worker, `FailureHistory` blames that worker and lets
            // another one try. So this attempt is not the last one.
            let gets_another_worker = record.attempts + 1 >= retries.attempts
                && !offer.has_fixed_attempts()
                && !self.failure_history.knows_failed_worker(key)
                && self.workers.have_another_for(&first.kind, address);
            !gets_another_worker && record.is_next_try_last(retries, self.admissions.is_down(permit))
        });
        TaskOptions {
            permit,
            crash_count: self.failure_history.crash_count(key),
            is_watched: false,
            retries,
            is_last_attempt,
        }
    }
}
