//! Applies the outcome of a task to its events: each event is done, starts again, or has failed.
//!
//! The database has decided which events are done. The worker's [`TaskResponse`] only explains why the others are not.
//!
//! The events of one aggregate wait in a *lane* of the [`KeyedScheduler`], and a [`LaneRun`] is a task's events of one
//! lane. A task with several events is a *batch* (one call of the handler for all of them) or a *group* (one call for
//! each, in one transaction). An event that starts *singly* gets a task of its own.
//!
//! For each lane in the task, the first row of this table that fits applies:
//!
//! | what is known | what happens |
//! | --- | --- |
//! | the database has recorded the first events as done | they leave the lane, whatever the response; any others start again |
//! | the task was returned or lost | its events start again at once |
//! | a group has failed at one of its events | that event starts again singly, and the others in new groups |
//! | several events have failed, and any of them may be the cause | its events start again singly, to find the one at fault |
//! | anything else | the first event has failed: see [`OutcomeApplier::fail`] |
//!
//! [`FailureKind::Worker`] means that the worker is at fault and not the event, for example because it has no database.
//! That failure, a transaction conflict, and a handler's request for a pause say nothing about any single event.
//! Only the last row can count as an *attempt*. An event that has used up its attempts is a dead letter.

use std::sync::Arc;

use waljet_engine::rules::{FailedTry, FailureKind, KeyedScheduler, Time};

use super::super::failure_history::{FailureHistory, FailureSource};
use super::super::request::TaskResponse;
use super::super::workers::Workers;
use super::{LaneRun, WorkerTask};

/// An ended task, with the result of its commit check and the worker's response.
#[derive(Debug)]
#[must_use = "the events of the task count as running until the outcome is applied"]
pub(crate) struct TaskOutcome {
    task: WorkerTask,
    response: TaskResponse,
}

/// The circumstances that determine whether a failure costs an event an attempt.
#[derive(Clone, Copy)]
pub(crate) struct FailureContext<'a> {
    pub(crate) now: Time,
    /// Whether the handler's circuit breaker is open, which means that it fails for all events.
    pub(crate) is_outage: bool,
    pub(crate) workers: &'a Workers,
}

/// An event that has to wait for its next attempt, or is a dead letter.
#[derive(Debug)]
pub(crate) struct FailedEvent {
    pub(crate) key: Arc<str>,
    pub(crate) kind: Arc<str>,
    pub(crate) is_dead: bool,
    /// Whether the handler has failed, and not a server or the worker.
    pub(crate) has_handler_failed: bool,
    /// Whether the handler failed at the event's first attempt. Many of these in a row open the circuit breaker.
    pub(crate) is_first_failure_of_handler: bool,
}

impl TaskOutcome {
    pub(super) fn new(task: WorkerTask, response: TaskResponse) -> Self {
        Self { task, response }
    }

    pub(in super::super) fn task(&self) -> &WorkerTask {
        &self.task
    }

    pub(crate) fn response(&self) -> &TaskResponse {
        &self.response
    }

    /// Returns whether all events of the task are done.
    pub(crate) fn is_done(&self) -> bool {
        self.task.runs.iter().all(|run| run.done == run.locations.len())
    }

    /// Returns how many events of the task are done.
    pub(crate) fn done_events(&self) -> usize {
        self.task.runs.iter().map(|run| run.done).sum()
    }

    /// Returns whether the worker has tried the task, and has failed.
    pub(crate) fn is_failure(&self) -> bool {
        match self.response {
            // `RetryLater` is not a failure, and a conflict is not the worker's fault.
            TaskResponse::Failed(FailureKind::RetryLater { .. } | FailureKind::Conflict, _) => false,
            TaskResponse::Done | TaskResponse::Failed(..) => !self.is_done(),
            TaskResponse::Returned | TaskResponse::Lost | TaskResponse::Silence => false,
        }
    }

    /// Applies the outcome to each lane of the task, following the module's table. Returns the events that have failed.
    pub(in super::super) fn apply<M>(
        self,
        lanes: &mut KeyedScheduler<M>,
        failure_history: &mut FailureHistory,
        context: FailureContext<'_>,
    ) -> Vec<FailedEvent> {
        let Self { task, response } = &self;
        let mut applier = OutcomeApplier { task, response, lanes, failure_history, context, failed: Vec::new() };
        let is_batch = task.locations().nth(1).is_some();
        let is_unrelated_to_events = matches!(
            response,
            TaskResponse::Failed(
                FailureKind::Worker | FailureKind::Conflict | FailureKind::RetryLater { pause: true, .. },
                _
            )
        );
        // The index of the event at which a group has failed, counted from the first event of the current run.
        let mut failed_index = task.failed_event.filter(|_| is_batch && matches!(response, TaskResponse::Failed(..)));
        let has_failed_index = failed_index.is_some();
        for LaneRun { key, locations, done } in &task.runs {
            if *done > 0 {
                applier.finish(key, *done);
            } else if matches!(response, TaskResponse::Returned | TaskResponse::Lost) {
                applier.lanes.start_again(key);
            } else if has_failed_index {
                applier.regroup(key, failed_index);
            } else if is_batch && !is_unrelated_to_events {
                applier.lanes.split_run(key);
                applier.lanes.start_again(key);
            } else {
                applier.fail(key);
            }
            // Make the index relative to the next run. It becomes `None` once the failed event has been passed.
            failed_index = failed_index.and_then(|index| index.checked_sub(locations.len()));
        }
        applier.failed
    }
}

/// Applies an outcome to the lanes of its task, and collects the failed events.
struct OutcomeApplier<'a, M> {
    task: &'a WorkerTask,
    response: &'a TaskResponse,
    lanes: &'a mut KeyedScheduler<M>,
    failure_history: &'a mut FailureHistory,
    context: FailureContext<'a>,
    failed: Vec<FailedEvent>,
}

impl<M> OutcomeApplier<'_, M> {
    /// Takes the events that are done out of their lane. The dispatcher does that nowhere else.
    fn finish(&mut self, key: &Arc<str>, events: usize) {
        self.failure_history.forget(key);
        self.lanes.record_success(key, events);
        self.postpone_if_wanted(key);
    }

    /// Restarts a lane after its group has failed. `failed_index` is the index of the event at which the group failed,
    /// counted from this lane's first event. It is `None` if that event was in an earlier lane.
    ///
    /// The failure does not count as an attempt, because another event of the group may have caused it. `RetryLater` is
    /// honoured, since the event must not run again before the requested time.
    fn regroup(&mut self, key: &Arc<str>, failed_index: Option<usize>) {
        if let Some(index) = failed_index {
            let postponement = match self.response {
                TaskResponse::Failed(retry_later @ FailureKind::RetryLater { .. }, reason) => {
                    Some(FailedTry::new(*retry_later, reason.clone()))
                }
                _ => None,
            };
            self.lanes.note_rollback(key, index);
            self.lanes.single_out(key, index, postponement);
        }
        if !self.postpone_if_wanted(key) {
            self.lanes.start_again(key);
        }
    }

    /// Applies a `RetryLater` that the first event of a lane returned within a group. Returns whether there was one.
    fn postpone_if_wanted(&mut self, key: &Arc<str>) -> bool {
        let Some(postponement) = self.lanes.take_postponement(key) else { return false };
        let failed = self.plan_next_try(key, postponement);
        self.failed.extend(failed);
        true
    }

    /// Attributes the failure of a lane's first event to the event or the worker, and schedules the retry.
    ///
    /// The keyed scheduler counts [`FailureKind::Event`] and [`FailureKind::TimedOut`] as attempts, and makes a dead
    /// letter at once after [`FailureKind::Rejected`]. It counts [`FailureKind::Server`] only if that keeps happening
    /// while other events succeed, and the other failures never.
    fn fail(&mut self, key: &Arc<str>) {
        let Some(first) = self.lanes.first(key) else { return };
        let attempts = first.tries.record.attempts;
        let worker = &self.task.address;
        let source = FailureSource {
            key,
            worker,
            // This flag lets `attribute_failure` give the event to another worker instead of making it a dead letter.
            // It stays unset if the handler was already told that this attempt is the last.
            is_last_attempt: attempts + 1 >= self.task.retries.attempts && !self.task.is_last_attempt,
            is_only_suspect: self.task.is_only_suspect,
            has_other_worker: self.context.workers.have_another_for(&first.kind, worker),
        };
        let (failure, reason) = self.failure_history.attribute_failure(self.response, source);
        if *self.response == TaskResponse::Silence {
            // Early retries normally cost no attempt, and each new worker triggers one. An event that crashes every new
            // worker would then never use up its attempts, so count this one.
            self.lanes.schedule().set_early(key, false);
        }
        // Keep to what the handler was told about the last attempt. After a crash, the retry rules decide instead.
        let is_last = (*self.response != TaskResponse::Silence).then_some(self.task.is_last_attempt);
        let FailureContext { is_outage, .. } = self.context;
        let stack = self.task.stack.clone();
        let failed_try = FailedTry { failure, reason, stack, took: self.task.took, is_outage, is_last };
        let Some(failed) = self.plan_next_try(key, failed_try) else { return };
        let has_handler_failed = matches!(
            self.response,
            TaskResponse::Done | TaskResponse::Failed(FailureKind::Event | FailureKind::TimedOut, _)
        );
        let is_first_failure_of_handler = has_handler_failed && attempts == 0;
        self.failed.push(FailedEvent { has_handler_failed, is_first_failure_of_handler, ..failed });
    }

    /// Schedules the retry of a lane's first event, or makes it a dead letter.
    fn plan_next_try(&mut self, key: &Arc<str>, failed_try: FailedTry) -> Option<FailedEvent> {
        let kind = self.lanes.first(key)?.kind.clone();
        let is_dead = self.lanes.record_failure_with(self.task.retries, key, failed_try, self.context.now);
        if is_dead {
            // If an operator retries the event, it begins without a history.
            self.failure_history.forget(key);
        }
        Some(FailedEvent {
            key: key.clone(),
            kind,
            is_dead,
            has_handler_failed: false,
            is_first_failure_of_handler: false,
        })
    }
}
