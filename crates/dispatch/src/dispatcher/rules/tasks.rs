//! Tracks the tasks of one owner from their start to their outcome. This module ensures that each event takes effect
//! only once.
//!
//! A *task* is one event, a batch or a group, for one transaction of a worker. It comes with a *ticket* (a fencing
//! token), a string that the worker passes to `waljet.claim` in that transaction. The claim records the events as done,
//! and fails if one of them is already done or if the ticket's owner has been replaced.
//!
//! The *owner* is the dispatcher that serves the consumer, and its *position* is the sequence up to which all events
//! are finished. A *lane* is the FIFO queue of one aggregate, and a *tick* is about one second.
//!
//! ```text
//!        open           end              begin_check               finish_check
//! lane ───────► OPEN ─────────► ENDED ───────────────► CHECKING ────────────────► TaskOutcome ──► lane
//!                    a response,       the database             the database
//!                    or a timeout      is queried               has responded
//! ```
//!
//! Two invariants hold, whatever a worker does:
//!
//! - **The database says whether an event is done**, not the worker. A worker can say "done" after a rollback, or die
//!   just after its commit. See [`Tasks::finish_check`], which alone can make a [`TaskOutcome`].
//! - **The record that an event is done stays while an old ticket for it may still be claimed.** See
//!   [`Tasks::rows_to_keep`].

mod outcome;
mod series;
mod succession;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use waljet_engine::rules::{EventLocation, KeyedScheduler, Retries, Time, Work};

pub(super) use self::outcome::{FailedEvent, FailureContext, TaskOutcome};
use self::series::KeptRows;
use super::admission::AdmissionPermit;
use super::clock::{Clock, HEARTBEAT, Tick};
use super::failure_history::CrashCount;
use super::handler::{HandlerId, Label, stable_hash};
use super::request::{ListedTask, TaskResponse, Topic, WorkerAddress, WorkerResponse};
use super::workers::{HandlerOffer, WorkerState, Workers};

/// The highest task number. The database stores it as an `integer`.
const MAX_TASK_NUMBER: u64 = 2_000_000_000;
/// The time that a task may take beyond its handler's timeout for each call and for the commit. A worker may wait 10 s
/// for a claim, and a handler without a transaction needs two claims.
const TIMEOUT_MARGIN_TICKS: Tick = 25;

/// All tasks that have no outcome yet.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    open: BTreeMap<u64, WorkerTask>,
    last_number: u64,
    /// The ended tasks that wait for a commit check in the database.
    ended: Vec<(WorkerTask, TaskResponse)>,
    /// The tasks in the running commit check, and when that check began.
    checking: Vec<(WorkerTask, TaskResponse)>,
    checked_at: Tick,
    /// Whether any task has ended whose transaction may still be open.
    has_abandoned_task: bool,
    /// The sequences after the stored position for which the ticket of an ended task may still be claimed.
    may_be_claimed_late: BTreeSet<u64>,
    /// The rows of `waljet.consumer_done` that are kept because of such tickets.
    kept: KeptRows,
}

/// Events for which a worker has a ticket. Other components can only read a task.
#[derive(Debug, Default)]
pub(super) struct WorkerTask {
    pub(super) number: u64,
    pub(super) address: WorkerAddress,
    /// The limits against which the task is counted.
    pub(super) permit: AdmissionPermit,
    /// How many worker crashes the task's event was involved in.
    pub(super) crash_count: CrashCount,
    /// Whether the handover lists the task, in case its worker [crashes](super::crashes).
    pub(super) is_watched: bool,
    /// Whether the worker went silent, and this task has a higher crash count than all its other tasks.
    is_only_suspect: bool,
    /// The retry rules that apply to a failure: those of the handler that runs the task.
    retries: Retries,
    /// Whether the handler was told that a failure makes the event a dead letter.
    is_last_attempt: bool,
    runs: Vec<LaneRun>,
    /// Whether the task is a group, for which the handler is called once per event.
    is_group: bool,
    /// The index of the event at which its worker says that the group has failed.
    failed_event: Option<usize>,
    /// The stack trace that the worker sent with a failure.
    stack: Option<String>,
    timeout: Duration,
    started: Time,
    /// The time from the start to the response, once the task has ended.
    took: Duration,
    /// When the task was sent.
    sent: Tick,
    /// When the worker last listed the task as unfinished.
    listed: Tick,
}

/// The options that are fixed for a task when it starts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct TaskOptions {
    pub(super) permit: AdmissionPermit,
    pub(super) crash_count: CrashCount,
    pub(super) is_watched: bool,
    pub(super) retries: Retries,
    pub(super) is_last_attempt: bool,
}

/// A task's events from one aggregate: the first events of that lane, in order.
#[derive(Debug)]
struct LaneRun {
    key: Arc<str>,
    locations: Vec<EventLocation>,
    /// How many of these events the database has recorded as done. 0 until the commit check.
    done: usize,
}

/// A task to send.
#[derive(Debug)]
pub(crate) struct Assignment<M> {
    pub(crate) address: WorkerAddress,
    pub(crate) task: u64,
    /// The limit that the task counts against, and what it works on. Both become part of its id, for the next owner.
    pub(crate) label: Option<Label>,
    pub(crate) topic: Topic,
    /// The index of the handler in its worker's list.
    pub(crate) handler: usize,
    pub(crate) timeout: Duration,
    pub(crate) events: Vec<Work<M>>,
    /// Whether the task may be sent only after the next handover is written.
    pub(crate) is_watched: bool,
}

/// While a task is open.
impl Tasks {
    /// Returns the number of the newest task.
    pub(super) fn last_number(&self) -> u64 {
        self.last_number
    }

    /// Returns the number that [`Tasks::open`] gives to the next task.
    pub(super) fn next_number(&self) -> u64 {
        self.last_number + 1
    }

    /// Returns how many tasks have no response.
    pub(super) fn open_count(&self) -> usize {
        self.open.len()
    }

    /// Creates a task from events that have started. `runs` groups them by lane.
    pub(super) fn open<M>(
        &mut self,
        (address, offer): (WorkerAddress, HandlerOffer),
        runs: Vec<Vec<Work<M>>>,
        options: TaskOptions,
        clock: Clock,
    ) -> Assignment<M> {
        let TaskOptions { permit, crash_count, is_watched, retries, is_last_attempt } = options;
        let HandlerOffer { handler, timeout, has_groups, .. } = offer;
        let run = |events: &Vec<Work<M>>| {
            let locations = events.iter().map(|work| work.location).collect();
            Some(LaneRun { key: events.first()?.key.clone(), locations, done: 0 })
        };
        let number = self.next_number();
        let task = WorkerTask {
            number,
            address: address.clone(),
            permit,
            crash_count,
            is_watched,
            is_only_suspect: false,
            retries,
            is_last_attempt,
            runs: runs.iter().filter_map(run).collect(),
            is_group: has_groups,
            failed_event: None,
            stack: None,
            timeout,
            started: clock.now,
            took: Duration::ZERO,
            sent: clock.tick,
            listed: clock.tick,
        };
        // A task with several aggregates has its handler as its topic. While it runs, a later owner then starts no
        // event of that handler.
        let topic = if let [only] = &task.runs[..] { stable_hash(&only.key) } else { permit.handler_id };
        self.last_number = number;
        self.open.insert(number, task);
        let events = runs.into_iter().flatten().map(|work| Work { is_last_attempt, ..work }).collect();
        Assignment { address, task: number, label: permit.label, topic, handler, timeout, events, is_watched }
    }

    /// Records the tasks that a worker lists as unfinished. Returns those that are not open tasks of this owner.
    pub(super) fn note_listed(&mut self, working: &[ListedTask], tick: Tick) -> Vec<ListedTask> {
        let mut others = Vec::new();
        for listed in working {
            match listed.number.and_then(|number| self.open.get_mut(&number)) {
                Some(task) => task.listed = tick,
                None => others.push(*listed),
            }
        }
        others
    }

    /// Restarts the timers of a worker's tasks: it could not list them for a while, so none counts as lost yet.
    pub(super) fn reset_worker_timers(&mut self, address: &WorkerAddress, tick: Tick) {
        self.open.values_mut().filter(|task| task.address == *address).for_each(|task| task.listed = tick);
    }

    /// Restarts the timers of all tasks after a NATS outage, during which no worker could list them.
    pub(super) fn reset_silence_timers(&mut self, tick: Tick) {
        self.open.values_mut().for_each(|task| task.listed = tick);
    }

    /// Returns whether a response is about an open task of this worker. If so, it notes at which event a group failed.
    pub(super) fn accept_response(&mut self, address: &WorkerAddress, worker_response: &WorkerResponse) -> bool {
        let Some(task) = self.open.get_mut(&worker_response.task).filter(|task| task.address == *address) else {
            return false;
        };
        task.failed_event = worker_response.event.filter(|event| task.is_group && *event < task.locations().count());
        task.stack.clone_from(&worker_response.stack);
        true
    }

    /// Returns the worker of an open task, with the numbers of that task and of the later tasks sent to the worker.
    pub(super) fn sent_since(&self, first: u64) -> Option<(WorkerAddress, Vec<u64>)> {
        let address = &self.open.get(&first)?.address;
        let later = self.open.range(first..).filter(|(_, task)| task.address == *address);
        Some((address.clone(), later.map(|(number, _)| *number).collect()))
    }

    /// Returns the workers that have an open task of a handler.
    pub(super) fn workers_of(&self, handler_id: HandlerId) -> impl Iterator<Item = &WorkerAddress> {
        self.open.values().filter(move |task| task.permit.handler_id == handler_id).map(|task| &task.address)
    }

    /// Returns the tasks that will get no response, each with a substitute response.
    pub(super) fn overdue(&mut self, workers: &Workers, tick: Tick) -> Vec<(u64, TaskResponse)> {
        let overdue = |task: &WorkerTask| Some((task.number, task.overdue(workers.get(&task.address)?, tick)?));
        let overdue: Vec<_> = self.open.values().filter_map(overdue).collect();
        let silent = overdue.iter().filter(|(_, response)| *response == TaskResponse::Silence);
        let addresses: BTreeSet<_> =
            silent.filter_map(|(task, _)| Some(self.open.get(task)?.address.clone())).collect();
        addresses.iter().for_each(|address| self.find_only_suspect(address));
        overdue
    }

    /// Marks the task of a silent worker that has the highest crash count as the likely cause, unless there is a tie.
    fn find_only_suspect(&mut self, address: &WorkerAddress) {
        let mut tasks: Vec<_> = self.open.values_mut().filter(|task| task.address == *address).collect();
        let highest = tasks.iter().map(|task| task.crash_count).max();
        tasks.retain(|task| Some(task.crash_count) == highest);
        if let [only] = &mut tasks[..] {
            only.is_only_suspect = true;
        }
    }

    /// Ends a task if it is open. Its events still count as running until the outcome is applied.
    pub(super) fn end(&mut self, number: u64, response: TaskResponse, now: Time) -> Option<&WorkerTask> {
        let mut task = self.open.remove(&number)?;
        task.took = now.saturating_sub(task.started);
        self.ended.push((task, response));
        self.ended.last().map(|(task, _)| task)
    }
}

/// After a task has ended.
impl Tasks {
    /// Returns the events of ended tasks whose commits have to be checked in the database.
    ///
    /// If `can_wait` agrees, returns `None` for the rest of this tick, so that one query covers more tasks.
    pub(super) fn begin_check(
        &mut self,
        tick: Tick,
        can_wait: impl FnOnce(&[(WorkerTask, TaskResponse)]) -> bool,
    ) -> Option<Vec<EventLocation>> {
        // Only one check runs at a time. A check may be deferred only if another one has begun in this tick.
        if self.ended.is_empty() || !self.checking.is_empty() || (self.checked_at == tick && can_wait(&self.ended)) {
            return None;
        }
        self.checked_at = tick;
        self.checking = take(&mut self.ended);
        let mut locations = Vec::new();
        for (task, response) in &self.checking {
            match self.representative(task, response) {
                Some(one_for_all) => locations.push(one_for_all),
                None => locations.extend(task.locations()),
            }
        }
        Some(locations)
    }

    /// Decides which events are done. `committed` has the events from [`Tasks::begin_check`] that were committed.
    pub(super) fn finish_check(&mut self, committed: &HashSet<EventLocation>) -> Vec<TaskOutcome> {
        take(&mut self.checking)
            .into_iter()
            .map(|(task, response)| self.decide_outcome(task, response, committed))
            .collect()
    }

    fn decide_outcome(
        &mut self,
        mut task: WorkerTask,
        response: TaskResponse,
        committed: &HashSet<EventLocation>,
    ) -> TaskOutcome {
        let is_whole_task_committed = self.representative(&task, &response).is_some_and(|one| committed.contains(&one));
        for run in &mut task.runs {
            run.done = run
                .locations
                .iter()
                .take_while(|location| is_whole_task_committed || committed.contains(location))
                .count();
        }
        let outcome = TaskOutcome::new(task, response);
        // Unless the task was returned, or is confirmed as done, its worker could still claim the ticket later.
        let is_ticket_spent = match outcome.response() {
            TaskResponse::Returned => true,
            TaskResponse::Done => outcome.is_done(),
            TaskResponse::Failed(..) | TaskResponse::Lost | TaskResponse::Silence => false,
        };
        if !is_ticket_spent {
            self.remember_possibly_running(outcome.task());
        }
        outcome
    }

    /// Returns one event that stands for its whole task, so that the usual batch needs only one row of the query.
    ///
    /// A task commits all its events or none, so one event normally answers for all. That fails if an earlier task with
    /// only some of these events has committed late. So the shortcut applies only if the worker reported success, and
    /// all events come from the stream and have no earlier ticket that may still be claimed.
    fn representative(&self, task: &WorkerTask, response: &TaskResponse) -> Option<EventLocation> {
        let had_no_earlier_task = |location| match location {
            EventLocation::Stream(position) => !self.may_be_claimed_late.contains(&position.sequence),
            EventLocation::Stored(_) => false,
        };
        task.locations().next().filter(|_| *response == TaskResponse::Done && task.locations().all(had_no_earlier_task))
    }

    /// Remembers that the worker may still be running this task: it may claim its ticket late, or have a transaction
    /// open.
    ///
    /// [`Tasks::rows_to_keep`] then prevents a second effect, and [`Tasks::tasks_to_spare`] gets the transaction
    /// terminated.
    fn remember_possibly_running(&mut self, task: &WorkerTask) {
        self.has_abandoned_task = true;
        for location in task.locations() {
            // An event that is stored in the database needs no protection. Its claim deletes its row, so a second claim
            // fails.
            if let EventLocation::Stream(position) = location {
                self.may_be_claimed_late.insert(position.sequence);
            }
        }
    }

    /// Returns the sequences whose rows in `waljet.consumer_done` have to stay when the position moves to `to`.
    ///
    /// The other rows up to the position are deleted. But a worker that was frozen, or a thread that has timed out, can
    /// still claim its old ticket, and only the row prevents that second effect. The kept rows are deleted at the end
    /// of a [`series`], or by the next owner, whose epoch fences off all older tickets.
    pub(super) fn rows_to_keep(&mut self, to: u64) -> Vec<u64> {
        let later = self.may_be_claimed_late.split_off(&(to + 1));
        let passed = std::mem::replace(&mut self.may_be_claimed_late, later);
        self.kept.present.extend(&passed);
        passed.into_iter().collect()
    }

    /// Returns the open tasks if the transactions of all other tasks have to be terminated.
    ///
    /// Terminating is necessary if a task was abandoned, since its transaction may lock an event that is being retried.
    pub(super) fn tasks_to_spare<M>(&self, lanes: &KeyedScheduler<M>) -> Option<Vec<u64>> {
        let may_block_events = lanes.running() > 0 || lanes.has_stored();
        (self.has_abandoned_task && may_block_events).then(|| self.open.keys().copied().collect())
    }

    /// Returns whether the task numbers are exhausted, so that a new ownership has to begin.
    pub(super) fn is_out_of_task_numbers(&self) -> bool {
        self.last_number >= MAX_TASK_NUMBER
    }
}

/// Queries for the other components.
impl Tasks {
    /// Returns a task, if it has no response.
    pub(super) fn get(&self, number: u64) -> Option<&WorkerTask> {
        self.open.get(&number)
    }

    /// Returns the tasks that have no response.
    pub(super) fn all_open(&self) -> impl Iterator<Item = &WorkerTask> {
        self.open.values()
    }

    /// Returns the tasks that have no outcome.
    pub(super) fn all(&self) -> impl Iterator<Item = &WorkerTask> {
        self.all_open().chain(self.ended.iter().chain(&self.checking).map(|(task, _)| task))
    }

    /// Panics unless the running events are exactly those of the tasks, plus `inherited` events of long jobs.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn check_invariants<M>(&self, lanes: &KeyedScheduler<M>, inherited: usize) {
        let mut keys = HashSet::new();
        for LaneRun { key, locations, .. } in self.all().flat_map(|task| &task.runs) {
            assert!(keys.insert(key), "lane {key} is in two tasks");
            let first_events = lanes.events_of(key).take(locations.len()).map(|event| event.location);
            assert!(first_events.eq(locations.iter().copied()), "a task does not have the first events of lane {key}");
        }
        assert_eq!(
            self.all().flat_map(WorkerTask::locations).count() + inherited,
            lanes.running(),
            "the events in tasks"
        );
    }
}

impl WorkerTask {
    /// Returns how long the task took per event, once it has ended.
    pub(super) fn time_for_event(&self) -> Duration {
        self.took / self.locations().count().max(1) as u32
    }

    /// Returns the locations of all events of the task.
    pub(super) fn locations(&self) -> impl Iterator<Item = EventLocation> {
        self.runs.iter().flat_map(|run| &run.locations).copied()
    }

    /// Returns the key and the first event of each of its lanes.
    pub(super) fn first_events(&self) -> impl Iterator<Item = (&str, EventLocation)> {
        self.runs.iter().filter_map(|run| Some((&*run.key, *run.locations.first()?)))
    }

    /// Returns whether a later event of one of the task's aggregates waits for the task's outcome.
    pub(super) fn blocks_later_event<M>(&self, lanes: &KeyedScheduler<M>) -> bool {
        self.runs.iter().any(|run| lanes.has_events_behind(&run.key, run.locations.len()))
    }

    /// Returns the last tick before the task times out.
    fn last_tick(&self, worker: &WorkerState) -> Tick {
        let calls = if self.is_group { self.locations().count() as u32 } else { 1 };
        // The task may have waited in the socket buffer of a blocked worker for all of `max_silence`.
        self.sent + (self.timeout * (calls + 1)).as_secs() + TIMEOUT_MARGIN_TICKS + worker.extra_silence()
    }

    /// Returns a substitute response, if the task will get none from its worker.
    fn overdue(&self, worker: &WorkerState, tick: Tick) -> Option<TaskResponse> {
        if worker.is_given_up(tick) {
            Some(TaskResponse::Silence)
        } else if worker.last_request().saturating_sub(self.listed) > HEARTBEAT || worker.has_ended(tick) {
            // The task or its response got lost, or it arrived after its worker had ended.
            Some(TaskResponse::Lost)
        } else if tick > self.last_tick(worker) {
            Some(TaskResponse::timed_out(self.timeout))
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use waljet_engine::rules::Position;

    fn event(sequence: u64) -> EventLocation {
        EventLocation::Stream(Position::new(sequence, 0))
    }

    /// Opens a task for these events of one aggregate, and ends it. Returns what the database is asked.
    fn run(tasks: &mut Tasks, sequences: &[u64], response: TaskResponse) -> Vec<EventLocation> {
        let offer = HandlerOffer { batch: 9, ..HandlerOffer::default() };
        let work = |sequence: &u64| Work {
            key: "order".into(),
            location: event(*sequence),
            kind: "paid".into(),
            attempt: 1,
            is_last_attempt: false,
            message: Arc::new(()),
        };
        let runs = vec![sequences.iter().map(work).collect()];
        let number = tasks.open(("worker".into(), offer), runs, TaskOptions::default(), Clock::default()).task;
        tasks.end(number, response, Time::ZERO);
        tasks.begin_check(0, |_| false).unwrap()
    }

    /// Finishes the commit check with these committed sequences, and returns how many events of the task are done.
    fn done_events(tasks: &mut Tasks, committed: &[u64]) -> usize {
        tasks.finish_check(&committed.iter().copied().map(event).collect())[0].done_events()
    }

    /// "Done" without a commit finishes nothing, and a commit finishes the event although its worker went silent.
    #[test]
    fn only_the_database_makes_an_event_done() {
        let mut tasks = Tasks::default();
        run(&mut tasks, &[1], TaskResponse::Done);
        assert_eq!(done_events(&mut tasks, &[]), 0);
        run(&mut tasks, &[1], TaskResponse::Silence);
        assert_eq!(done_events(&mut tasks, &[1]), 1);
    }

    /// For the batch `[1, 2]`, only event 1 is checked. After a lost task for event 3, both of `[3, 4]` are.
    #[test]
    fn one_event_stands_for_a_batch_unless_an_earlier_task_may_have_committed_a_part() {
        let mut tasks = Tasks::default();
        assert_eq!(run(&mut tasks, &[1, 2], TaskResponse::Done), [event(1)]);
        assert_eq!(done_events(&mut tasks, &[1]), 2);

        run(&mut tasks, &[3], TaskResponse::Lost);
        assert_eq!(done_events(&mut tasks, &[]), 0);
        assert_eq!(run(&mut tasks, &[3, 4], TaskResponse::Done), [event(3), event(4)]);
        assert_eq!(done_events(&mut tasks, &[3]), 1);
    }

    /// Only the lost task and that of the silent worker need their rows, once the position passes them.
    #[test]
    fn a_row_is_kept_for_each_ticket_that_may_still_be_claimed() {
        let mut tasks = Tasks::default();
        for (sequence, response) in
            [(1, TaskResponse::Done), (2, TaskResponse::Returned), (3, TaskResponse::Lost), (4, TaskResponse::Silence)]
        {
            run(&mut tasks, &[sequence], response);
            done_events(&mut tasks, &[sequence]);
        }
        assert_eq!(tasks.rows_to_keep(3), [3]);
        assert_eq!(tasks.rows_to_keep(9), [4]);
    }

    /// Each round loses one task and ends a series. A case is the task's sequence, the rows that may be deleted then,
    /// and whether the database deletes them.
    #[test]
    fn a_kept_row_outlasts_its_own_series_and_is_named_until_it_is_deleted() {
        let mut tasks = Tasks::default();
        for (sequence, kept, has_deleted) in [(1, &[][..], true), (2, &[1], false), (3, &[1, 2], true), (4, &[3], true)]
        {
            run(&mut tasks, &[sequence], TaskResponse::Lost);
            done_events(&mut tasks, &[sequence]);
            assert!(tasks.series_to_end(1).is_none());
            tasks.rows_to_keep(sequence);
            let former = tasks.series_to_end(1).unwrap();
            assert_eq!((former.last_task, &former.kept[..]), (sequence - 1, kept));
            tasks.begin_series(has_deleted);
        }
    }

    /// A task is still open when its series should end. That is allowed only if its event is a row in the database.
    #[test]
    fn a_series_waits_for_its_open_tasks_unless_their_events_are_stored() {
        for (location, can_end) in [(event(1), false), (EventLocation::Stored(1), true)] {
            let mut tasks = Tasks { last_number: 1, ..Tasks::default() };
            let runs = vec![LaneRun { key: "order".into(), locations: vec![location], done: 0 }];
            tasks.open.insert(1, WorkerTask { runs, ..WorkerTask::default() });
            tasks.begin_series(true);
            assert_eq!(tasks.series_to_end(0).is_some(), can_end);
        }
    }

    /// A check that may wait is deferred at tick 0, and begins at tick 1.
    #[test]
    fn a_check_waits_only_until_the_next_beat() {
        let mut tasks = Tasks::default();
        run(&mut tasks, &[1], TaskResponse::Done);
        tasks.ended = take(&mut tasks.checking);
        assert_eq!(tasks.begin_check(0, |_| true), None);
        assert_eq!(tasks.begin_check(1, |_| true), Some(vec![event(1)]));
    }
}
