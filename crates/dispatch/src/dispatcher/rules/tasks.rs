//! The tasks of one owner, from their start to the verdict. This part keeps each event to one effect.
//!
//! A *task* is one event, a batch or a group, for one transaction of a worker. It comes with a *ticket*, a text that the
//! worker passes to `waljet.claim` in that transaction. The claim records the events as done, and fails if one is done
//! already.
//!
//! ```text
//!        open           end              begin_check               finish_check
//! Flow ───────► OPEN ─────────► ENDED ───────────────► CHECKING ────────────────► Verdict ──► Flow
//!                    an answer,        the database             the database
//!                    or silence        is asked                 has answered
//! ```
//!
//! Two rules hold, whatever a worker does:
//!
//! - **The database says whether an event is done**, not the worker. A worker can say "done" after a rollback, or die
//!   just after its commit. See [`Tasks::finish_check`], which alone can make a [`Verdict`].
//! - **The record that an event is done stays while an old ticket for it may still be claimed.** See
//!   [`Tasks::rows_to_keep`].

mod series;
mod succession;
mod verdict;

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use waljet_engine::rules::{EventLocation, Flow, Retries, Time, Work};

use self::series::KeptRows;
pub(super) use self::verdict::{Circumstances, FailedEvent, Verdict};
use super::blame::Suspicion;
use super::clock::{Beat, Clock, HEARTBEAT};
use super::gates::Pass;
use super::handler::{GateId, Label, stable_hash};
use super::request::{Answer, Answered, Listed, Topic, WorkerAddress};
use super::workers::{Offer, Worker, Workers};

/// The database takes the number of a task as an `integer`.
const MOST_TASKS: u64 = 2_000_000_000;
/// What a task may take beyond its handler's time for each call and for the commit. A worker may wait 10 s for a claim,
/// and a handler without a transaction needs two of them.
const MARGIN: Beat = 25;

/// All tasks that have no verdict yet.
#[derive(Debug, Default)]
pub(super) struct Tasks {
    open: BTreeMap<u64, Task>,
    last_number: u64,
    /// The tasks about which the database has to be asked.
    ended: Vec<(Task, Answer)>,
    /// The tasks about which it is being asked, and when that began.
    checking: Vec<(Task, Answer)>,
    checked_at: Beat,
    /// Whether any task has ended whose transaction may still be open.
    has_given_up: bool,
    /// The sequences after the stored position for which the ticket of an ended task may still be claimed.
    may_be_claimed_late: BTreeSet<u64>,
    kept: KeptRows,
}

/// Events that a worker has a ticket for. The other parts can only read a task.
#[derive(Debug, Default)]
pub(super) struct Task {
    pub(super) number: u64,
    pub(super) address: WorkerAddress,
    /// What it counts for at the gate of its handler.
    pub(super) pass: Pass,
    /// Whether its event may have ended other workers.
    pub(super) suspicion: Suspicion,
    /// Whether the handover names it, in case its worker [crashes](super::crashes).
    pub(super) is_watched: bool,
    /// Whether its worker has become silent, and has had no other task that is as suspect.
    is_only_suspect: bool,
    /// The rules by which a failure is judged: those of the handler that runs it.
    retries: Retries,
    /// Whether its handler was told that a failure makes a dead letter.
    is_last_attempt: bool,
    runs: Vec<Run>,
    /// Whether its handler is called for each event.
    is_group: bool,
    /// The index of the event at which its worker says that the group has failed.
    failed_event: Option<usize>,
    /// The stack trace that its worker has sent with a failure.
    stack: Option<String>,
    timeout: Duration,
    started: Time,
    /// The time until its answer, once it has ended.
    took: Duration,
    sent: Beat,
    /// When its worker last said that it has it.
    listed: Beat,
}

/// What is decided about a task when it starts.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Terms {
    pub(super) pass: Pass,
    pub(super) suspicion: Suspicion,
    pub(super) is_watched: bool,
    pub(super) retries: Retries,
    pub(super) is_last_attempt: bool,
}

/// The events that a task has of one aggregate: the first ones of its lane, in order.
#[derive(Debug)]
struct Run {
    key: Arc<str>,
    locations: Vec<EventLocation>,
    /// How many of them the database has as done. It is 0 until the verdict.
    done: usize,
}

/// A task to send.
#[derive(Debug)]
pub(crate) struct Assignment<M> {
    pub(crate) address: WorkerAddress,
    pub(crate) task: u64,
    pub(crate) label: Option<Label>,
    pub(crate) topic: Topic,
    pub(crate) handler: usize,
    pub(crate) timeout: Duration,
    pub(crate) events: Vec<Work<M>>,
    /// Whether it may be sent only when the next handover is written.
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

    /// Returns how many tasks have no answer.
    pub(super) fn unanswered(&self) -> usize {
        self.open.len()
    }

    /// Makes a task of events that have started. `runs` has them by their lanes.
    pub(super) fn open<M>(
        &mut self,
        (address, offer): (WorkerAddress, Offer),
        runs: Vec<Vec<Work<M>>>,
        terms: Terms,
        clock: Clock,
    ) -> Assignment<M> {
        let Terms { pass, suspicion, is_watched, retries, is_last_attempt } = terms;
        let Offer { handler, timeout, has_groups, .. } = offer;
        let run = |events: &Vec<Work<M>>| {
            let locations = events.iter().map(|work| work.location).collect();
            Some(Run { key: events.first()?.key.clone(), locations, done: 0 })
        };
        let number = self.next_number();
        let task = Task {
            number,
            address: address.clone(),
            pass,
            suspicion,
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
            sent: clock.beat,
            listed: clock.beat,
        };
        let topic = if let [only] = &task.runs[..] { stable_hash(&only.key) } else { pass.gate };
        self.last_number = number;
        self.open.insert(number, task);
        let events = runs.into_iter().flatten().map(|work| Work { is_last_attempt, ..work }).collect();
        Assignment { address, task: number, label: pass.label, topic, handler, timeout, events, is_watched }
    }

    /// Takes the tasks that a worker says it has. Returns those that are no open tasks of this owner.
    pub(super) fn note_listed(&mut self, working: &[Listed], beat: Beat) -> Vec<Listed> {
        let mut others = Vec::new();
        for listed in working {
            match listed.number.and_then(|number| self.open.get_mut(&number)) {
                Some(task) => task.listed = beat,
                None => others.push(*listed),
            }
        }
        others
    }

    /// A worker could not list its tasks for a while, so none of them counts as lost yet.
    pub(super) fn excuse_worker(&mut self, address: &WorkerAddress, beat: Beat) {
        self.open.values_mut().filter(|task| task.address == *address).for_each(|task| task.listed = beat);
    }

    /// The same for all workers, after an outage of the broker.
    pub(super) fn excuse_all(&mut self, beat: Beat) {
        self.open.values_mut().for_each(|task| task.listed = beat);
    }

    /// Returns whether an answer is about an open task of this worker. If so, it notes at which event a group failed.
    pub(super) fn accept_answer(&mut self, address: &WorkerAddress, answered: &Answered) -> bool {
        let Some(task) = self.open.get_mut(&answered.task).filter(|task| task.address == *address) else {
            return false;
        };
        task.failed_event = answered.event.filter(|event| task.is_group && *event < task.locations().count());
        task.stack.clone_from(&answered.stack);
        true
    }

    /// Returns the worker of an open task, with that task and the later ones that the worker has got.
    pub(super) fn sent_since(&self, first: u64) -> Option<(WorkerAddress, Vec<u64>)> {
        let address = &self.open.get(&first)?.address;
        let later = self.open.range(first..).filter(|(_, task)| task.address == *address);
        Some((address.clone(), later.map(|(number, _)| *number).collect()))
    }

    /// Returns the workers that have an open task of a handler.
    pub(super) fn workers_of(&self, gate: GateId) -> impl Iterator<Item = &WorkerAddress> {
        self.open.values().filter(move |task| task.pass.gate == gate).map(|task| &task.address)
    }

    /// Returns the tasks that will get no answer, each with what stands for one.
    pub(super) fn overdue(&mut self, workers: &Workers, beat: Beat) -> Vec<(u64, Answer)> {
        let overdue = |task: &Task| Some((task.number, task.overdue(workers.get(&task.address)?, beat)?));
        let overdue: Vec<_> = self.open.values().filter_map(overdue).collect();
        let silent = overdue.iter().filter(|(_, answer)| *answer == Answer::Silence);
        let addresses: BTreeSet<_> =
            silent.filter_map(|(task, _)| Some(self.open.get(task)?.address.clone())).collect();
        addresses.iter().for_each(|address| self.find_only_suspect(address));
        overdue
    }

    fn find_only_suspect(&mut self, address: &WorkerAddress) {
        let mut tasks: Vec<_> = self.open.values_mut().filter(|task| task.address == *address).collect();
        let highest = tasks.iter().map(|task| task.suspicion).max();
        tasks.retain(|task| Some(task.suspicion) == highest);
        if let [only] = &mut tasks[..] {
            only.is_only_suspect = true;
        }
    }

    /// Ends a task, if it is open. Its events stay in the flow as running until the verdict.
    pub(super) fn end(&mut self, number: u64, answer: Answer, now: Time) -> Option<&Task> {
        let mut task = self.open.remove(&number)?;
        task.took = now.saturating_sub(task.started);
        self.ended.push((task, answer));
        self.ended.last().map(|(task, _)| task)
    }
}

/// After a task has ended.
impl Tasks {
    /// Returns the events of ended tasks that the database has to be asked about.
    ///
    /// If `can_wait` agrees, it returns `None` for the rest of this beat, so that one query serves more tasks.
    pub(super) fn begin_check(
        &mut self,
        beat: Beat,
        can_wait: impl FnOnce(&[(Task, Answer)]) -> bool,
    ) -> Option<Vec<EventLocation>> {
        if self.ended.is_empty() || !self.checking.is_empty() || (self.checked_at == beat && can_wait(&self.ended)) {
            return None;
        }
        self.checked_at = beat;
        self.checking = take(&mut self.ended);
        let mut locations = Vec::new();
        for (task, answer) in &self.checking {
            match self.representative(task, answer) {
                Some(one_for_all) => locations.push(one_for_all),
                None => locations.extend(task.locations()),
            }
        }
        Some(locations)
    }

    /// Decides which events are done. `committed` has those of [`Tasks::begin_check`] that the database has as done.
    pub(super) fn finish_check(&mut self, committed: &HashSet<EventLocation>) -> Vec<Verdict> {
        take(&mut self.checking).into_iter().map(|(task, answer)| self.judge(task, answer, committed)).collect()
    }

    fn judge(&mut self, mut task: Task, answer: Answer, committed: &HashSet<EventLocation>) -> Verdict {
        let stands_for_all = self.representative(&task, &answer).is_some_and(|one| committed.contains(&one));
        for run in &mut task.runs {
            run.done =
                run.locations.iter().take_while(|location| stands_for_all || committed.contains(location)).count();
        }
        let verdict = Verdict::new(task, answer);
        let is_ticket_gone = match verdict.answer() {
            Answer::Returned => true,
            Answer::Done => verdict.is_done(),
            Answer::Failed(..) | Answer::Lost | Answer::Silence => false,
        };
        if !is_ticket_gone {
            self.remember_possibly_running(verdict.task());
        }
        verdict
    }

    /// Returns one event that stands for its whole task, so that the usual batch needs only one row of the query.
    ///
    /// A task commits all its events or none. So one event tells about all, unless an earlier task for some of them can
    /// have committed late. That is ruled out only for events of the stream that were never given out twice.
    fn representative(&self, task: &Task, answer: &Answer) -> Option<EventLocation> {
        let had_no_earlier_task = |location| match location {
            EventLocation::Stream(position) => !self.may_be_claimed_late.contains(&position.sequence),
            EventLocation::Stored(_) => false,
        };
        task.locations().next().filter(|_| *answer == Answer::Done && task.locations().all(had_no_earlier_task))
    }

    /// Remembers that the worker may still be at this task: it may claim its ticket late, or have a transaction open.
    ///
    /// [`Tasks::rows_to_keep`] then refuses a second effect, and [`Tasks::spared_from_ending`] has the transaction ended.
    fn remember_possibly_running(&mut self, task: &Task) {
        self.has_given_up = true;
        for location in task.locations() {
            // An event in a row needs no protection: the row is gone when it is done, and a claim needs that row.
            if let EventLocation::Stream(position) = location {
                self.may_be_claimed_late.insert(position.sequence);
            }
        }
    }

    /// Returns the sequences whose rows in `waljet.consumer_done` have to stay when the position moves to `to`.
    ///
    /// The other rows up to the position are deleted. But a worker that was frozen, or a thread that has timed out, can
    /// still claim its old ticket, and only the row refuses that second effect. These rows are deleted at the end
    /// of a [`series`], or by the next owner, whose epoch refuses all older tickets.
    pub(super) fn rows_to_keep(&mut self, to: u64) -> Vec<u64> {
        let later = self.may_be_claimed_late.split_off(&(to + 1));
        let passed = std::mem::replace(&mut self.may_be_claimed_late, later);
        self.kept.present.extend(&passed);
        passed.into_iter().collect()
    }

    /// Returns the open tasks, if the transactions of all other tasks have to be ended.
    ///
    /// That is needed if a task was given up, and its transaction may lock an event that is tried again.
    pub(super) fn spared_from_ending<M>(&self, flow: &Flow<M>) -> Option<Vec<u64>> {
        let matters = flow.running() > 0 || flow.has_stored();
        (self.has_given_up && matters).then(|| self.open.keys().copied().collect())
    }

    /// Returns whether a new owner has to take over.
    pub(super) fn is_worn_out(&self) -> bool {
        self.last_number >= MOST_TASKS
    }
}

/// What the other parts can ask.
impl Tasks {
    /// Returns a task, if it has no answer.
    pub(super) fn get(&self, number: u64) -> Option<&Task> {
        self.open.get(&number)
    }

    /// Returns the tasks that have no answer.
    pub(super) fn all_open(&self) -> impl Iterator<Item = &Task> {
        self.open.values()
    }

    /// Returns the tasks that have no verdict.
    pub(super) fn all(&self) -> impl Iterator<Item = &Task> {
        self.all_open().chain(self.ended.iter().chain(&self.checking).map(|(task, _)| task))
    }

    /// Panics unless the tasks have exactly the running events of the flow, but for so many of inherited jobs.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn check_invariants<M>(&self, flow: &Flow<M>, inherited: usize) {
        let mut keys = HashSet::new();
        for Run { key, locations, .. } in self.all().flat_map(|task| &task.runs) {
            assert!(keys.insert(key), "lane {key} is in two tasks");
            let first_events = flow.events_of(key).take(locations.len()).map(|event| event.location);
            assert!(first_events.eq(locations.iter().copied()), "a task does not have the first events of lane {key}");
        }
        assert_eq!(self.all().flat_map(Task::locations).count() + inherited, flow.running(), "the events in tasks");
    }
}

impl Task {
    /// Returns how long it has taken for each of its events, once it has ended.
    pub(super) fn time_for_event(&self) -> Duration {
        self.took / self.locations().count().max(1) as u32
    }

    /// Returns all its events.
    pub(super) fn locations(&self) -> impl Iterator<Item = EventLocation> {
        self.runs.iter().flat_map(|run| &run.locations).copied()
    }

    /// Returns the key and the first event of each of its lanes.
    pub(super) fn first_events(&self) -> impl Iterator<Item = (&str, EventLocation)> {
        self.runs.iter().filter_map(|run| Some((&*run.key, *run.locations.first()?)))
    }

    /// Returns whether a further event of one of its aggregates waits for its verdict.
    pub(super) fn holds_an_event_back<M>(&self, flow: &Flow<M>) -> bool {
        self.runs.iter().any(|run| flow.has_events_behind(&run.key, run.locations.len()))
    }

    /// Returns the beat after which it has timed out.
    fn last_beat(&self, worker: &Worker) -> Beat {
        let calls = if self.is_group { self.locations().count() as u32 } else { 1 };
        // The task may have spent a whole silence in its worker's socket.
        self.sent + (self.timeout * (calls + 1)).as_secs() + MARGIN + worker.extra_silence()
    }

    /// Returns what stands for its answer, if it will get none.
    fn overdue(&self, worker: &Worker, beat: Beat) -> Option<Answer> {
        if worker.is_given_up(beat) {
            Some(Answer::Silence)
        } else if worker.last_request().saturating_sub(self.listed) > HEARTBEAT || worker.has_ended(beat) {
            // The task or its answer got lost, or it arrived after its worker had ended.
            Some(Answer::Lost)
        } else if beat > self.last_beat(worker) {
            Some(Answer::timed_out(self.timeout))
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
    fn run(tasks: &mut Tasks, sequences: &[u64], answer: Answer) -> Vec<EventLocation> {
        let offer = Offer { batch: 9, ..Offer::default() };
        let work = |sequence: &u64| Work {
            key: "order".into(),
            location: event(*sequence),
            kind: "paid".into(),
            attempt: 1,
            is_last_attempt: false,
            message: Arc::new(()),
        };
        let runs = vec![sequences.iter().map(work).collect()];
        let number = tasks.open(("worker".into(), offer), runs, Terms::default(), Clock::default()).task;
        tasks.end(number, answer, Time::ZERO);
        tasks.begin_check(0, |_| false).unwrap()
    }

    fn done_events(tasks: &mut Tasks, committed: &[u64]) -> usize {
        tasks.finish_check(&committed.iter().copied().map(event).collect())[0].done_events()
    }

    #[test]
    fn only_the_database_makes_an_event_done() {
        let mut tasks = Tasks::default();
        run(&mut tasks, &[1], Answer::Done);
        assert_eq!(done_events(&mut tasks, &[]), 0);
        run(&mut tasks, &[1], Answer::Silence);
        assert_eq!(done_events(&mut tasks, &[1]), 1);
    }

    #[test]
    fn one_event_stands_for_a_batch_unless_an_earlier_task_may_have_committed_a_part() {
        let mut tasks = Tasks::default();
        assert_eq!(run(&mut tasks, &[1, 2], Answer::Done), [event(1)]);
        assert_eq!(done_events(&mut tasks, &[1]), 2);

        run(&mut tasks, &[3], Answer::Lost);
        assert_eq!(done_events(&mut tasks, &[]), 0);
        assert_eq!(run(&mut tasks, &[3, 4], Answer::Done), [event(3), event(4)]);
        assert_eq!(done_events(&mut tasks, &[3]), 1);
    }

    #[test]
    fn a_row_is_kept_for_each_ticket_that_may_still_be_claimed() {
        let mut tasks = Tasks::default();
        for (sequence, answer) in [(1, Answer::Done), (2, Answer::Returned), (3, Answer::Lost), (4, Answer::Silence)] {
            run(&mut tasks, &[sequence], answer);
            done_events(&mut tasks, &[sequence]);
        }
        assert_eq!(tasks.rows_to_keep(3), [3]);
        assert_eq!(tasks.rows_to_keep(9), [4]);
    }

    #[test]
    fn a_kept_row_outlasts_its_own_series_and_is_named_until_it_is_deleted() {
        let mut tasks = Tasks::default();
        for (sequence, kept, has_deleted) in [(1, &[][..], true), (2, &[1], false), (3, &[1, 2], true), (4, &[3], true)]
        {
            run(&mut tasks, &[sequence], Answer::Lost);
            done_events(&mut tasks, &[sequence]);
            assert!(tasks.series_to_end(1).is_none());
            tasks.rows_to_keep(sequence);
            let former = tasks.series_to_end(1).unwrap();
            assert_eq!((former.last_task, &former.kept[..]), (sequence - 1, kept));
            tasks.begin_series(has_deleted);
        }
    }

    #[test]
    fn a_series_waits_for_its_open_tasks_unless_their_events_are_stored() {
        for (location, can_end) in [(event(1), false), (EventLocation::Stored(1), true)] {
            let mut tasks = Tasks { last_number: 1, ..Tasks::default() };
            let runs = vec![Run { key: "order".into(), locations: vec![location], done: 0 }];
            tasks.open.insert(1, Task { runs, ..Task::default() });
            tasks.begin_series(true);
            assert_eq!(tasks.series_to_end(0).is_some(), can_end);
        }
    }

    #[test]
    fn a_check_waits_only_until_the_next_beat() {
        let mut tasks = Tasks::default();
        run(&mut tasks, &[1], Answer::Done);
        tasks.ended = take(&mut tasks.checking);
        assert_eq!(tasks.begin_check(0, |_| true), None);
        assert_eq!(tasks.begin_check(1, |_| true), Some(vec![event(1)]));
    }
}
