//! The dispatcher's state machine: decides which worker gets an event, and what the worker's response means. These
//! rules do no I/O and read no clock, so the simulations can run them deterministically.
//!
//! ```text
//! stream ─► DeclarationState ─► KeyedScheduler ─► Scheduler ─► Tasks ─► worker ─► database check ─► TaskOutcome
//! ```
//!
//! [`Dispatch`] calls its components in order, and passes the decisions of each one to the others. The parameter
//! `lanes` is the engine's keyed scheduler, which holds the events in memory in one *lane* (a FIFO queue) per
//! aggregate. Every component owns its state:
//!
//! | component | decides |
//! | --- | --- |
//! | [`Tasks`] | whether an event is done. **This component ensures that each event takes effect only once** |
//! | [`DeclarationState`] | which events the consumer subscribes to, and which retry and fairness options apply |
//! | [`AdmissionController`] | whether a handler may start an event now: rate limits, concurrency limits, pauses and circuit breakers |
//! | [`Workers`] | which workers are alive, what they handle, and whether they have free capacity |
//! | [`Scheduler`] | which of the events that may start goes first, to which worker, and with which others |
//! | [`Prefetch`] | which events belong in memory, and when backpressure stops the reading of the stream |
//! | [`FailureHistory`] | whether a failure is the fault of the event or of its worker |
//! | [`Crashes`] | which events were running when a worker died together with the previous owner |
//! | [`RollCall`] | whether the workers of the previous owner have reported which tasks they still run |
//! | [`RunningJobs`] | whether the [long jobs](long_jobs) of former owners still run |
//!
//! Only [`Tasks`] and [`DeclarationState`] get mutable access to the [`KeyedScheduler`], because only they may remove
//! an event from it. The other components get at most its [`SchedulerView`](waljet_engine::rules::SchedulerView), a
//! restricted view with which they cannot lose or repeat an event.
//!
//! One process at a time is the consumer's *owner*. It gives events to workers in *tasks*, each with a *ticket* (a
//! fencing token), and saves a *handover* (its limits and workers) in the database for the next owner. A *tick* is a
//! step of the logical clock, about one second.
//!
//! # Why an event waits
//!
//! This list is complete, and is in the order in which an event meets the conditions. The first one that applies is the
//! reason.
//!
//! | the event waits because | that is decided in |
//! | --- | --- |
//! | this process may not be the owner any more, or is stopping | the engine's session, which then starts nothing |
//! | this process has just become the owner, and a worker of the previous owner has not yet reported its tasks | [`RollCall`] |
//! | backpressure keeps it unread: memory is full, all workers are busy, or the database holds `max_moved_events` | [`KeyedScheduler::is_full`] and [`Prefetch::wants_message`] |
//! | it is not yet certain that its type is unwanted, or an earlier event of its aggregate is in that state | the type filter of [`DeclarationState`] |
//! | a backfill is searching for earlier events of its type, or an earlier event of its aggregate waits for that | [`Backfills`] |
//! | an earlier event of its aggregate is not done | its lane in the [`KeyedScheduler`] |
//! | a handler has returned, and the shelved events of its backfill are not yet back in their lanes | the shelf of [`DeclarationState`] |
//! | it is a retried dead letter that later events have passed, and another event of its aggregate is running | [`KeyedScheduler::is_aggregate_busy`] |
//! | it belongs to a long job of a former owner | [`RunningJobs::reserve_events`] |
//! | it has failed, or its handler has asked for a later try | the engine's retry rules, behind [`KeyedScheduler::record_failure`] |
//! | it is in the database and not loaded yet, or has to be stored before a slow handler gets it | [`Prefetch::review`] |
//! | no running worker has its type, or an operator has paused it | [`Scheduler::requeue`] |
//! | its handler has a limit, a pause, an open circuit breaker or transaction conflicts | [`admission`], which has a table of these |
//! | a worker still runs an event of its aggregate that a former owner has sent | [`Workers::still_run`] |
//! | another event has priority, or no suitable worker has capacity | [`Scheduler::start_next`] |
//! | its last task has ended, and the database has not said yet whether it is done | [`Tasks::begin_check`] |

mod admission;
mod assigning;
mod clock;
mod counts;
mod crashes;
mod declared;
mod failure_history;
mod handler;
mod handover;
#[cfg(any(test, feature = "fuzzing"))]
mod invariants;
mod long_jobs;
mod patterns;
mod prefetch;
mod report;
mod request;
mod roll_call;
mod scheduler;
mod succession;
mod tasks;
mod workers;

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use waljet_engine::database::{
    CommitTime, CoverageChange, Declaration, FormerSeries, OperatorPauses, StoredJob, Subscription, TypeRange,
};
use waljet_engine::rules::{Arrived, EventLocation, FailureKind, KeyedScheduler, Read, Time};

use self::admission::{AdmissionController, AdmissionPermit};
use self::clock::Clock;
pub(crate) use self::clock::Tick;
use self::counts::OutcomeCounts;
use self::crashes::Crashes;
pub(crate) use self::declared::Backfills;
use self::declared::DeclarationState;
pub(crate) use self::failure_history::CAUSES_OF_SILENCE;
use self::failure_history::FailureHistory;
use self::handler::HandlerId;
#[cfg(test)]
pub(crate) use self::handler::Label;
pub(crate) use self::handler::{HandlerSpec, Handlers, Quota, RetryPolicy, stable_hash};
pub(crate) use self::handover::Handover;
use self::handover::HandoverWriter;
use self::long_jobs::JobWriter;
pub(crate) use self::long_jobs::RunningJobs;
pub(crate) use self::prefetch::LookaheadEntry;
use self::prefetch::{Prefetch, ThroughputSample};
pub(crate) use self::request::{
    JobOutcome, ListedTask, TaskId, TaskResponse, WorkerAddress, WorkerOptions, WorkerRequest, WorkerResponse,
};
use self::roll_call::RollCall;
use self::scheduler::Scheduler;
pub(crate) use self::succession::Stop;
pub(crate) use self::tasks::Assignment;
use self::tasks::{FailureContext, TaskOutcome, Tasks};
use self::workers::Workers;

/// The state that a new owner reads from the database before it starts to dispatch.
#[derive(Debug)]
pub(crate) struct InitialState {
    pub(crate) declaration: Declaration,
    /// The handover that the previous owner saved, and its age.
    pub(crate) handover: Option<(Handover, Duration)>,
    /// The long jobs that former owners have left running.
    pub(crate) jobs: Vec<StoredJob>,
    /// The random number that identifies this owner in its tickets (fencing tokens).
    pub(crate) owner_lock: i64,
    /// The maximum number of events that are moved into the database so that later events can start.
    pub(crate) max_moved_events: usize,
    pub(crate) now: Time,
}

/// The dispatch state of one consumer while this process owns it: the workers, their tasks, and all limits.
#[derive(Debug)]
pub(crate) struct Dispatch<M> {
    clock: Clock,
    tasks: Tasks,
    declared: DeclarationState<M>,
    admissions: AdmissionController,
    workers: Workers,
    scheduler: Scheduler,
    prefetch: Prefetch,
    failure_history: FailureHistory,
    handover: HandoverWriter,
    roll_call: RollCall,
    crashes: Crashes,
    jobs: RunningJobs,
    job_writer: JobWriter,
    counts: OutcomeCounts,
    /// Why this owner is stopping, once it is.
    stop: Option<Stop>,
}

/// The beginning and the end of an ownership.
impl<M> Dispatch<M> {
    pub(crate) fn new(lanes: &mut KeyedScheduler<M>, initial_state: InitialState) -> Self {
        let InitialState { declaration, handover, jobs, owner_lock, max_moved_events, now } = initial_state;
        let (handover, age) = handover.unwrap_or_default();
        let mut rules = Self {
            clock: Clock { now, tick: 0 },
            tasks: Tasks::default(),
            declared: DeclarationState::new(lanes, &declaration),
            admissions: AdmissionController::inherit(handover.admissions, handover.resumes, age, now),
            workers: Workers::default(),
            scheduler: Scheduler::default(),
            prefetch: Prefetch::new(max_moved_events),
            failure_history: FailureHistory::inherit(handover.suspects),
            roll_call: RollCall::new(if handover.is_drained { BTreeSet::new() } else { handover.workers.clone() }, now),
            handover: HandoverWriter::new(handover.workers),
            crashes: Crashes::inherit(handover.in_flight, handover.is_active),
            jobs: RunningJobs::inherit(jobs),
            job_writer: JobWriter::new(owner_lock),
            counts: OutcomeCounts::default(),
            stop: None,
        };
        rules.count_inherited_calls();
        rules.admissions.named_quotas = handover.named_quotas;
        rules.admissions.named_quotas.keep_declared(rules.declared.patterns());
        if handover.is_by_tenant {
            rules.declared.inherit_tenant_fairness();
            lanes.schedule().enable_tenant_fairness();
        }
        rules.apply_operator_pauses(lanes, declaration.pauses);
        rules
    }

    /// Returns whether the task numbers are exhausted. A new ownership has to begin then, possibly in this process.
    pub(crate) fn is_out_of_task_numbers(&self) -> bool {
        self.tasks.is_out_of_task_numbers()
    }
}

/// Events arrive from the stream.
impl<M> Dispatch<M> {
    /// Returns whether [`Dispatch::read`] should get another message. `false` applies backpressure to the stream
    /// reader.
    pub(crate) fn wants_message(&self, lanes: &KeyedScheduler<M>) -> bool {
        !self.declared.type_filter.is_full() && self.prefetch.wants_message(lanes, &self.workers)
    }

    /// Accepts a message from the stream, with the commit time of its event.
    pub(crate) fn read(
        &mut self,
        lanes: &mut KeyedScheduler<M>,
        arrived: Arrived<M>,
        committed: impl Into<CommitTime>,
    ) -> Read {
        self.declared.type_filter.read(lanes, arrived, committed.into())
    }

    /// Returns the sequence after which the lookahead scan should start, or `None` if no scan is needed.
    pub(crate) fn lookahead_start(&self, lanes: &KeyedScheduler<M>) -> Option<u64> {
        self.prefetch.lookahead_start(lanes, self.clock.tick)
    }

    /// Records an event that the lookahead scan has found.
    pub(crate) fn add_lookahead_entry(&mut self, lanes: &KeyedScheduler<M>, lookahead_entry: LookaheadEntry) {
        self.prefetch.add_lookahead_entry(lanes, lookahead_entry, &self.declared);
    }

    /// Returns whether the declaration has to be read now. If so, pass it to [`Dispatch::apply_declaration`].
    pub(crate) fn needs_declaration(
        &mut self,
        lanes: &KeyedScheduler<M>,
        ticks_since: Tick,
        may_have_changed: bool,
    ) -> bool {
        self.declared.begin_refresh(lanes, ticks_since, may_have_changed)
    }

    /// Applies a freshly read declaration. Returns the types whose older events are skipped, each type only once.
    pub(crate) fn apply_declaration(&mut self, lanes: &mut KeyedScheduler<M>, declaration: Declaration) -> Vec<String> {
        self.apply_operator_pauses(lanes, declaration.pauses.clone());
        if self.declared.patterns().ne(declaration.subscription.patterns()) {
            self.scheduler.reset();
            if self.admissions.named_quotas.keep_declared(declaration.subscription.patterns()) {
                self.admissions.update_handlers(self.workers.handlers(), self.clock.now);
                self.handover.mark_all_outdated();
            }
        }
        self.declared.finish_refresh(lanes, declaration, self.clock)
    }

    /// Returns the backfills, for which the caller searches the stream.
    pub(crate) fn backfills(&mut self) -> &mut Backfills<M> {
        &mut self.declared.backfills
    }

    /// Returns the next database change that the backfills need. After making it, call [`Dispatch::apply_declaration`].
    pub(crate) fn next_coverage_change(&mut self, lanes: &KeyedScheduler<M>) -> Option<CoverageChange<M>> {
        if self.stop.is_some() { None } else { self.declared.next_change(lanes, self.clock.tick) }
    }

    /// Returns a declared type for which it is unknown whether it covers an event that was read. The consumer has to
    /// stop in that case, until an operator decides.
    pub(crate) fn unsure_type(&self) -> Option<&TypeRange> {
        self.declared.type_filter.unsure_type()
    }

    /// Returns which events the consumer gets, as the database last reported it.
    pub(crate) fn subscription(&self) -> &Arc<Subscription> {
        self.declared.subscription()
    }

    /// Applies the pauses that operators have set. After a `resume` command, retries the failed events at once.
    fn apply_operator_pauses(&mut self, lanes: &mut KeyedScheduler<M>, pauses: OperatorPauses) {
        if self.admissions.paused_types() != pauses.paused_types {
            self.scheduler.reset();
        }
        if let Some(resumed) = self.admissions.apply_operator_pauses(pauses) {
            self.scheduler.reset();
            lanes.schedule().retry_early(resumed);
            self.handover.mark_all_outdated();
            self.prefetch.request_review();
        }
    }
}

/// Workers send requests, or miss their heartbeats.
impl<M> Dispatch<M> {
    /// Returns whether all types of these handlers are declared.
    pub(crate) fn has_declared(&self, handlers: &[HandlerSpec]) -> bool {
        self.declared.has_declared(handlers)
    }

    /// Returns whether this worker has sent no request since the last tick.
    pub(crate) fn is_first_in_tick(&self, address: &str) -> bool {
        self.workers.get(address).is_none_or(|worker| worker.last_request() < self.clock.tick)
    }

    /// Processes a worker's request. Returns whether the worker is new, has returned, or is stopping.
    pub(crate) fn handle_request(
        &mut self,
        lanes: &mut KeyedScheduler<M>,
        address: &WorkerAddress,
        request: WorkerRequest,
        now: Time,
    ) -> bool {
        self.clock.now = now;
        self.roll_call.handle_request(address, now);
        self.declared.note_worker(&request.options.handlers);
        let changes = self.workers.handle_request(address, &request, self.clock);
        if changes.was_blocked {
            // Tasks sent to the blocked worker are still in its socket buffer, so this request cannot list them.
            self.tasks.reset_worker_timers(address, self.clock.tick);
        }
        if changes.adds_a_type {
            lanes.schedule().wake();
        }
        self.apply_worker_changes(lanes);
        if changes.is_new && request.concurrency > 0 {
            self.on_new_worker(lanes, address, &request.options.handlers);
        }

        if self.jobs.handle_request(address, &request) {
            self.update_inherited_jobs(lanes);
        }
        let mut other_tasks = self.tasks.note_listed(&request.working, self.clock.tick);
        // An inherited long job takes up a slot at its worker, so it stays in the list. But `jobs` already accounts for
        // its limit and its events, so blank its entry, or they would be counted twice.
        other_tasks.iter_mut().filter(|task| self.jobs.includes(task)).for_each(|task| *task = ListedTask::default());
        if self.workers.note_listed(address, request.working.len(), &other_tasks, self.clock) {
            self.count_inherited_calls();
        }
        for worker_response in request.responses {
            if self.tasks.accept_response(address, &worker_response) {
                if worker_response.response == TaskResponse::Done {
                    self.workers.note_finished(address, self.clock);
                }
                self.end(worker_response.task, worker_response.response);
            }
        }
        changes.starts_or_stops
    }

    /// Advances the logical clock by one tick: times out silent workers and lost tasks, and detects stalled reading.
    ///
    /// Returns how many workers timed out while they had tasks.
    pub(crate) fn tick(&mut self, lanes: &mut KeyedScheduler<M>, now: Time) -> usize {
        self.clock = Clock { now, tick: self.clock.tick + 1 };
        let given_up = self.workers.given_up_with_tasks(self.clock.tick);
        for (number, response) in self.tasks.overdue(&self.workers, self.clock.tick) {
            // Silence does not count against the event if its worker was being shut down.
            let is_excused = response == TaskResponse::Silence
                && self.tasks.get(number).is_some_and(|task| self.is_told_to_stop(task));
            self.end(number, if is_excused { TaskResponse::Lost } else { response });
        }
        self.workers.notice_silence(self.clock);
        self.apply_worker_changes(lanes);

        self.declared.review_shelf(lanes, &self.workers, self.clock.tick);
        self.declared.backfills.update_lanes(lanes, self.clock);
        self.admissions.prune(lanes, now);
        self.count_inherited_calls();
        self.retry_after_deployments(lanes);
        self.scheduler.reset();

        let progress = ThroughputSample {
            succeeded: self.counts.succeeded(),
            unavailable_in_a_row: self.counts.unavailable_in_a_row(),
            is_throttled: self.admissions.is_throttling(now),
            is_fair: self.declared.is_fair(),
        };
        self.prefetch.watch_progress(lanes, progress, &self.workers, self.clock);
        given_up
    }

    /// Records that NATS delivers messages again. Restarts the silence timers, because workers need time to reconnect.
    pub(crate) fn note_nats_recovered(&mut self) {
        self.workers.reset_silence_timers(self.clock);
        self.tasks.reset_silence_timers(self.clock.tick);
        self.jobs.reset_silence_timers();
    }

    /// Applies what the running workers ask for, if they have changed.
    fn apply_worker_changes(&mut self, lanes: &mut KeyedScheduler<M>) {
        if self.workers.take_change() {
            self.handover.mark_outdated();
        }
        if !self.workers.take_change_of_pools() {
            return;
        }
        self.admissions.update_handlers(self.workers.handlers(), self.clock.now);
        self.admissions.update_retry_options(self.workers.options(), lanes.limits.retries.attempts);
        self.handover.mark_all_outdated();
        self.declared.apply_worker_changes(&self.workers, self.admissions.have_limit_per_tenant());
        self.declared.review_shelf(lanes, &self.workers, self.clock.tick);
        if self.declared.is_by_tenant() {
            self.split_queues_by_tenant(lanes);
        }
        self.scheduler.reset();
    }

    /// Switches to separate queues for each tenant, unless that has already happened.
    fn split_queues_by_tenant(&mut self, lanes: &mut KeyedScheduler<M>) {
        if !lanes.is_by_tenant() {
            lanes.schedule().enable_tenant_fairness();
            self.prefetch.clear_lookahead();
        }
    }

    /// Handles a worker's first request. A worker that has just been deployed may contain fixed handlers.
    fn on_new_worker(&mut self, lanes: &mut KeyedScheduler<M>, address: &str, handlers: &[HandlerSpec]) {
        if lanes.may_have_failed() && !self.handover.is_former_worker(address) {
            self.admissions.note_deployment(handlers);
            self.retry_after_deployments(lanes);
        }
    }

    /// Retries the failed events of newly deployed handlers at once.
    fn retry_after_deployments(&mut self, lanes: &mut KeyedScheduler<M>) {
        if let Some(deployed) = self.admissions.take_deployments(self.clock.now) {
            lanes.schedule().retry_early(deployed);
            self.scheduler.reset();
        }
    }
}

/// Tasks end, and the database is checked for their commits.
impl<M> Dispatch<M> {
    /// Ends a task with this response. The outcome is decided later, by [`Dispatch::finish_check`].
    pub(crate) fn end(&mut self, number: u64, response: TaskResponse) {
        let pause = response.pause();
        let Some(task) = self.tasks.end(number, response, self.clock.now) else { return };
        let permit = task.permit;
        self.workers.note_end(&task.address, task.crash_count, self.clock);
        self.crashes.note_end(task);
        self.job_writer.note_end(number);
        self.admissions.end(permit);
        self.scheduler.note_end(permit);
        // A pause protects the external service that the handler calls, so it starts now, without waiting for the
        // commit check.
        if let Some(pause) = pause {
            self.pause(permit, pause);
        }
    }

    /// Returns whether a task has no response yet.
    pub(crate) fn is_open(&self, number: u64) -> bool {
        self.tasks.get(number).is_some()
    }

    /// Pauses the handler of a task, and all handlers that share its limit.
    fn pause(&mut self, permit: AdmissionPermit, pause: Duration) {
        let Some(counter) = self.admissions.pause(permit, self.clock.now + pause) else { return };
        self.handover.note_wait(counter);
        for handler_id in self.admissions.sharing_with(permit.handler_id).collect::<Vec<_>>() {
            self.on_handler_blocked(handler_id);
        }
    }

    /// Marks a task and all later tasks of its worker as lost, after NATS has reported "no responders".
    pub(crate) fn undelivered(&mut self, first: u64) {
        let Some((address, lost)) = self.tasks.sent_since(first) else { return };
        self.workers.note_unreachable(&address, self.clock);
        lost.into_iter().for_each(|number| self.end(number, TaskResponse::Lost));
    }

    /// Returns the events of ended tasks whose commits have to be checked in the database.
    ///
    /// Pass the result to [`Dispatch::finish_check`]. Tasks that end in the meantime wait for the next check.
    pub(crate) fn begin_check(&mut self, lanes: &KeyedScheduler<M>) -> Option<Vec<EventLocation>> {
        self.tasks.begin_check(self.clock.tick, |ended| self.scheduler.can_check_later(ended, lanes, &self.workers))
    }

    /// Decides the outcome of each checked task. `committed` has the events that the database has recorded as done.
    pub(crate) fn finish_check(
        &mut self,
        lanes: &mut KeyedScheduler<M>,
        committed: &HashSet<EventLocation>,
        now: Time,
    ) {
        self.clock.now = now;
        for outcome in self.tasks.finish_check(committed) {
            self.counts.add_outcome(&outcome, self.clock.tick);
            self.workers.note_result(&outcome.task().address, outcome.is_done(), outcome.is_failure(), self.clock);
            self.update_admission(lanes, &outcome);

            let permit = outcome.task().permit;
            self.scheduler.note_end(permit);
            let context = FailureContext { now, is_outage: self.admissions.is_down(permit), workers: &self.workers };
            for failed in outcome.apply(lanes, &mut self.failure_history, context) {
                self.counts.add_failed_event(permit.handler_id, &failed);
                // Count the failure in the handler's circuit breaker, which may open as a result.
                if failed.is_first_failure_of_handler && self.admissions.first_attempt_failed(permit, &failed.key, now)
                {
                    self.on_handler_blocked(permit.handler_id);
                }
            }
        }
    }

    /// Returns the sequences whose rows in `waljet.consumer_done` have to stay when the position moves to `to`.
    pub(crate) fn rows_to_keep(&mut self, to: u64) -> Vec<u64> {
        self.tasks.rows_to_keep(to)
    }

    /// Returns a series of tickets that can be invalidated, once at least `least_rows` more rows are kept. After
    /// invalidating it, call [`Dispatch::begin_series`].
    pub(crate) fn series_to_end(&self, least_rows: usize) -> Option<FormerSeries> {
        self.tasks.series_to_end(least_rows)
    }

    /// Records that the series from [`Dispatch::series_to_end`] has ended. Further tickets belong to a new series.
    /// `has_deleted` says whether the database has deleted the rows that were kept for the old one.
    pub(crate) fn begin_series(&mut self, has_deleted: bool) {
        self.tasks.begin_series(has_deleted);
    }

    /// Returns the open tasks if the transactions of all other tasks should now be terminated, and otherwise `None`.
    pub(crate) fn open_tasks(&self, lanes: &KeyedScheduler<M>) -> Option<Vec<u64>> {
        self.tasks.tasks_to_spare(lanes)
    }

    /// Returns the number of the newest task.
    pub(crate) fn last_task(&self) -> u64 {
        self.tasks.last_number()
    }

    /// Reports a task's outcome to the circuit breaker and the adaptive concurrency limit of its handler.
    fn update_admission(&mut self, lanes: &mut KeyedScheduler<M>, outcome: &TaskOutcome) {
        let permit = outcome.task().permit;
        if permit.is_probe {
            self.admissions.end_probe(permit);
            self.prefetch.request_review();
        }
        // With these responses, the handler itself works, so they close its circuit breaker like a success.
        let is_deliberate_failure = matches!(
            outcome.response(),
            TaskResponse::Failed(FailureKind::RetryLater { .. } | FailureKind::Rejected | FailureKind::Poison, _)
        );
        // Record the success. If that closes a circuit breaker, retry the events that failed during the outage.
        if (outcome.is_done() || is_deliberate_failure)
            && let Some(recovered) = self.admissions.note_success(permit)
        {
            lanes.schedule().retry_early(recovered);
            self.handover.mark_outdated();
            self.prefetch.request_review();
        }
        if outcome.is_done() {
            self.admissions.note_commit(permit, outcome.task().time_for_event());
        } else if matches!(outcome.response(), TaskResponse::Failed(FailureKind::Conflict, _)) {
            self.admissions.note_conflict(permit, outcome.task().number, self.tasks.last_number());
        }
    }

    /// Reacts to a pause or an opened circuit breaker: recalls the handler's tasks that have not started, and schedules
    /// a handover write so that the next owner learns of it.
    fn on_handler_blocked(&mut self, handler_id: HandlerId) {
        self.workers.recall(self.tasks.workers_of(handler_id));
        self.handover.mark_outdated();
        self.prefetch.request_review();
    }
}
