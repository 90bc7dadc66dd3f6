//! Which worker gets an event, and what its answer means. These rules have no I/O and read no clock.
//!
//! ```text
//! stream ──► Declared ──► Flow ── Scheduler ──► Tasks ──► worker ── answer, or silence ──► database ── Verdict ──► Flow
//! ```
//!
//! [`Dispatch`] calls its parts in order, and tells each one what another has decided. Every part owns its state:
//!
//! | part | decides |
//! | --- | --- |
//! | [`Tasks`] | whether an event is done. **This part keeps each event to one effect** |
//! | [`Declared`] | which events count for the consumer, and on what terms they are tried |
//! | [`Gates`] | whether a handler may start an event now: all limits, pauses and outages |
//! | [`Workers`] | which workers are alive, what they handle, and whether they have room |
//! | [`Scheduler`] | which of the events that may start goes first, to which worker, and with which others |
//! | [`Prefetch`] | which events belong in memory |
//! | [`Blame`] | whether a failure is the fault of the event or of its worker |
//! | [`Crashes`] | which events were running when a worker died together with the last owner |
//! | [`RollCall`] | whether the workers of the last owner have said what they still run |
//! | [`RunningJobs`] | whether the [long jobs](long_jobs) of former owners still run |
//!
//! Only [`Tasks`] and [`Declared`] get the [`Flow`] to change, because only they may take an event out of it. The other
//! parts get at most its [`Schedule`](waljet_engine::rules::Schedule), with which they cannot lose or repeat an event.
//!
//! # Why an event waits
//!
//! This is the whole list, in the order in which an event meets the reasons. The first one that holds is the answer.
//!
//! | the event waits because | that is decided in |
//! | --- | --- |
//! | this process may not be the owner any more, or is stopping | the engine's session, which then starts nothing |
//! | it has just become the owner, and a worker of the last one has not said yet what it runs | [`RollCall`] |
//! | it is not read yet: memory is full, all workers are busy, or the database holds the most moved events | [`Flow::is_full`] and [`Prefetch::wants_message`] |
//! | it is not certain that its type is unwanted, or it follows such an event of its aggregate | the intake of [`Declared`] |
//! | a backfill looks for the earlier events of its type, or it follows such an event | [`Backfills`] |
//! | an earlier event of its aggregate is not done | its lane in the [`Flow`] |
//! | a handler is back, and the events of its backfill do not have their places again yet | the shelf of [`Declared`] |
//! | it is a retried dead letter that was passed, and takes turns with its aggregate | [`Flow::is_aggregate_busy`] |
//! | it belongs to a long job of a former owner | [`RunningJobs::hold_events`] |
//! | it has failed, or its handler has asked for a later try | the engine's retry rules, behind [`Flow::failed`] |
//! | it is in the database and not loaded yet, or has to be stored before a slow handler gets it | [`Prefetch::review`] |
//! | no running worker has its type, or an operator has paused it | [`Scheduler::place`] |
//! | its handler has a limit, a pause, an outage or conflicts | [`gates`], which has a table of these |
//! | a worker still runs an event of its aggregate that a former owner has sent | [`Workers::still_run`] |
//! | it is another event's turn, or no suitable worker has room | [`Scheduler::start_next`] |
//! | its last task has ended, and the database has not said yet whether it is done | [`Tasks::begin_check`] |

mod assigning;
mod blame;
mod clock;
mod counts;
mod crashes;
mod declared;
mod gates;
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
use waljet_engine::rules::{Arrived, EventLocation, Failure, Flow, Read, Time};

use self::blame::Blame;
pub(crate) use self::blame::CAUSES_OF_SILENCE;
pub(crate) use self::clock::Beat;
use self::clock::Clock;
use self::counts::Counts;
use self::crashes::Crashes;
pub(crate) use self::declared::Backfills;
use self::declared::Declared;
use self::gates::{Gates, Pass};
use self::handler::GateId;
#[cfg(test)]
pub(crate) use self::handler::Label;
pub(crate) use self::handler::{Handler, Handlers, Quota, RetryPolicy, stable_hash};
pub(crate) use self::handover::Handover;
use self::handover::HandoverWriter;
use self::long_jobs::JobWriter;
pub(crate) use self::long_jobs::RunningJobs;
pub(crate) use self::prefetch::Sighting;
use self::prefetch::{Prefetch, Progress};
pub(crate) use self::request::{Answer, Answered, JobOutcome, Listed, Request, TaskId, WorkerAddress, WorkerOptions};
use self::roll_call::RollCall;
use self::scheduler::Scheduler;
pub(crate) use self::succession::Stop;
pub(crate) use self::tasks::Assignment;
use self::tasks::{Circumstances, Tasks, Verdict};
use self::workers::Workers;

/// What a new owner begins with.
#[derive(Debug)]
pub(crate) struct Beginning {
    pub(crate) declaration: Declaration,
    /// What the last owner has left, and how old that is.
    pub(crate) handover: Option<(Handover, Duration)>,
    /// The long jobs that former owners have left running.
    pub(crate) jobs: Vec<StoredJob>,
    /// The random number in the tickets of this owner.
    pub(crate) owner_lock: i64,
    /// The most events that are moved into the database, so that others can start.
    pub(crate) max_moved_events: usize,
    pub(crate) now: Time,
}

/// The workers of one owner, and their tasks.
#[derive(Debug)]
pub(crate) struct Dispatch<M> {
    clock: Clock,
    tasks: Tasks,
    declared: Declared<M>,
    gates: Gates,
    workers: Workers,
    scheduler: Scheduler,
    prefetch: Prefetch,
    blame: Blame,
    handover: HandoverWriter,
    roll_call: RollCall,
    crashes: Crashes,
    jobs: RunningJobs,
    job_writer: JobWriter,
    counts: Counts,
    stop: Option<Stop>,
}

/// The beginning and the end of an ownership.
impl<M> Dispatch<M> {
    pub(crate) fn new(flow: &mut Flow<M>, beginning: Beginning) -> Self {
        let Beginning { declaration, handover, jobs, owner_lock, max_moved_events, now } = beginning;
        let (handover, age) = handover.unwrap_or_default();
        let mut rules = Self {
            clock: Clock { now, beat: 0 },
            tasks: Tasks::default(),
            declared: Declared::new(flow, &declaration),
            gates: Gates::inherit(handover.gates, handover.resumes, age, now),
            workers: Workers::default(),
            scheduler: Scheduler::default(),
            prefetch: Prefetch::new(max_moved_events),
            blame: Blame::inherit(handover.suspects),
            roll_call: RollCall::new(if handover.is_drained { BTreeSet::new() } else { handover.workers.clone() }, now),
            handover: HandoverWriter::new(handover.workers),
            crashes: Crashes::inherit(handover.in_flight, handover.is_active),
            jobs: RunningJobs::inherit(jobs),
            job_writer: JobWriter::new(owner_lock),
            counts: Counts::default(),
            stop: None,
        };
        rules.count_inherited_calls();
        rules.gates.named_quotas = handover.named_quotas;
        rules.gates.named_quotas.keep_declared(rules.declared.patterns());
        if handover.is_by_tenant {
            rules.declared.inherit_turns_by_tenant();
            flow.schedule().tell_tenants_apart();
        }
        rules.follow_operator(flow, declaration.pauses);
        rules
    }

    /// Returns whether a new owner has to take over, which may be this process.
    pub(crate) fn is_worn_out(&self) -> bool {
        self.tasks.is_worn_out()
    }
}

/// Events arrive from the stream.
impl<M> Dispatch<M> {
    /// Returns whether [`Dispatch::read`] should get another message.
    pub(crate) fn wants_message(&self, flow: &Flow<M>) -> bool {
        !self.declared.intake.is_full() && self.prefetch.wants_message(flow, &self.workers)
    }

    /// Takes a message from the stream, with the time of its event's commit.
    pub(crate) fn read(&mut self, flow: &mut Flow<M>, arrived: Arrived<M>, committed: impl Into<CommitTime>) -> Read {
        self.declared.intake.read(flow, arrived, committed.into())
    }

    /// Returns the sequence after which a scout should begin, if one should run.
    pub(crate) fn scout_after(&self, flow: &Flow<M>) -> Option<u64> {
        self.prefetch.scout_after(flow, self.clock.beat)
    }

    /// Takes what the scout has seen.
    pub(crate) fn sight(&mut self, flow: &Flow<M>, sighting: Sighting) {
        self.prefetch.sight(flow, sighting, &self.declared);
    }

    /// Returns whether the declaration has to be read now. If so, answer with [`Dispatch::declared`].
    pub(crate) fn needs_declaration(&mut self, flow: &Flow<M>, beats_since: Beat, may_have_changed: bool) -> bool {
        self.declared.begin_reading(flow, beats_since, may_have_changed)
    }

    /// Takes the declaration. Returns the types whose older events are skipped, each only once.
    pub(crate) fn declared(&mut self, flow: &mut Flow<M>, declaration: Declaration) -> Vec<String> {
        self.follow_operator(flow, declaration.pauses.clone());
        if self.declared.patterns().ne(declaration.subscription.patterns()) {
            self.scheduler.begin_again();
            if self.gates.named_quotas.keep_declared(declaration.subscription.patterns()) {
                self.gates.follow_handlers(self.workers.handlers(), self.clock.now);
                self.handover.mark_all_outdated();
            }
        }
        self.declared.finish_reading(flow, declaration, self.clock)
    }

    /// Returns the backfills, for which the caller searches the stream.
    pub(crate) fn backfills(&mut self) -> &mut Backfills<M> {
        &mut self.declared.backfills
    }

    /// Returns what the database has to do for them. If there is anything, answer with [`Dispatch::declared`].
    pub(crate) fn next_coverage_change(&mut self, flow: &Flow<M>) -> Option<CoverageChange<M>> {
        if self.stop.is_some() { None } else { self.declared.next_change(flow, self.clock.beat) }
    }

    /// Returns a type that may or may not count for an event that was read. The consumer has to stop then.
    pub(crate) fn unsure_type(&self) -> Option<&TypeRange> {
        self.declared.intake.unsure_type()
    }

    /// Returns which events the consumer gets, as the database last reported it.
    pub(crate) fn subscription(&self) -> &Arc<Subscription> {
        self.declared.subscription()
    }

    fn follow_operator(&mut self, flow: &mut Flow<M>, pauses: OperatorPauses) {
        if self.gates.paused_types() != pauses.paused_types {
            self.scheduler.begin_again();
        }
        if let Some(resumed) = self.gates.follow_operator(pauses) {
            self.scheduler.begin_again();
            flow.schedule().retry_early(resumed);
            self.handover.mark_all_outdated();
            self.prefetch.request_review();
        }
    }
}

/// Workers send requests, or become silent.
impl<M> Dispatch<M> {
    /// Returns whether all types of these handlers are declared.
    pub(crate) fn knows(&self, handlers: &[Handler]) -> bool {
        self.declared.knows(handlers)
    }

    /// Returns whether this worker has sent no request since the last beat.
    pub(crate) fn is_first_in_beat(&self, address: &str) -> bool {
        self.workers.get(address).is_none_or(|worker| worker.last_request() < self.clock.beat)
    }

    /// Takes a worker's request. Returns whether the worker is new, is back, or stops.
    pub(crate) fn hear(&mut self, flow: &mut Flow<M>, address: &WorkerAddress, request: Request, now: Time) -> bool {
        self.clock.now = now;
        self.roll_call.hear(address, now);
        self.declared.meet_worker(&request.options.handlers);
        let news = self.workers.hear(address, &request, self.clock);
        if news.was_blocked {
            // What was sent to it meanwhile lies in its socket, so this request cannot list it.
            self.tasks.excuse_worker(address, self.clock.beat);
        }
        if news.adds_a_type {
            flow.schedule().wake();
        }
        self.follow_workers(flow);
        if news.is_new && request.concurrency > 0 {
            self.welcome(flow, address, &request.options.handlers);
        }

        if self.jobs.hear(address, &request) {
            self.follow_jobs(flow);
        }
        let mut other_tasks = self.tasks.note_listed(&request.working, self.clock.beat);
        // A long job takes room at its worker, but its label and its events are counted already.
        other_tasks.iter_mut().filter(|task| self.jobs.includes(task)).for_each(|task| *task = Listed::default());
        if self.workers.note_listed(address, request.working.len(), &other_tasks, self.clock) {
            self.count_inherited_calls();
        }
        for answered in request.answers {
            if self.tasks.accept_answer(address, &answered) {
                if answered.answer == Answer::Done {
                    self.workers.note_finished(address, self.clock);
                }
                self.end(answered.task, answered.answer);
            }
        }
        news.starts_or_stops
    }

    /// Gives up on silent workers and lost tasks, and notices that events are held back.
    ///
    /// Returns how many workers have become silent with tasks.
    pub(crate) fn beat(&mut self, flow: &mut Flow<M>, now: Time) -> usize {
        self.clock = Clock { now, beat: self.clock.beat + 1 };
        let given_up = self.workers.given_up_with_tasks(self.clock.beat);
        for (number, answer) in self.tasks.overdue(&self.workers, self.clock.beat) {
            let is_excused =
                answer == Answer::Silence && self.tasks.get(number).is_some_and(|task| self.is_told_to_stop(task));
            self.end(number, if is_excused { Answer::Lost } else { answer });
        }
        self.workers.notice_silence(self.clock);
        self.follow_workers(flow);

        self.declared.review_shelf(flow, &self.workers, self.clock.beat);
        self.declared.backfills.update_flow(flow, self.clock);
        self.gates.tidy(flow, now);
        self.count_inherited_calls();
        self.follow_deployments(flow);
        self.scheduler.begin_again();

        let progress = Progress {
            succeeded: self.counts.succeeded(),
            unavailable_in_a_row: self.counts.unavailable_in_a_row(),
            is_held_back_by_gates: self.gates.hold_events_back(now),
            is_fair: self.declared.is_fair(),
        };
        self.prefetch.watch_progress(flow, progress, &self.workers, self.clock);
        given_up
    }

    /// Messages get through again. Workers need time to connect, too.
    pub(crate) fn outage_is_over(&mut self) {
        self.workers.excuse_all(self.clock);
        self.tasks.excuse_all(self.clock.beat);
        self.jobs.excuse_all();
    }

    /// Applies what the running workers ask for, if they have changed.
    fn follow_workers(&mut self, flow: &mut Flow<M>) {
        if self.workers.take_change() {
            self.handover.mark_outdated();
        }
        if !self.workers.take_change_of_pools() {
            return;
        }
        self.gates.follow_handlers(self.workers.handlers(), self.clock.now);
        self.gates.follow_retries(self.workers.options(), flow.limits.retries.attempts);
        self.handover.mark_all_outdated();
        self.declared.follow_workers(&self.workers, self.gates.have_limit_per_tenant());
        self.declared.review_shelf(flow, &self.workers, self.clock.beat);
        if self.declared.is_by_tenant() {
            self.tell_tenants_apart(flow);
        }
        self.scheduler.begin_again();
    }

    fn tell_tenants_apart(&mut self, flow: &mut Flow<M>) {
        if !flow.is_by_tenant() {
            flow.schedule().tell_tenants_apart();
            self.prefetch.forget_sightings();
        }
    }

    /// A worker has sent its first request. If it has just started, it may have corrected handlers.
    fn welcome(&mut self, flow: &mut Flow<M>, address: &str, handlers: &[Handler]) {
        if flow.may_have_failed() && !self.handover.is_former_worker(address) {
            self.gates.note_deployment(handlers);
            self.follow_deployments(flow);
        }
    }

    /// Makes the failed events of the handlers due that have got a new worker.
    fn follow_deployments(&mut self, flow: &mut Flow<M>) {
        if let Some(deployed) = self.gates.take_deployments(self.clock.now) {
            flow.schedule().retry_early(deployed);
            self.scheduler.begin_again();
        }
    }
}

/// Tasks end, and the database says what they have done.
impl<M> Dispatch<M> {
    /// Takes an answer. What it means is decided when the database was asked.
    pub(crate) fn end(&mut self, number: u64, answer: Answer) {
        let pause = answer.pause();
        let Some(task) = self.tasks.end(number, answer, self.clock.now) else { return };
        let pass = task.pass;
        self.workers.note_end(&task.address, task.suspicion, self.clock);
        self.crashes.note_end(task);
        self.job_writer.note_end(number);
        self.gates.end(pass);
        self.scheduler.note_end(pass);
        // The provider has asked for the pause, so it does not wait for the database.
        if let Some(pause) = pause {
            self.pause(pass, pause);
        }
    }

    /// Returns whether a task has no answer yet.
    pub(crate) fn is_open(&self, number: u64) -> bool {
        self.tasks.get(number).is_some()
    }

    fn pause(&mut self, pass: Pass, pause: Duration) {
        let Some(counter) = self.gates.pause(pass, self.clock.now + pause) else { return };
        self.handover.note_wait(counter);
        for gate in self.gates.sharing_with(pass.gate).collect::<Vec<_>>() {
            self.gate_has_closed(gate);
        }
    }

    /// Nobody has received this task, nor the later ones of its worker.
    pub(crate) fn undelivered(&mut self, first: u64) {
        let Some((address, lost)) = self.tasks.sent_since(first) else { return };
        self.workers.note_unreachable(&address, self.clock);
        lost.into_iter().for_each(|number| self.end(number, Answer::Lost));
    }

    /// Returns the events of ended tasks that the database has to be asked about.
    ///
    /// Answer with [`Dispatch::finish_check`]. Tasks that end before that wait for the next check.
    pub(crate) fn begin_check(&mut self, flow: &Flow<M>) -> Option<Vec<EventLocation>> {
        self.tasks.begin_check(self.clock.beat, |ended| self.scheduler.can_check_later(ended, flow, &self.workers))
    }

    /// Takes those events of [`Dispatch::begin_check`] that the database has as done, and decides about each task.
    pub(crate) fn finish_check(&mut self, flow: &mut Flow<M>, committed: &HashSet<EventLocation>, now: Time) {
        self.clock.now = now;
        for verdict in self.tasks.finish_check(committed) {
            self.counts.add_verdict(&verdict, self.clock.beat);
            self.workers.note_result(&verdict.task().address, verdict.is_done(), verdict.is_failure(), self.clock);
            self.tell_gate(flow, &verdict);

            let pass = verdict.task().pass;
            self.scheduler.note_end(pass);
            let circumstances = Circumstances { now, is_outage: self.gates.is_down(pass), workers: &self.workers };
            for failed in verdict.apply(flow, &mut self.blame, circumstances) {
                self.counts.add_failed_event(pass.gate, &failed);
                if failed.is_first_failure_of_handler && self.gates.first_attempt_failed(pass, &failed.key, now) {
                    self.gate_has_closed(pass.gate);
                }
            }
        }
    }

    /// Returns the sequences whose rows in `waljet.consumer_done` have to stay when the position moves to `to`.
    pub(crate) fn rows_to_keep(&mut self, to: u64) -> Vec<u64> {
        self.tasks.rows_to_keep(to)
    }

    /// Returns a series of tickets to end, once so many more rows are kept. Answer with [`Dispatch::begin_series`].
    pub(crate) fn series_to_end(&self, least_rows: usize) -> Option<FormerSeries> {
        self.tasks.series_to_end(least_rows)
    }

    /// That series has ended, and all further tickets are of a new one.
    pub(crate) fn begin_series(&mut self, has_deleted: bool) {
        self.tasks.begin_series(has_deleted);
    }

    /// Returns the tasks whose transactions may stay open, if any other task can have one.
    pub(crate) fn open_tasks(&self, flow: &Flow<M>) -> Option<Vec<u64>> {
        self.tasks.spared_from_ending(flow)
    }

    /// Returns the number of the newest task.
    pub(crate) fn last_task(&self) -> u64 {
        self.tasks.last_number()
    }

    /// Lets a task's end open or narrow the gate of its handler.
    fn tell_gate(&mut self, flow: &mut Flow<M>, verdict: &Verdict) {
        let pass = verdict.task().pass;
        if pass.is_trial {
            self.gates.end_trial(pass);
            self.prefetch.request_review();
        }
        let is_no_error = matches!(verdict.answer(), Answer::Failed(Failure::RetryLater { .. } | Failure::Rejected, _));
        if (verdict.is_done() || is_no_error)
            && let Some(recovered) = self.gates.has_worked(pass)
        {
            flow.schedule().retry_early(recovered);
            self.handover.mark_outdated();
            self.prefetch.request_review();
        }
        if verdict.is_done() {
            self.gates.committed(pass, verdict.task().time_for_event());
        } else if matches!(verdict.answer(), Answer::Failed(Failure::Conflict, _)) {
            self.gates.conflict(pass, verdict.task().number, self.tasks.last_number());
        }
    }

    /// A gate has closed unexpectedly. Its tasks that have not started have to come back, and a successor has to know.
    fn gate_has_closed(&mut self, gate: GateId) {
        self.workers.recall(self.tasks.workers_of(gate));
        self.handover.mark_outdated();
        self.prefetch.request_review();
    }
}
