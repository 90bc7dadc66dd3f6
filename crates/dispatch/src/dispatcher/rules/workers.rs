//! The workers of a consumer: which ones are alive, what they handle, and whether they have room.

mod pool;
mod pools;
mod route;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use waljet_engine::rules::Flow;

pub(super) use self::pool::{Pool, PoolId, Vacancy};
use self::pools::Pools;
pub(super) use self::route::{Offer, Route, SLOW};
pub(super) use self::worker::Worker;
use super::blame::Suspicion;
use super::clock::{Beat, Clock, HEARTBEAT};
use super::handler::{GateId, Handler, Label, stable_hash};
use super::request::{Listed, Request, WorkerAddress, WorkerOptions};

/// How long an event waits in memory for a worker with its type, as in a restart.
const RESTART: Beat = 3;

/// All workers that send requests, and the silent ones that still have tasks.
#[derive(Debug, Default)]
pub(super) struct Workers {
    all: BTreeMap<WorkerAddress, Worker>,
    /// The running ones. A pool hears of each change of a worker, and of the passing time at each beat.
    pools: Pools,
    /// Those that still run a task of a former owner.
    heirs: BTreeSet<WorkerAddress>,
    /// Whether the running workers or their options have changed since [`Workers::take_change`].
    has_changed: bool,
    /// The workers that have to return the tasks in their queues.
    recalled: BTreeSet<WorkerAddress>,
    /// When a worker last left, or none was there. A worker that only restarts comes back soon after this.
    last_departure: Beat,
    /// After the last assignments, no worker could take another task.
    are_all_busy: bool,
}

/// What a request has changed.
#[derive(Clone, Copy, Debug)]
pub(super) struct News {
    /// It is the worker's first request to this owner.
    pub(super) is_new: bool,
    /// The worker is new, is back, or stops.
    pub(super) starts_or_stops: bool,
    /// The worker has left out requests.
    pub(super) was_blocked: bool,
    /// The worker has a type that no running worker had.
    pub(super) adds_a_type: bool,
}

/// Who is alive.
impl Workers {
    /// Records what a request says about its worker.
    pub(super) fn hear(&mut self, address: &WorkerAddress, request: &Request, clock: Clock) -> News {
        let beat = clock.beat;
        let known = self.all.get(address);
        let runs = request.concurrency > 0;
        let was_running = known.is_some_and(Worker::is_running);
        let is_same = was_running == runs && known.is_some_and(|worker| *worker.options() == request.options);
        let is_new_type = |pattern: &String| !self.options().any(|known| known.handlers.has_pattern(pattern));
        let mut types = request.options.handlers.iter().flat_map(|handler| &handler.types);
        let news = News {
            is_new: known.is_none(),
            starts_or_stops: was_running != runs,
            was_blocked: known.is_some_and(|worker| beat - worker.last_request() > HEARTBEAT),
            adds_a_type: !is_same && runs && types.any(is_new_type),
        };

        let worker = self.all.entry(address.clone()).or_default();
        worker.hear(request.concurrency, beat);
        // Also if they are the same, since the next request most likely shares its list of handlers with this one.
        worker.set_options(request.options.clone());
        if is_same {
            self.pools.update(address, worker.standing(clock));
        } else {
            self.has_changed = true;
            self.pools.remove(address);
            if runs {
                self.pools.add(address, &request.options, worker.standing(clock));
            }
        }
        if !runs {
            self.last_departure = beat;
        }
        news
    }

    /// Returns how many workers have been silent for so long that they lose their tasks now.
    pub(super) fn given_up_with_tasks(&self, beat: Beat) -> usize {
        self.all.values().filter(|worker| worker.is_given_up(beat) && worker.has_open_task()).count()
    }

    /// Stops counting on silent workers, and forgets those without tasks.
    pub(super) fn notice_silence(&mut self, clock: Clock) {
        let beat = clock.beat;
        let mut has_any_left = false;
        self.all.retain(|address, worker| {
            if worker.notice_silence(beat) {
                has_any_left = true;
                self.pools.remove(address);
            }
            self.pools.update(address, worker.standing(clock));
            !worker.is_away() || worker.has_open_task() || (worker.has_inherited_task() && !worker.is_given_up(beat))
        });
        self.heirs.retain(|address| self.all.contains_key(address));
        self.has_changed |= has_any_left;
        if has_any_left || !self.any_runs() {
            self.last_departure = beat;
        }
    }

    /// Gives the workers the usual time to connect after an outage of the broker.
    pub(super) fn excuse_all(&mut self, clock: Clock) {
        for (address, worker) in &mut self.all {
            worker.excuse(clock.beat);
            self.pools.update(address, worker.standing(clock));
        }
    }

    /// Nobody listens at this address, so it gets no task until its next request.
    pub(super) fn note_unreachable(&mut self, address: &WorkerAddress, clock: Clock) {
        self.update(address, clock, Worker::note_unreachable);
    }

    /// Returns whether the running workers or their options have changed since the last call.
    pub(super) fn take_change(&mut self) -> bool {
        take(&mut self.has_changed)
    }

    /// Returns whether that has added or removed a pool since the last call, so that the routes may be others.
    pub(super) fn take_change_of_pools(&mut self) -> bool {
        self.pools.take_change()
    }

    pub(super) fn get(&self, address: &str) -> Option<&Worker> {
        self.all.get(address)
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = &WorkerAddress> {
        self.all.keys()
    }

    /// Returns those that neither stop nor are silent.
    pub(super) fn running(&self) -> impl Iterator<Item = &Worker> {
        self.all.values().filter(|worker| worker.is_running())
    }

    pub(super) fn any_runs(&self) -> bool {
        self.pools.iter().next().is_some()
    }

    fn update(&mut self, address: &WorkerAddress, clock: Clock, change: impl FnOnce(&mut Worker)) {
        if let Some(worker) = self.all.get_mut(address) {
            change(worker);
            self.pools.update(address, worker.standing(clock));
        }
    }
}

/// What they handle.
impl Workers {
    /// Returns the options of the running workers. Those that several have in common come once.
    pub(super) fn options(&self) -> impl Iterator<Item = &WorkerOptions> {
        self.pools.iter().map(Pool::options)
    }

    /// Returns the handlers in those options.
    pub(super) fn handlers(&self) -> impl Iterator<Item = &Handler> {
        self.options().flat_map(|options| options.handlers.iter())
    }

    /// Returns whether one of those handlers takes several events at once.
    pub(super) fn have_batches(&self) -> bool {
        self.pools.iter().any(Pool::has_batches)
    }

    /// Returns who processes a type, if anybody does.
    pub(super) fn route(&self, kind: &Arc<str>) -> Option<Arc<Route>> {
        self.pools.route(kind)
    }

    /// Returns the pools of a route, each with its id and its offer.
    pub(super) fn pools_of<'a>(&self, route: &'a Route) -> impl Iterator<Item = (PoolId, &Pool, &'a Offer)> {
        route.offers().filter_map(|(id, offer)| Some((id, self.pools.get(id)?, offer)))
    }

    /// Returns whether a worker besides this one has a handler for a type.
    pub(super) fn have_another_for(&self, kind: &Arc<str>, worker: &WorkerAddress) -> bool {
        let Some(route) = self.route(kind) else { return false };
        self.pools_of(&route).flat_map(|(_, pool, _)| pool.members()).any(|member| member != worker)
    }

    /// Returns whether workers run, but none has a handler for a type, and its events should not wait in memory for one.
    pub(super) fn leave_unserved<M>(&self, kind: &Arc<str>, flow: &Flow<M>, beat: Beat) -> bool {
        let has_waited = || beat - self.last_departure >= RESTART || flow.is_full();
        // Without any worker, the stream is the better place to wait.
        self.route(kind).is_none() && has_waited() && self.any_runs()
    }
}

/// How busy they are.
impl Workers {
    /// A worker gets a task.
    pub(super) fn note_start(&mut self, address: &WorkerAddress, suspicion: Suspicion, clock: Clock) {
        self.update(address, clock, |worker| worker.note_start(suspicion, clock.beat));
    }

    /// A task of a worker has ended.
    pub(super) fn note_end(&mut self, address: &WorkerAddress, suspicion: Suspicion, clock: Clock) {
        self.update(address, clock, |worker| worker.note_end(suspicion));
    }

    /// A worker says that it has committed a task, which shows its speed.
    pub(super) fn note_finished(&mut self, address: &WorkerAddress, clock: Clock) {
        self.update(address, clock, |worker| worker.note_finished(clock.now));
    }

    /// The database has said whether a worker's task is done.
    pub(super) fn note_result(&mut self, address: &WorkerAddress, is_done: bool, is_failure: bool, clock: Clock) {
        if is_done {
            self.update(address, clock, Worker::note_success);
        } else if is_failure {
            self.update(address, clock, Worker::note_failure);
        }
    }

    /// A worker has listed so many tasks, of which `others` are no open tasks of this owner. Returns whether that
    /// changes [`Workers::inherited_calls`].
    pub(super) fn note_listed(
        &mut self,
        address: &WorkerAddress,
        listed: usize,
        others: &[Listed],
        clock: Clock,
    ) -> bool {
        let Some(worker) = self.all.get_mut(address) else { return false };
        let has_changed = worker.note_listed(listed, others);
        self.pools.update(address, worker.standing(clock));
        if worker.has_inherited_task() {
            self.heirs.insert(address.clone());
        } else {
            self.heirs.remove(address);
        }
        has_changed
    }

    /// Returns the labels of the limited calls that workers run, but that are no open tasks of this owner.
    pub(super) fn inherited_calls(&self) -> impl Iterator<Item = Label> {
        self.all.values().flat_map(Worker::inherited_calls).copied()
    }

    /// Returns whether a living worker still runs a task of a former owner that is no long job.
    pub(super) fn have_inherited_tasks(&self) -> bool {
        !self.heirs.is_empty()
    }

    /// Returns whether a living worker still runs an event of this aggregate that a former owner has sent, alone or
    /// with other aggregates of its handler.
    pub(super) fn still_run(&self, key: &str, gate: GateId) -> bool {
        let mut heirs = self.heirs.iter().filter_map(|address| self.all.get(address));
        heirs.any(|worker| worker.still_runs(gate) || worker.still_runs(stable_hash(key)))
    }

    /// Notes whether any worker could take more than it was given.
    pub(super) fn note_demand(&mut self) {
        let are_all_busy = self.pools.iter().all(|pool| pool.vacancies().next().is_none());
        self.are_all_busy = are_all_busy;
    }

    /// Nothing may wait for the workers any more, however busy they are.
    pub(super) fn forget_demand(&mut self) {
        self.are_all_busy = false;
    }

    /// Returns whether no worker could take another task after the last assignments.
    pub(super) fn are_all_busy(&self) -> bool {
        self.are_all_busy
    }

    /// These workers have to return the tasks in their queues.
    pub(super) fn recall<'a>(&mut self, addresses: impl Iterator<Item = &'a WorkerAddress>) {
        self.recalled.extend(addresses.cloned());
    }

    pub(super) fn take_recalls(&mut self) -> BTreeSet<WorkerAddress> {
        take(&mut self.recalled)
    }
}

#[cfg(any(test, feature = "fuzzing"))]
impl Workers {
    /// Panics unless the counters of the workers fit the open tasks, and the pools fit the workers. A task is
    /// given by its worker, and by how suspect its event is.
    pub(super) fn check_invariants(&self, open: &[(&WorkerAddress, Suspicion)], clock: Clock) {
        assert!(open.iter().all(|(address, _)| self.all.contains_key(*address)), "the worker of a task is forgotten");
        for (address, worker) in &self.all {
            let own = open.iter().filter(|(other, _)| *other == address);
            worker.check_invariants(&own.map(|(_, suspicion)| *suspicion).collect::<Vec<_>>());
        }
        let heirs = self.all.iter().filter(|(_, worker)| worker.has_inherited_task());
        assert!(heirs.map(|(address, _)| address).eq(&self.heirs), "the workers with inherited tasks");
        let running = self.all.iter().filter(|(_, worker)| worker.is_running());
        self.pools.check_invariants(running.map(|(address, worker)| {
            let now = worker.standing(clock);
            // Only the room in a worker's queue depends on the time between two beats.
            let fits = move |known: pool::Standing| {
                known == pool::Standing { load: if now.free_capacity > 0 { now.load } else { known.load }, ..now }
            };
            (address, worker.options(), fits)
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(beat: Beat) -> Clock {
        Clock { beat, ..Clock::default() }
    }

    fn hear(workers: &mut Workers, address: &str, concurrency: usize, beat: Beat) -> News {
        let handler = Handler::new(vec!["order.*".to_owned()], Duration::from_secs(5), 1);
        workers.hear(&address.into(), &Request::idle(concurrency, &[handler]), at(beat))
    }

    fn offers(workers: &Workers) -> Vec<String> {
        let route = workers.route(&"order.paid".into());
        let pools = route.iter().flat_map(|route| workers.pools_of(route));
        pools.flat_map(|(_, pool, _)| pool.members()).map(ToString::to_string).collect()
    }

    #[test]
    fn a_route_follows_workers_that_start_stop_and_become_silent() {
        let mut workers = Workers::default();
        assert!(hear(&mut workers, "a", 1, 0).adds_a_type);
        assert_eq!(offers(&workers), ["a"]);
        assert!(!hear(&mut workers, "b", 1, 5).adds_a_type);
        assert_eq!(offers(&workers), ["a", "b"]);
        workers.notice_silence(at(7));
        assert_eq!(offers(&workers), ["b"]);
        assert!(hear(&mut workers, "b", 0, 7).starts_or_stops);
        assert!(offers(&workers).is_empty());
    }

    #[test]
    fn a_silent_worker_is_remembered_only_while_it_has_a_task() {
        let mut workers = Workers::default();
        hear(&mut workers, "a", 1, 0);
        workers.note_start(&"a".into(), Suspicion::None, at(0));
        workers.notice_silence(at(7));
        assert!(workers.get("a").is_some() && workers.running().next().is_none());
        workers.note_end(&"a".into(), Suspicion::None, at(7));
        workers.notice_silence(at(8));
        assert!(workers.get("a").is_none());
    }

    #[test]
    fn the_tasks_of_a_former_owner_take_room() {
        let mut workers = Workers::default();
        hear(&mut workers, "a", 1, 0);
        workers.note_demand();
        assert!(!workers.are_all_busy());
        assert!(workers.note_listed(&"a".into(), 1, &[Listed { label: Some(7), ..Listed::default() }], at(0)));
        workers.note_demand();
        assert!(workers.are_all_busy());
        assert_eq!(workers.inherited_calls().collect::<Vec<_>>(), [7]);
    }
}
