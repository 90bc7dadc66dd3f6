//! Which worker gets an event, and what its answer means.
//!
//! ```text
//! stream ──► intake ──► Flow ── assignment ──► worker ── answer, or silence ──► database ── verdict ──► Flow
//! ```
//!
//! A *task* is one event, a batch or a group, for one transaction of a worker. It comes with a *ticket*, a text that the worker
//! passes to `waljet.claim` in that transaction. The claim records the events as done, and fails if one is done
//! already. Two things keep each event to one effect, whatever a worker does:
//!
//! - **The database says whether an event is done**, not the worker: see [`verdict`].
//! - **The record that an event is done stays while an old ticket for it may still be claimed**: see
//!   [`Dispatch::rows_to_keep`].
//!
//! The other rules decide only when an event starts, and so cannot lose or repeat one: [`gate`] has the limits, pauses
//! and outages of a handler, and [`lookahead`] with [`supply`] keeps one handler from holding back another.

mod assignment;
mod census;
mod choice;
mod company;
mod demand;
mod gate;
mod handlers;
mod handover;
mod intake;
mod lookahead;
mod supply;
mod verdict;
mod workers;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

pub(crate) use self::assignment::Assignment;
use self::assignment::Leftovers;
use self::census::Tally;
use self::gate::{CounterId, Gate};
pub(crate) use self::gate::{GateId, Label, Quota};
pub(crate) use self::handlers::Patience;
pub(crate) use self::handover::Handover;
use self::handover::HandoverState;
use self::intake::Intake;
use self::lookahead::Lookahead;
pub(crate) use self::lookahead::Sighting;
use self::supply::Supply;
use self::verdict::FailureHistory;
pub(crate) use self::verdict::{Answer, CAUSES_OF_SILENCE};
use self::workers::{HEARTBEAT, Workers};
pub(crate) use self::workers::{Handler, WorkerAddress, WorkerOptions};
use crate::owner::database::{Declaration, DeclaredType};
use crate::owner::rules::{Arrived, Failure, Flow, Place, Read, Time};

/// About a second in which messages got through the broker. Silence is counted in beats, so that neither an outage of
/// the broker nor a dispatcher that was frozen makes a worker look dead.
pub(crate) type Beat = u64;

/// The rows of [`Dispatch::rows_to_keep`] pile up in `waljet.consumer_done`, and only the next owner may delete them.
/// So with this many, the owner gives the consumer up and takes it again when no task is open. With ten times as many,
/// it does so at once.
const MOST_KEPT_ROWS: usize = 10_000;
/// The database takes the number of a task as an `integer`.
const MOST_TASKS: u64 = 2_000_000_000;
/// What a task may take beyond its handler's time for each call and for the commit. A worker may wait 10 s for a claim,
/// and a handler without a transaction needs two of them.
const MARGIN: Beat = 25;

/// What a worker says.
#[derive(Debug)]
pub(crate) struct Request {
    pub(crate) concurrency: usize,
    pub(crate) options: WorkerOptions,
    /// The tasks that it has not answered.
    pub(crate) working: Vec<Listed>,
    pub(crate) answers: Vec<Answered>,
}

/// What a worker says about one task.
#[derive(Debug)]
pub(crate) struct Answered {
    pub(crate) task: u64,
    pub(crate) answer: Answer,
    /// The index of the event at which a group has failed.
    pub(crate) event: Option<usize>,
}

/// What the id of a task says.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Listed {
    /// `None` for a task of another owner.
    pub(crate) number: Option<u64>,
    pub(crate) label: Option<Label>,
}

/// What a new owner begins with.
#[derive(Debug)]
pub(crate) struct Beginning {
    pub(crate) declaration: Declaration,
    /// What the last owner has left, and how old that is.
    pub(crate) handover: Option<(Handover, Duration)>,
    /// The most events that are moved into the database, so that others can start.
    pub(crate) max_moved_events: usize,
    pub(crate) now: Time,
}

/// Events that a worker has a ticket for.
#[derive(Debug, Default)]
struct Task {
    number: u64,
    address: WorkerAddress,
    runs: Vec<Run>,
    /// Whether its handler is called for each event, and at which of them its worker says that it has failed.
    is_group: bool,
    failed_event: Option<usize>,
    /// Whether its event may have ended another worker: see [`FailureHistory::is_suspect`].
    is_suspect: bool,
    /// Its handler, and what it counts for there.
    gate: GateId,
    counter: CounterId,
    /// How many calls of its handler ran when it started, with itself.
    calls_at_start: usize,
    /// Whether it is to show if a handler that is down works again.
    is_trial: bool,
    timeout: Duration,
    started: Time,
    /// The time until its answer, once it has ended.
    took: Duration,
    sent: Beat,
    /// When its worker last said that it has it.
    listed: Beat,
}

impl Task {
    /// Returns all its events.
    fn places(&self) -> impl Iterator<Item = Place> {
        self.runs.iter().flat_map(|run| &run.places).copied()
    }

    /// Returns how often its handler is called.
    fn calls(&self) -> u32 {
        if self.is_group { self.places().count() as u32 } else { 1 }
    }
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
    /// Whether a worker has asked whose types the database has. Until then, no event is passed over.
    has_met_worker: bool,
    gates: BTreeMap<GateId, Gate>,
    /// How many calls with each label run that are no open tasks of this owner.
    inherited: HashMap<Label, usize>,
    /// What the workers ask for together, and what the declaration says.
    is_fair: bool,
    is_by_tenant: bool,
    patience: Option<Patience>,
    declared_attempts: u32,
    /// The pauses of operators, and how many runs of `waljet consumers resume` were acted on.
    paused_types: Vec<String>,
    resumes: i32,
    max_moved_events: usize,
    lookahead: Lookahead,
    supply: Supply,
    leftovers: Leftovers,
    handover: HandoverState,
    /// The workers that have to return the tasks in their queues.
    recalled: BTreeSet<WorkerAddress>,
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
    /// The time of the last request, beat or assignment.
    now: Time,
    /// When a worker last left, or none was there. A worker that only restarts comes back soon after this.
    last_departure: Beat,
    succeeded: u64,
    /// How many tasks in a row have failed because of a server or a worker.
    unavailable_in_a_row: u32,
    tally: Tally,
    /// Whether any task has ended whose transaction may still be open.
    has_given_up: bool,
}

impl<M> Dispatch<M> {
    pub(crate) fn new(flow: &mut Flow<M>, beginning: Beginning) -> Self {
        let Beginning { declaration, handover, max_moved_events, now } = beginning;
        let mut rules = Self {
            intake: Intake::new(declaration.types),
            late_types: BTreeSet::new(),
            workers: Workers::default(),
            has_met_worker: false,
            gates: BTreeMap::new(),
            inherited: HashMap::new(),
            is_fair: false,
            is_by_tenant: false,
            patience: None,
            declared_attempts: declaration.attempts,
            paused_types: Vec::new(),
            resumes: 0,
            max_moved_events,
            lookahead: Lookahead::default(),
            supply: Supply::default(),
            leftovers: Leftovers::default(),
            handover: HandoverState::default(),
            recalled: BTreeSet::new(),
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
            now,
            last_departure: 0,
            succeeded: 0,
            unavailable_in_a_row: 0,
            tally: Tally::default(),
            has_given_up: false,
        };
        if let Some((handover, age)) = handover {
            rules.inherit(flow, handover, age);
        }
        rules.set_retries(flow);
        rules.follow_operator(flow, declaration.pauses);
        rules
    }

    /// Takes a message from the stream, with the time of its event's commit.
    pub(crate) fn read(&mut self, flow: &mut Flow<M>, arrived: Arrived<M>, committed: i64) -> Read {
        self.intake.read(flow, arrived, committed)
    }

    /// Returns whether the declaration has to be read now. If so, answer with [`Dispatch::declared`].
    pub(crate) fn needs_declaration(&mut self, flow: &Flow<M>, beats_since: Beat) -> bool {
        // While events wait or run, an operator's pause and its end are noticed within a beat.
        let is_idle = self.intake.is_empty() && flow.running() + flow.ready_lanes() == 0;
        let is_urgent = self.has_met_worker && self.intake.is_urgent(flow);
        let needs = is_urgent || beats_since >= if is_idle { 3 } else { 1 };
        if needs && self.has_met_worker {
            self.intake.ask();
        }
        needs
    }

    /// Takes the declaration. Returns the types whose older events are skipped, each only once.
    pub(crate) fn declared(&mut self, flow: &mut Flow<M>, declaration: Declaration) -> Vec<String> {
        self.declared_attempts = declaration.attempts;
        self.set_retries(flow);
        self.follow_operator(flow, declaration.pauses);
        // Events of a dropped type must not wait for a worker any more.
        if self.intake.types.iter().any(|known| !declaration.types.contains(known)) {
            flow.wake();
        }
        let late = self.intake.decide(flow, declaration.types);
        late.into_iter().filter(|pattern| self.late_types.insert(pattern.clone())).collect()
    }

    /// Returns a type that may or may not count for an event that was read. The consumer has to stop then.
    pub(crate) fn unsure_type(&self) -> Option<&DeclaredType> {
        self.intake.unsure.as_ref()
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
        self.now = now;
        self.has_met_worker = self.has_met_worker || self.knows(&request.options.handlers);
        let known = self.workers.all.get(address);
        let (is_new, was_running) = (known.is_none(), known.is_some_and(workers::Worker::is_running));
        if known.is_some_and(|worker| self.beat - worker.heard > HEARTBEAT) {
            // The worker was blocked. What was sent to it meanwhile lies in its socket, so this request cannot list it.
            self.tasks.values_mut().filter(|task| task.address == *address).for_each(|task| task.listed = self.beat);
        }
        if self.workers.hear(address, &request, self.beat) {
            flow.wake();
        }
        self.follow_workers(flow);
        if is_new {
            self.welcome(flow, address);
        }
        let (listed, mut other_tasks, mut inherited) = (request.working.len(), 0, Vec::new());
        for Listed { number, label } in request.working {
            match number.and_then(|number| self.tasks.get_mut(&number)) {
                Some(task) => task.listed = self.beat,
                None => {
                    other_tasks += 1;
                    inherited.extend(label);
                }
            }
        }
        let mut finished = 0;
        for Answered { task: number, answer, event } in request.answers {
            if let Some(task) = self.tasks.get_mut(&number).filter(|task| task.address == *address) {
                task.failed_event = event.filter(|event| task.is_group && *event < task.places().count());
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
        let has_changed = was_running == worker.is_stopping();
        if worker.inherited != inherited {
            worker.inherited = inherited;
            self.count_inherited_calls();
        }
        has_changed
    }

    /// Nobody has received this task, nor the later ones of its worker.
    pub(crate) fn undelivered(&mut self, first: u64) {
        let Some(address) = self.tasks.get(&first).map(|task| task.address.clone()) else { return };
        if let Some(worker) = self.workers.all.get_mut(&address) {
            worker.is_unreachable = true;
        }
        let lost = self.tasks.range(first..).filter(|(_, task)| task.address == address);
        for number in lost.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.end(number, Answer::Lost);
        }
    }

    /// Messages get through again. Workers need time to connect, too.
    pub(crate) fn outage_is_over(&mut self) {
        self.workers.all.values_mut().for_each(|worker| worker.excuse(self.beat));
        self.tasks.values_mut().for_each(|task| task.listed = self.beat);
    }

    /// Gives up on silent workers and lost tasks, and notices that events are held back.
    ///
    /// Returns how many workers have become silent with tasks.
    pub(crate) fn beat(&mut self, flow: &mut Flow<M>, now: Time) -> usize {
        (self.beat, self.now) = (self.beat + 1, now);
        let beat = self.beat;
        let lost = self.workers.all.values().filter(|worker| worker.is_given_up(beat) && worker.tasks > 0).count();
        let overdue = self.tasks.iter().filter_map(|(number, task)| Some((*number, self.overdue(task)?)));
        for (number, answer) in overdue.collect::<Vec<_>>() {
            self.end(number, answer);
        }
        if self.workers.notice_silence(beat) || self.workers.running().next().is_none() {
            self.last_departure = beat;
        }
        self.follow_workers(flow);
        self.tend_gates(flow);
        self.watch_progress(flow);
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
            Some(Answer::Lost)
        } else if self.beat - task.sent
            > (task.timeout * (task.calls() + 1)).as_secs() + MARGIN + worker.extra_silence()
        {
            // The task may have spent a whole silence in its worker's socket.
            Some(Answer::timed_out(task.timeout))
        } else {
            None
        }
    }

    /// Takes an answer. What it means is decided when the database was asked.
    pub(crate) fn end(&mut self, number: u64, answer: Answer) {
        let Some(mut task) = self.tasks.remove(&number) else { return };
        if let Some(worker) = self.workers.all.get_mut(&task.address) {
            worker.tasks -= 1;
            worker.suspects -= usize::from(task.is_suspect);
        }
        task.took = self.now.saturating_sub(task.started);
        if let Some(gate) = self.gates.get_mut(&task.gate) {
            gate.end(task.counter);
            // The provider has asked for the pause, so it does not wait for the database.
            if let Answer::Failed(Failure::RetryLater { after, pause: true }, _) = answer {
                gate.pause(task.counter, self.now + after);
                self.close(task.gate);
            }
        }
        self.ended.push((task, answer));
    }

    /// A gate has closed unexpectedly. Its tasks that have not started have to come back, and a successor has to know.
    fn close(&mut self, gate: GateId) {
        let own = self.tasks.values().filter(|task| task.gate == gate);
        self.recalled.extend(own.map(|task| task.address.clone()));
        (self.handover.is_outdated, self.supply.is_wanted) = (true, true);
    }

    /// Returns the workers that have to return the tasks in their queues, before they get further ones.
    pub(crate) fn take_recalls(&mut self) -> BTreeSet<WorkerAddress> {
        std::mem::take(&mut self.recalled)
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
}

/// Returns a hash that is the same in all processes and versions: FNV-1a.
pub(crate) fn stable_hash(text: &str) -> u64 {
    text.bytes().fold(0xcbf2_9ce4_8422_2325, |hash, byte| (hash ^ u64::from(byte)).wrapping_mul(0x0100_0000_01b3))
}
