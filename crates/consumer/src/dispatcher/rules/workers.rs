//! The workers of a consumer: which ones there are, what they handle, and how much they can take.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use waljet_event::{Rate, matches_pattern};

use super::{Beat, GateId, Label, Patience, Quota, Request, stable_hash};
use crate::owner::rules::Time;
use crate::protocol::DEFAULT_SILENCE;

/// A worker sends a request at least once in so many beats.
pub(super) const HEARTBEAT: Beat = 2;
/// After so many beats without a request, it gets no tasks.
const ABSENT: Beat = 3;
/// After so many, it does not count as a worker. Its tasks go to others, unless it has asked for a longer silence.
const SILENT: Beat = DEFAULT_SILENCE.as_secs();
/// A worker may be broken after so many failures in a row.
const AILING: u32 = 3;
/// A worker's speed is measured over this time.
const PERIOD: Duration = Duration::from_millis(50);
/// It gets ahead what it does in one of so many parts of that time, which hides the way to it and back, and
/// lets many tasks share a message.
const AHEAD: usize = 2;
/// But at most so many tasks for each that it runs.
const MOST_AHEAD: usize = 4;
/// An event that a worker may keep for longer is stored first. In the stream, it would hold back the position.
const SLOW: Duration = Duration::from_secs(30);
/// For how many types the routes are remembered.
const REMEMBERED_KINDS: usize = 1_000;

/// The reply subject of a worker's requests. Tasks are sent there, and it tells one worker from another.
pub(crate) type WorkerAddress = Arc<str>;

/// A handler of a worker.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Handler {
    pub(crate) types: Vec<String>,
    pub(crate) timeout: Duration,
    /// The most events of a task.
    pub(crate) batch: usize,
    /// Whether they are a group: the handler is called for each of them, and not once for all.
    pub(crate) has_groups: bool,
    /// Handlers with the same name have the same gate, and so share their limits.
    pub(crate) gate: GateId,
    pub(crate) quota: Quota,
}

impl Handler {
    /// Returns one without limits, which is known by its types.
    pub(crate) fn new(types: Vec<String>, timeout: Duration, batch: usize) -> Self {
        Self { gate: stable_hash(&types.join(", ")), types, timeout, batch, has_groups: false, quota: Quota::default() }
    }
}

/// What a worker asks for in each of its requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct WorkerOptions {
    pub(crate) handlers: Vec<Handler>,
    /// For how long it keeps its tasks without a request.
    pub(crate) max_silence: Duration,
    pub(crate) is_fair: bool,
    /// Without it, the attempts of the declaration count.
    pub(crate) patience: Option<Patience>,
}

impl Default for WorkerOptions {
    fn default() -> Self {
        Self { handlers: Vec::new(), max_silence: DEFAULT_SILENCE, is_fair: false, patience: None }
    }
}

/// Who processes a type.
#[derive(Debug)]
pub(super) struct Route {
    /// The workers that have a handler for it, busy or not. There is at least one.
    pub(super) offers: Vec<Offer>,
    pub(super) gate: GateId,
    /// Whether its events are stored before they start.
    pub(super) must_store: bool,
}

/// The handler with which a worker would process a type.
#[derive(Clone, Debug)]
pub(super) struct Offer {
    pub(super) address: WorkerAddress,
    pub(super) handler: usize,
    pub(super) timeout: Duration,
    pub(super) batch: usize,
    pub(super) has_groups: bool,
}

#[derive(Debug, Default)]
pub(super) struct Worker {
    pub(super) options: WorkerOptions,
    pub(super) concurrency: usize,
    /// The beat of its last request.
    pub(super) heard: Beat,
    /// It has been silent for more than [`SILENT`], and is remembered only because it may keep its tasks for longer.
    is_away: bool,
    /// Nobody listens at its address.
    pub(super) is_unreachable: bool,
    /// Its unanswered tasks.
    pub(super) tasks: usize,
    /// Tasks that it still works on, and that a former owner has sent or this one has given up.
    pub(super) other_tasks: usize,
    /// The labels of those of them that have one.
    pub(super) inherited: Vec<Label>,
    /// How many tasks its last request has listed.
    pub(super) listed: usize,
    /// Those of its tasks whose event may have ended another worker.
    pub(super) suspects: usize,
    /// Its failures in a row.
    pub(super) failures: u32,
    /// The beat of its last task.
    pub(super) served: Option<Beat>,
    /// The last period in which it finished a task, with the tasks of that period and of the one before.
    finished: (u128, usize, usize),
}

impl Worker {
    /// Returns the index of the handler for a type.
    pub(super) fn handler(&self, kind: &str) -> Option<usize> {
        self.options
            .handlers
            .iter()
            .position(|handler| handler.types.iter().any(|pattern| matches_pattern(pattern, kind)))
    }

    pub(super) fn is_ailing(&self) -> bool {
        self.failures >= AILING
    }

    pub(super) fn is_stopping(&self) -> bool {
        self.concurrency == 0
    }

    /// Returns whether its handlers count when the dispatcher asks who could take an event.
    pub(super) fn is_running(&self) -> bool {
        !self.is_stopping() && !self.is_away
    }

    /// Returns by how many beats it may be silent for longer than other workers.
    pub(super) fn extra_silence(&self) -> Beat {
        (self.options.max_silence.as_millis().div_ceil(1000) as Beat).saturating_sub(SILENT)
    }

    /// Returns whether it has been silent for so long that it loses its tasks.
    pub(super) fn is_given_up(&self, beat: Beat) -> bool {
        beat - self.heard > SILENT + self.extra_silence()
    }

    /// Gives it the usual time to connect after an outage of the broker.
    pub(super) fn excuse(&mut self, beat: Beat) {
        // A long silence does not begin anew. Short outages could otherwise leave tasks with a dead worker for ever.
        self.heard = if self.is_away { self.heard.max(beat.saturating_sub(self.extra_silence())) } else { beat };
    }

    /// Returns how busy it is, in thousandths of its concurrency. `None` if it can take no task.
    pub(super) fn load(&self, beat: Beat, now: Time) -> Option<usize> {
        let ahead = (self.finished_in(period(now)).1 / AHEAD).min(MOST_AHEAD * self.concurrency);
        let tasks = self.tasks + self.other_tasks;
        let is_present = !self.is_unreachable && beat - self.heard <= ABSENT;
        (is_present && tasks < self.concurrency + ahead).then(|| 1000 * tasks / self.concurrency)
    }

    /// Returns whether it would start a further task at once.
    pub(super) fn has_free_place(&self, beat: Beat, now: Time) -> bool {
        self.free_places(beat, now) > 0
    }

    /// Returns how many further tasks it would start at once.
    pub(super) fn free_places(&self, beat: Beat, now: Time) -> usize {
        self.load(beat, now).map_or(0, |_| self.concurrency.saturating_sub(self.tasks + self.other_tasks))
    }

    pub(super) fn has_finished_a_task(&mut self, now: Time) {
        let (current, before) = self.finished_in(period(now));
        self.finished = (period(now), current + 1, before);
    }

    /// Returns the tasks of a period, and of the one before it.
    fn finished_in(&self, period: u128) -> (usize, usize) {
        match self.finished {
            (last, current, before) if last == period => (current, before),
            (last, current, _) if last + 1 == period => (0, current),
            _ => (0, 0),
        }
    }
}

fn period(now: Time) -> u128 {
    now.as_millis() / PERIOD.as_millis()
}

/// All workers that send requests, and the silent ones that still have tasks.
#[derive(Debug, Default)]
pub(super) struct Workers {
    pub(super) all: BTreeMap<WorkerAddress, Worker>,
    routes: HashMap<Arc<str>, Option<Arc<Route>>>,
    /// Whether the running workers or their options have changed since [`Workers::take_change`].
    has_changed: bool,
}

impl Workers {
    /// Records what a request says about its worker. Returns whether it has a type that no other one has.
    pub(super) fn hear(&mut self, address: &WorkerAddress, request: &Request, beat: Beat) -> bool {
        let &Request { concurrency, ref options, .. } = request;
        let is_same = |worker: &Worker| worker.options == *options && worker.is_running() == (concurrency > 0);
        let is_same = self.all.get(address).is_some_and(is_same);
        let is_new = |pattern: &String| !self.patterns().any(|known| known == pattern);
        let mut types = options.handlers.iter().flat_map(|handler| &handler.types);
        let adds_a_type = !is_same && concurrency > 0 && types.any(is_new);
        let worker = self.all.entry(address.clone()).or_default();
        if !is_same {
            worker.options = options.clone();
            self.routes.clear();
            self.has_changed = true;
        }
        (worker.concurrency, worker.heard) = (concurrency, beat);
        (worker.is_away, worker.is_unreachable) = (false, false);
        adds_a_type
    }

    /// Stops counting on silent workers, and forgets those without tasks. Returns whether any has just become silent.
    pub(super) fn notice_silence(&mut self, beat: Beat) -> bool {
        let mut has_any_left = false;
        self.all.retain(|_, worker| {
            if !worker.is_away && beat - worker.heard > SILENT {
                (worker.is_away, has_any_left) = (true, true);
            }
            !worker.is_away || worker.tasks > 0
        });
        if has_any_left {
            self.routes.clear();
            self.has_changed = true;
        }
        has_any_left
    }

    pub(super) fn take_change(&mut self) -> bool {
        std::mem::take(&mut self.has_changed)
    }

    /// Returns those that neither stop nor are silent.
    pub(super) fn running(&self) -> impl Iterator<Item = (&WorkerAddress, &Worker)> {
        self.all.iter().filter(|(_, worker)| worker.is_running())
    }

    /// Returns whether a handler of one of them takes several events at once.
    pub(super) fn have_batches(&self) -> bool {
        self.running().flat_map(|(_, worker)| &worker.options.handlers).any(|handler| handler.batch > 1)
    }

    /// Returns the types of their handlers.
    pub(super) fn patterns(&self) -> impl Iterator<Item = &String> {
        self.running().flat_map(|(_, worker)| &worker.options.handlers).flat_map(|handler| &handler.types)
    }

    /// Returns who processes a type, if anybody does.
    pub(super) fn route(&mut self, kind: &Arc<str>) -> Option<Arc<Route>> {
        if let Some(route) = self.routes.get(kind) {
            return route.clone();
        }
        if self.routes.len() >= REMEMBERED_KINDS {
            self.routes.clear();
        }
        let route = self.find_route(kind).map(Arc::new);
        self.routes.insert(kind.clone(), route.clone());
        route
    }

    fn find_route(&self, kind: &str) -> Option<Route> {
        let (mut offers, mut handlers, mut must_store) = (Vec::new(), Vec::new(), false);
        for (address, worker) in self.running() {
            let Some(index) = worker.handler(kind) else { continue };
            let handler = &worker.options.handlers[index];
            offers.push(Offer {
                address: address.clone(),
                handler: index,
                timeout: handler.timeout,
                batch: handler.batch,
                has_groups: handler.has_groups,
            });
            must_store |= handler.timeout.max(worker.options.max_silence) > SLOW;
            handlers.push(handler);
        }
        // During a deployment, the workers may have different handlers for the type. The strictest one decides.
        let strictness = |Handler { quota, gate, .. }: &&Handler| {
            (quota.rate.map(Rate::interval), quota.max_running.map(Reverse), *gate)
        };
        Some(Route { offers, gate: handlers.into_iter().max_by_key(strictness)?.gate, must_store })
    }
}
