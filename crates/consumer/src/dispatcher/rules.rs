//! Which worker gets an event, and what its answer means.
//!
//! ```text
//! stream ──► intake ──► Flow ── assignment ──► worker ── answer, or silence ──► database ── verdict ──► Flow
//! ```
//!
//! Two rules keep each event to one effect, whatever a worker does:
//!
//! 1. **The database says whether an event is done**, not the worker: see [`Dispatch::checked`].
//! 2. **The row of an event stays while a ticket for it may still be claimed**: see [`Dispatch::keep`].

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
pub(crate) use self::verdict::Answer;
use self::verdict::Trouble;
pub(crate) use self::workers::{Handler, Inbox};
use self::workers::{SILENT, Workers};
use crate::owner::database::{Census, Declaration};
use crate::owner::rules::{Arrived, Flow, Read, Ticket, Time};

/// About a second in which messages got through the broker. Silence is counted in beats, so that neither an outage of
/// the broker nor a dispatcher that was frozen makes a worker look dead.
pub(crate) type Beat = u64;

/// With so many rows of rule 2, the owner starts anew when no task is open; with ten times as many, at once.
const KEPT_ROWS: usize = 10_000;
/// The database takes the number of a task as an `integer`.
const MOST_TASKS: u64 = 2_000_000_000;
/// What a task may take beyond its handler's time and as long a wait for a connection.
const MARGIN: Beat = 10;

/// What a worker says.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) concurrency: usize,
    pub(crate) handlers: Vec<Handler>,
    /// The tasks that it has not answered; `None` for one of another owner.
    pub(crate) working: Vec<Option<u64>>,
    pub(crate) answers: Vec<(u64, Answer)>,
}

/// Events that a worker has a ticket for.
#[derive(Debug)]
struct Task {
    inbox: Inbox,
    /// The first events of some lanes.
    runs: Vec<(Arc<str>, Vec<Ticket>)>,
    is_suspect: bool,
    timeout: Duration,
    sent: Beat,
    /// When its worker last said that it has it.
    listed: Beat,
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
    troubles: HashMap<Arc<str>, Trouble>,
    /// The sequences after the stored position for which a ticket may still be claimed, and how many lie before it.
    doubtful: BTreeSet<u64>,
    kept: usize,
    beat: Beat,
    /// When a worker last left, or none was there.
    settled: Beat,
    succeeded: u64,
    failed: u64,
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
            troubles: HashMap::new(),
            doubtful: BTreeSet::new(),
            kept: 0,
            beat: 0,
            settled: 0,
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
    pub(crate) fn is_first_in_beat(&self, inbox: &str) -> bool {
        self.workers.all.get(inbox).is_none_or(|worker| worker.heard < self.beat)
    }

    /// Takes a worker's request. Returns whether the worker is new, or stops.
    pub(crate) fn hear(&mut self, flow: &mut Flow<M>, inbox: &Inbox, request: Request, now: Time) -> bool {
        let was_running = self.workers.all.get(inbox).is_some_and(|worker| !worker.is_stopping());
        if self.workers.hear(inbox, request.concurrency, request.handlers, self.beat) {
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
            if self.tasks.get(&number).is_some_and(|task| task.inbox == *inbox) {
                finished += usize::from(answer == Answer::Done);
                self.end(number, answer);
            }
        }
        let Some(worker) = self.workers.all.get_mut(inbox) else { return false };
        (worker.listed, worker.other_tasks) = (listed, other_tasks);
        (0..finished).for_each(|_| worker.has_finished_a_task(now));
        if worker.is_stopping() {
            self.settled = self.beat;
        }
        was_running == worker.is_stopping()
    }

    /// Nobody has received this task, nor the later ones of its worker.
    pub(crate) fn undelivered(&mut self, first: u64) {
        let Some(inbox) = self.tasks.get(&first).map(|task| task.inbox.clone()) else { return };
        if let Some(worker) = self.workers.all.get_mut(&inbox) {
            worker.is_unreachable = true;
        }
        let lost = self.tasks.range(first..).filter(|(_, task)| task.inbox == inbox);
        for number in lost.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.end(number, Answer::Returned);
        }
    }

    /// Messages get through again. Workers need time to connect, too.
    pub(crate) fn outage_is_over(&mut self) {
        self.workers.all.values_mut().for_each(|worker| worker.heard = self.beat);
        self.tasks.values_mut().for_each(|task| task.listed = self.beat);
    }

    /// Gives up on silent workers and lost tasks, and makes room if workers are idle because nothing can be read.
    ///
    /// Returns how many workers have become silent with tasks.
    pub(crate) fn beat(&mut self, flow: &mut Flow<M>, now: Time) -> usize {
        self.beat += 1;
        let beat = self.beat;
        let lost = self.workers.all.values().filter(|worker| beat - worker.heard > SILENT && worker.tasks > 0).count();
        let overdue = self.tasks.iter().filter_map(|(number, task)| Some((*number, self.overdue(task)?)));
        for (number, answer) in overdue.collect::<Vec<_>>() {
            self.end(number, answer);
        }
        let silent = self.workers.all.iter().filter(|(_, worker)| beat - worker.heard > SILENT);
        for inbox in silent.map(|(inbox, _)| inbox.clone()).collect::<Vec<_>>() {
            self.workers.remove(&inbox);
            self.settled = beat;
        }
        if self.workers.running().next().is_none() {
            self.settled = beat;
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
        let worker = self.workers.all.get(&task.inbox)?;
        let has_ended = worker.is_stopping() && worker.listed == 0 && self.beat - worker.heard > 1;
        if self.beat - worker.heard > SILENT {
            Some(Answer::Silence)
        } else if worker.heard.saturating_sub(task.listed) > 2 || has_ended {
            // The task or its answer got lost, or it arrived after its worker had ended.
            Some(Answer::Returned)
        } else if self.beat - task.sent > 2 * task.timeout.as_secs() + MARGIN {
            Some(Answer::timed_out(task.timeout))
        } else {
            None
        }
    }

    /// Takes an answer. What it means is decided when the database was asked.
    pub(crate) fn end(&mut self, number: u64, answer: Answer) {
        let Some(task) = self.tasks.remove(&number) else { return };
        if let Some(worker) = self.workers.all.get_mut(&task.inbox) {
            worker.tasks -= 1;
            worker.suspects -= usize::from(task.is_suspect);
        }
        self.ended.push((task, answer));
    }

    /// Rule 2: returns the sequences up to a new position whose rows have to stay.
    ///
    /// A worker that was frozen, or a thread that has timed out, can still claim its ticket, and only the row refuses
    /// it. The next owner deletes these rows, since its epoch refuses all older tickets.
    pub(crate) fn keep(&mut self, to: u64) -> Vec<u64> {
        let later = self.doubtful.split_off(&(to + 1));
        let kept = std::mem::replace(&mut self.doubtful, later);
        self.kept += kept.len();
        kept.into_iter().collect()
    }

    /// Returns whether a new owner has to take over, which may be this process.
    pub(crate) fn is_worn_out(&self, flow: &Flow<M>) -> bool {
        self.last_task >= MOST_TASKS || self.kept >= if flow.running() == 0 { KEPT_ROWS } else { 10 * KEPT_ROWS }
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
        }
    }
}
