//! Which worker gets an event, and what its answer means.
//!
//! ```text
//! stream ──► intake ──► Flow ── assignment ──► worker ── answer, or silence ──► database ── verdict ──► Flow
//! ```
//!
//! A *task* is one event, or a batch, for one transaction of a worker. It comes with a *ticket*, a text that the worker
//! passes to `waljet.claim` in that transaction. The claim records the events as done, and fails if one is done
//! already. Two things keep each event to one effect, whatever a worker does:
//!
//! - **The database says whether an event is done**, not the worker: see [`verdict`].
//! - **The record that an event is done stays while an old ticket for it may still be claimed**: see
//!   [`Dispatch::rows_to_keep`].

mod assignment;
mod demand;
mod intake;
mod verdict;
mod workers;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use waljet_event::matches_pattern;

pub(crate) use self::assignment::Assignment;
use self::intake::Intake;
use self::verdict::FailureHistory;
pub(crate) use self::verdict::{Answer, CAUSES_OF_SILENCE};
use self::workers::{HEARTBEAT, Workers};
pub(crate) use self::workers::{Handler, WorkerAddress};
use crate::owner::database::{Census, Declaration};
use crate::owner::rules::{Arrived, Flow, Place, Read, Time};

/// About a second in which messages got through the broker. Silence is counted in beats, so that neither an outage of
/// the broker nor a dispatcher that was frozen makes a worker look dead.
pub(crate) type Beat = u64;

/// The rows of [`Dispatch::rows_to_keep`] pile up in `waljet.consumer_done`, and only the next owner may delete them.
/// So with this many, the owner gives the consumer up and takes it again when no task is open. With ten times as many,
/// it does so at once.
const MOST_KEPT_ROWS: usize = 10_000;
/// The database takes the number of a task as an `integer`.
const MOST_TASKS: u64 = 2_000_000_000;
/// What a task may take beyond twice its handler's time. A worker may wait 10 s for a claim, and a handler without a
/// transaction needs two of them.
const MARGIN: Beat = 25;

/// What a worker says.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) concurrency: usize,
    /// For how long it keeps its tasks without a request.
    pub(crate) max_silence: Duration,
    pub(crate) handlers: Vec<Handler>,
    /// The tasks that it has not answered; `None` for one of another owner.
    pub(crate) working: Vec<Option<u64>>,
    pub(crate) answers: Vec<(u64, Answer)>,
}

/// Events that a worker has a ticket for.
#[derive(Debug)]
struct Task {
    address: WorkerAddress,
    runs: Vec<Run>,
    /// Whether its event may have ended another worker: see [`FailureHistory::is_suspect`].
    is_suspect: bool,
    timeout: Duration,
    sent: Beat,
    /// When its worker last said that it has it.
    listed: Beat,
}

/// The events that a task has of one aggregate: the first ones of its lane, in order.
#[derive(Debug)]
struct Run {
    key: Arc<str>,
    places: Vec<Place>,
}

/// The workers of one owner, and their tasks.
#[derive(Debug)]
pub(crate) struct Dispatch<M> {
    intake: Intake<M>,
    /// The types that were reported as declared after some of their events.
    late_types: BTreeSet<String>,
    workers: Workers,
    tasks: BTreeMap<u64, Task>,
    last_task: u64,
    /// The tasks about which the database has to be asked, and those about which it is being asked.
    ended: Vec<(Task, Answer)>,
    checking: Vec<(Task, Answer)>,
    checked_at: Beat,
    /// After the last assignments, no worker could take another task.
    are_all_busy: bool,
    /// By the key of the lane whose first event has failed.
    failure_histories: HashMap<Arc<str>, FailureHistory>,
    /// The sequences after the stored position for which the ticket of an ended task may still be claimed.
    may_be_claimed_late: BTreeSet<u64>,
    /// How many rows [`Dispatch::rows_to_keep`] has returned so far.
    kept_rows: usize,
    beat: Beat,
    /// When a worker last left, or none was there. A worker that only restarts comes back soon after this.
    last_departure: Beat,
    succeeded: u64,
    failed: u64,
    /// Whether any task has ended whose transaction may still be open.
    has_given_up: bool,
}

impl<M> Dispatch<M> {
    pub(crate) fn new(flow: &mut Flow<M>, declaration: Declaration) -> Self {
        flow.limits.retries.attempts = declaration.attempts;
        Self {
            intake: Intake::new(declaration.types),
            late_types: BTreeSet::new(),
            workers: Workers::default(),
            tasks: BTreeMap::new(),
            last_task: 0,
            ended: Vec::new(),
            checking: Vec::new(),
            checked_at: 0,
            are_all_busy: false,
            failure_histories: HashMap::new(),
            may_be_claimed_late: BTreeSet::new(),
            kept_rows: 0,
            beat: 0,
            last_departure: 0,
            succeeded: 0,
            failed: 0,
            has_given_up: false,
        }
    }

    /// Takes a message from the stream, with the time of its event's commit.
    pub(crate) fn read(&mut self, flow: &mut Flow<M>, arrived: Arrived<M>, committed: i64) -> Read {
        self.intake.read(flow, arrived, committed)
    }

    /// Returns whether the declaration has to be read now. If so, answer with [`Dispatch::declared`].
    pub(crate) fn needs_declaration(&mut self, flow: &Flow<M>, beats_since: Beat) -> bool {
        let needs = self.intake.is_urgent(flow) || beats_since >= if self.intake.is_empty() { 3 } else { 1 };
        if needs {
            self.intake.ask();
        }
        needs
    }

    /// Takes the declaration. Returns the types whose older events are skipped, each only once.
    pub(crate) fn declared(&mut self, flow: &mut Flow<M>, declaration: Declaration) -> Vec<String> {
        flow.limits.retries.attempts = declaration.attempts;
        // Events of a dropped type must not wait for a worker any more.
        if self.intake.types.iter().any(|known| !declaration.types.contains(known)) {
            flow.wake();
        }
        let late = self.intake.decide(flow, declaration.types);
        late.into_iter().filter(|pattern| self.late_types.insert(pattern.clone())).collect()
    }

    /// Returns whether all types of these handlers are declared.
    pub(crate) fn knows(&self, handlers: &[Handler]) -> bool {
        let is_known = |pattern: &String| self.intake.types.iter().any(|declared| declared.pattern == *pattern);
        handlers.iter().flat_map(|handler| &handler.types).all(is_known)
    }

    /// Returns whether this worker has sent no request since the last beat.
    pub(crate) fn is_first_in_beat(&self, address: &str) -> bool {
        self.workers.all.get(address).is_none_or(|worker| worker.heard < self.beat)
    }

    /// Takes a worker's request. Returns whether the worker is new, is back, or stops.
    pub(crate) fn hear(&mut self, flow: &mut Flow<M>, address: &WorkerAddress, request: Request, now: Time) -> bool {
        let known = self.workers.all.get(address);
        let was_running = known.is_some_and(workers::Worker::is_running);
        if known.is_some_and(|worker| self.beat - worker.heard > HEARTBEAT) {
            // The worker was blocked. What was sent to it meanwhile lies in its socket, so this request cannot list it.
            self.tasks.values_mut().filter(|task| task.address == *address).for_each(|task| task.listed = self.beat);
        }
        if self.workers.hear(address, &request, self.beat) {
            flow.wake();
        }
        let (listed, mut other_tasks) = (request.working.len(), 0);
        for number in request.working {
            match number.and_then(|number| self.tasks.get_mut(&number)) {
                Some(task) => task.listed = self.beat,
                None => other_tasks += 1,
            }
        }
        let mut finished = 0;
        for (number, answer) in request.answers {
            if self.tasks.get(&number).is_some_and(|task| task.address == *address) {
                finished += usize::from(answer == Answer::Done);
                self.end(number, answer);
            }
        }
        let Some(worker) = self.workers.all.get_mut(address) else { return false };
        (worker.listed, worker.other_tasks) = (listed, other_tasks);
        (0..finished).for_each(|_| worker.has_finished_a_task(now));
        if worker.is_stopping() {
            self.last_departure = self.beat;
        }
        was_running == worker.is_stopping()
    }

    /// Nobody has received this task, nor the later ones of its worker.
    pub(crate) fn undelivered(&mut self, first: u64) {
        let Some(address) = self.tasks.get(&first).map(|task| task.address.clone()) else { return };
        if let Some(worker) = self.workers.all.get_mut(&address) {
            worker.is_unreachable = true;
        }
        let lost = self.tasks.range(first..).filter(|(_, task)| task.address == address);
        for number in lost.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.end(number, Answer::Returned);
        }
    }

    /// Messages get through again. Workers need time to connect, too.
    pub(crate) fn outage_is_over(&mut self) {
        self.workers.all.values_mut().for_each(|worker| worker.excuse(self.beat));
        self.tasks.values_mut().for_each(|task| task.listed = self.beat);
    }

    /// Gives up on silent workers and lost tasks, and makes room if workers are idle because nothing can be read.
    ///
    /// Returns how many workers have become silent with tasks.
    pub(crate) fn beat(&mut self, flow: &mut Flow<M>, now: Time) -> usize {
        self.beat += 1;
        let beat = self.beat;
        let lost = self.workers.all.values().filter(|worker| worker.is_given_up(beat) && worker.tasks > 0).count();
        let overdue = self.tasks.iter().filter_map(|(number, task)| Some((*number, self.overdue(task)?)));
        for (number, answer) in overdue.collect::<Vec<_>>() {
            self.end(number, answer);
        }
        if self.workers.notice_silence(beat) || self.workers.running().next().is_none() {
            self.last_departure = beat;
        }
        // If all workers are ailing, this could move the whole stream into the database. The flow makes room slowly.
        let has_free_place = |worker: &workers::Worker| worker.load(beat, now).is_some_and(|load| load < 1000);
        if flow.is_full() && self.workers.running().any(|(_, worker)| has_free_place(worker) && !worker.is_ailing()) {
            flow.clear_the_way();
        }
        lost
    }

    /// Returns the answer for a task that will get none.
    fn overdue(&self, task: &Task) -> Option<Answer> {
        let worker = self.workers.all.get(&task.address)?;
        let has_ended = worker.is_stopping() && worker.listed == 0 && self.beat - worker.heard > 1;
        if worker.is_given_up(self.beat) {
            Some(Answer::Silence)
        } else if worker.heard.saturating_sub(task.listed) > HEARTBEAT || has_ended {
            // The task or its answer got lost, or it arrived after its worker had ended.
            Some(Answer::Returned)
        } else if self.beat - task.sent > 2 * task.timeout.as_secs() + MARGIN + worker.extra_silence() {
            // The task may have spent a whole silence in its worker's socket.
            Some(Answer::timed_out(task.timeout))
        } else {
            None
        }
    }

    /// Takes an answer. What it means is decided when the database was asked.
    pub(crate) fn end(&mut self, number: u64, answer: Answer) {
        let Some(task) = self.tasks.remove(&number) else { return };
        if let Some(worker) = self.workers.all.get_mut(&task.address) {
            worker.tasks -= 1;
            worker.suspects -= usize::from(task.is_suspect);
        }
        self.ended.push((task, answer));
    }

    /// Returns the sequences whose rows in `waljet.consumer_done` have to stay when the position moves to `to`.
    ///
    /// The other rows up to the position are deleted. But a worker that was frozen, or a thread that has timed out, can
    /// still claim its old ticket, and only the row refuses that second effect. The next owner deletes these rows,
    /// since its epoch refuses all older tickets.
    pub(crate) fn rows_to_keep(&mut self, to: u64) -> Vec<u64> {
        let later = self.may_be_claimed_late.split_off(&(to + 1));
        let passed = std::mem::replace(&mut self.may_be_claimed_late, later);
        self.kept_rows += passed.len();
        passed.into_iter().collect()
    }

    /// Returns whether a new owner has to take over, which may be this process.
    pub(crate) fn is_worn_out(&self, flow: &Flow<M>) -> bool {
        self.last_task >= MOST_TASKS
            || self.kept_rows >= if flow.running() == 0 { MOST_KEPT_ROWS } else { 10 * MOST_KEPT_ROWS }
    }

    /// Returns the tasks whose transactions may stay open, if any other task can have one.
    pub(crate) fn open_tasks(&self, flow: &Flow<M>) -> Option<Vec<u64>> {
        let matters = flow.running() > 0 || flow.has_stored();
        (self.has_given_up && matters).then(|| self.tasks.keys().copied().collect())
    }

    /// Returns the number of the newest task.
    pub(crate) fn last_task(&self) -> u64 {
        self.last_task
    }

    pub(crate) fn census(&self) -> Census {
        // A pattern covers another one if it matches its text.
        let is_served = |declared: &str| self.workers.patterns().any(|pattern| matches_pattern(pattern, declared));
        let declared = self.intake.types.iter().map(|declared| &declared.pattern);
        Census {
            workers: self.workers.running().count(),
            idle_workers: self.workers.running().filter(|(_, worker)| worker.tasks + worker.other_tasks == 0).count(),
            tasks: self.tasks.len(),
            unserved_types: declared.filter(|pattern| !is_served(pattern)).cloned().collect(),
            succeeded: self.succeeded,
            failed: self.failed,
            ..Census::default()
        }
    }
}
