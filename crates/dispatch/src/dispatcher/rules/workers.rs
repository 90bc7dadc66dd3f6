//! The registry of a consumer's workers: which ones are alive (by heartbeat), what they handle, and whether they have
//! free capacity.
//!
//! Each request of a worker is a heartbeat, and a worker that misses them is *silent*. Workers with the same options
//! form a *pool*, and a *route* lists the pools that handle an event type. An *inherited* task was sent by a former
//! *owner*, the dispatcher that served the consumer before this one. Times are in *ticks* of about one second.

mod pool;
mod pools;
mod route;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use waljet_engine::rules::KeyedScheduler;

pub(super) use self::pool::{AvailableWorker, Pool, PoolId};
use self::pools::Pools;
pub(super) use self::route::{HandlerOffer, LONG_JOB_THRESHOLD, Route};
pub(super) use self::worker::WorkerState;
use super::clock::{Clock, HEARTBEAT, Tick};
use super::failure_history::CrashCount;
use super::handler::{HandlerId, HandlerSpec, Label, stable_hash};
use super::request::{ListedTask, WorkerAddress, WorkerOptions, WorkerRequest};

/// How long an event waits in memory for a worker that handles its type, for example during a restart.
const RESTART_GRACE_TICKS: Tick = 3;

/// All workers that send requests, and the silent ones that still have tasks.
#[derive(Debug, Default)]
pub(super) struct Workers {
    all: BTreeMap<WorkerAddress, WorkerState>,
    /// The running workers, grouped into pools. A pool is updated at each change of a worker, and at each tick.
    pools: Pools,
    /// The workers that still run a task of a former owner.
    with_inherited_tasks: BTreeSet<WorkerAddress>,
    /// Whether the running workers or their options have changed since [`Workers::take_change`].
    has_changed: bool,
    /// The workers that have to return the tasks in their queues.
    recalled: BTreeSet<WorkerAddress>,
    /// The last tick at which a worker stopped or went silent, or at which none was running. The grace period for
    /// restarts counts from here.
    last_departure: Tick,
    /// Whether no worker could take another task after the last assignments.
    are_all_busy: bool,
}

/// What a request has changed.
#[derive(Clone, Copy, Debug)]
pub(super) struct RequestChanges {
    /// Whether this is the worker's first request to this owner.
    pub(super) is_new: bool,
    /// The worker is new, is back, or stops.
    pub(super) starts_or_stops: bool,
    /// Whether the worker has missed heartbeats.
    pub(super) was_blocked: bool,
    /// The worker has a type that no running worker had.
    pub(super) adds_a_type: bool,
}

/// Liveness.
impl Workers {
    /// Records what a request says about its worker.
    pub(super) fn handle_request(
        &mut self,
        address: &WorkerAddress,
        request: &WorkerRequest,
        clock: Clock,
    ) -> RequestChanges {
        let tick = clock.tick;
        let known = self.all.get(address);
        let is_now_running = request.concurrency > 0;
        let was_running = known.is_some_and(WorkerState::is_running);
        let is_unchanged =
            was_running == is_now_running && known.is_some_and(|worker| *worker.options() == request.options);
        let is_new_type = |pattern: &String| !self.options().any(|known| known.handlers.has_pattern(pattern));
        let mut types = request.options.handlers.iter().flat_map(|handler| &handler.types);
        let changes = RequestChanges {
            is_new: known.is_none(),
            starts_or_stops: was_running != is_now_running,
            was_blocked: known.is_some_and(|worker| tick - worker.last_request() > HEARTBEAT),
            adds_a_type: !is_unchanged && is_now_running && types.any(is_new_type),
        };

        let worker = self.all.entry(address.clone()).or_default();
        worker.handle_request(request.concurrency, tick);
        // Store them even if they are equal: the next request most likely shares this list of handlers, and then
        // compares by pointer.
        worker.set_options(request.options.clone());
        if is_unchanged {
            self.pools.update_status(address, worker.status(clock));
        } else {
            self.has_changed = true;
            self.pools.remove(address);
            if is_now_running {
                self.pools.add(address, &request.options, worker.status(clock));
            }
        }
        if !is_now_running {
            self.last_departure = tick;
        }
        changes
    }

    /// Returns how many workers have been silent for so long that they lose their tasks now.
    pub(super) fn given_up_with_tasks(&self, tick: Tick) -> usize {
        self.all.values().filter(|worker| worker.is_given_up(tick) && worker.has_open_task()).count()
    }

    /// Removes silent workers from their pools, and forgets those without tasks.
    pub(super) fn notice_silence(&mut self, clock: Clock) {
        let tick = clock.tick;
        let mut has_any_gone_silent = false;
        self.all.retain(|address, worker| {
            if worker.notice_silence(tick) {
                has_any_gone_silent = true;
                self.pools.remove(address);
            }
            self.pools.update_status(address, worker.status(clock));
            // Remember a silent worker only while it has open tasks, or inherited ones that have not timed out.
            !worker.is_away() || worker.has_open_task() || (worker.has_inherited_task() && !worker.is_given_up(tick))
        });
        self.with_inherited_tasks.retain(|address| self.all.contains_key(address));
        self.has_changed |= has_any_gone_silent;
        if has_any_gone_silent || !self.any_runs() {
            self.last_departure = tick;
        }
    }

    /// Gives the workers the usual time to connect after a NATS outage.
    pub(super) fn reset_silence_timers(&mut self, clock: Clock) {
        for (address, worker) in &mut self.all {
            worker.reset_silence(clock.tick);
            self.pools.update_status(address, worker.status(clock));
        }
    }

    /// Records that NATS found no subscriber at this address. The worker gets no task until its next request.
    pub(super) fn note_unreachable(&mut self, address: &WorkerAddress, clock: Clock) {
        self.update_worker(address, clock, WorkerState::note_unreachable);
    }

    /// Returns whether the running workers or their options have changed since the last call.
    pub(super) fn take_change(&mut self) -> bool {
        take(&mut self.has_changed)
    }

    /// Returns whether a pool was added or removed since the last call, which may have changed the routes.
    pub(super) fn take_change_of_pools(&mut self) -> bool {
        self.pools.take_change()
    }

    pub(super) fn get(&self, address: &str) -> Option<&WorkerState> {
        self.all.get(address)
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = &WorkerAddress> {
        self.all.keys()
    }

    /// Returns the workers that are neither stopping nor silent.
    pub(super) fn running(&self) -> impl Iterator<Item = &WorkerState> {
        self.all.values().filter(|worker| worker.is_running())
    }

    pub(super) fn any_runs(&self) -> bool {
        self.pools.iter().next().is_some()
    }

    fn update_worker(&mut self, address: &WorkerAddress, clock: Clock, change: impl FnOnce(&mut WorkerState)) {
        if let Some(worker) = self.all.get_mut(address) {
            change(worker);
            self.pools.update_status(address, worker.status(clock));
        }
    }
}

/// Handlers and routing.
impl Workers {
    /// Returns the distinct options of the running workers.
    pub(super) fn options(&self) -> impl Iterator<Item = &WorkerOptions> {
        self.pools.iter().map(Pool::options)
    }

    /// Returns the handlers of the running workers, once per pool.
    pub(super) fn handlers(&self) -> impl Iterator<Item = &HandlerSpec> {
        self.options().flat_map(|options| options.handlers.iter())
    }

    /// Returns whether any running worker has a handler that takes several events at once.
    pub(super) fn have_batches(&self) -> bool {
        self.pools.iter().any(Pool::has_batches)
    }

    /// Returns the route to the workers that handle a type, if there are any.
    pub(super) fn route(&self, kind: &Arc<str>) -> Option<Arc<Route>> {
        self.pools.route(kind)
    }

    /// Returns the pools of a route, each with its id and its offer.
    pub(super) fn pools_of<'a>(&self, route: &'a Route) -> impl Iterator<Item = (PoolId, &Pool, &'a HandlerOffer)> {
        route.offers().filter_map(|(id, offer)| Some((id, self.pools.get(id)?, offer)))
    }

    /// Returns whether a worker besides this one has a handler for a type.
    pub(super) fn have_another_for(&self, kind: &Arc<str>, worker: &WorkerAddress) -> bool {
        let Some(route) = self.route(kind) else { return false };
        self.pools_of(&route).flat_map(|(_, pool, _)| pool.members()).any(|member| member != worker)
    }

    /// Returns whether the events of a type should move into the database to wait for a handler: workers are running,
    /// none of them handles the type, and the grace period for restarts is over or the memory is full.
    pub(super) fn is_unserved<M>(&self, kind: &Arc<str>, lanes: &KeyedScheduler<M>, tick: Tick) -> bool {
        let has_waited = || tick - self.last_departure >= RESTART_GRACE_TICKS || lanes.is_full();
        // If no worker runs at all, nothing could overtake the events, so they stay in the stream.
        self.route(kind).is_none() && has_waited() && self.any_runs()
    }
}

/// Load and capacity.
impl Workers {
    /// Records that a worker has been assigned a task.
    pub(super) fn note_start(&mut self, address: &WorkerAddress, crash_count: CrashCount, clock: Clock) {
        self.update_worker(address, clock, |worker| worker.note_start(crash_count, clock.tick));
    }

    /// Records that a worker's task has ended.
    pub(super) fn note_end(&mut self, address: &WorkerAddress, crash_count: CrashCount, clock: Clock) {
        self.update_worker(address, clock, |worker| worker.note_end(crash_count));
    }

    /// Records that a worker has reported a commit, to measure its throughput.
    pub(super) fn note_finished(&mut self, address: &WorkerAddress, clock: Clock) {
        self.update_worker(address, clock, |worker| worker.note_finished(clock.now));
    }

    /// Updates a worker's health with the result of a commit check.
    pub(super) fn note_result(&mut self, address: &WorkerAddress, is_done: bool, is_failure: bool, clock: Clock) {
        if is_done {
            self.update_worker(address, clock, WorkerState::note_success);
        } else if is_failure {
            self.update_worker(address, clock, WorkerState::note_failure);
        }
    }

    /// Records that a worker has listed `listed` tasks, of which `others` are not open tasks of this owner. Returns
    /// whether that changes [`Workers::inherited_calls`].
    pub(super) fn note_listed(
        &mut self,
        address: &WorkerAddress,
        listed: usize,
        others: &[ListedTask],
        clock: Clock,
    ) -> bool {
        let Some(worker) = self.all.get_mut(address) else { return false };
        let has_changed = worker.note_listed(listed, others);
        self.pools.update_status(address, worker.status(clock));
        if worker.has_inherited_task() {
            self.with_inherited_tasks.insert(address.clone());
        } else {
            self.with_inherited_tasks.remove(address);
        }
        has_changed
    }

    /// Returns the labels of the limited calls that workers run, but that are no open tasks of this owner.
    pub(super) fn inherited_calls(&self) -> impl Iterator<Item = Label> {
        self.all.values().flat_map(WorkerState::inherited_calls).copied()
    }

    /// Returns whether a living worker still runs a task of a former owner that is no long job.
    pub(super) fn have_inherited_tasks(&self) -> bool {
        !self.with_inherited_tasks.is_empty()
    }

    /// Returns whether a living worker still runs an event of this aggregate that a former owner has sent, alone or
    /// with other aggregates of its handler.
    pub(super) fn still_run(&self, key: &str, handler_id: HandlerId) -> bool {
        let mut with_inherited_tasks = self.with_inherited_tasks.iter().filter_map(|address| self.all.get(address));
        with_inherited_tasks.any(|worker| worker.still_runs(handler_id) || worker.still_runs(stable_hash(key)))
    }

    /// Notes whether any worker could take more than it was given.
    pub(super) fn note_demand(&mut self) {
        let are_all_busy = self.pools.iter().all(|pool| pool.available_workers().next().is_none());
        self.are_all_busy = are_all_busy;
    }

    /// Clears the "all busy" state, so that nothing is deferred any more on account of busy workers.
    pub(super) fn forget_demand(&mut self) {
        self.are_all_busy = false;
    }

    /// Returns whether no worker could take another task after the last assignments.
    pub(super) fn are_all_busy(&self) -> bool {
        self.are_all_busy
    }

    /// Marks these workers for a recall: they have to return the tasks in their queues.
    pub(super) fn recall<'a>(&mut self, addresses: impl Iterator<Item = &'a WorkerAddress>) {
        self.recalled.extend(addresses.cloned());
    }

    pub(super) fn take_recalls(&mut self) -> BTreeSet<WorkerAddress> {
        take(&mut self.recalled)
    }
}

#[cfg(any(test, feature = "fuzzing"))]
impl Workers {
    /// Panics unless the workers' counters match the open tasks, and the pools match the workers. `open` has the worker
    /// and the crash count of each task.
    pub(super) fn check_invariants(&self, open: &[(&WorkerAddress, CrashCount)], clock: Clock) {
        assert!(open.iter().all(|(address, _)| self.all.contains_key(*address)), "the worker of a task is forgotten");
        for (address, worker) in &self.all {
            let own = open.iter().filter(|(other, _)| *other == address);
            worker.check_invariants(&own.map(|(_, crash_count)| *crash_count).collect::<Vec<_>>());
        }
        let with_inherited_tasks = self.all.iter().filter(|(_, worker)| worker.has_inherited_task());
        assert!(
            with_inherited_tasks.map(|(address, _)| address).eq(&self.with_inherited_tasks),
            "the workers with inherited tasks"
        );
        let running = self.all.iter().filter(|(_, worker)| worker.is_running());
        self.pools.check_invariants(running.map(|(address, worker)| {
            let now = worker.status(clock);
            // Whether a busy worker may queue tasks depends on its speed, which changes between updates. So the pool's
            // load is compared only for a worker with free capacity.
            let fits = move |known: pool::WorkerStatus| {
                known == pool::WorkerStatus { load: if now.free_capacity > 0 { now.load } else { known.load }, ..now }
            };
            (address, worker.options(), fits)
        }));
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn at(tick: Tick) -> Clock {
        Clock { tick, ..Clock::default() }
    }

    fn handle_request(workers: &mut Workers, address: &str, concurrency: usize, tick: Tick) -> RequestChanges {
        let handler = HandlerSpec::new(vec!["order.*".to_owned()], Duration::from_secs(5), 1);
        workers.handle_request(&address.into(), &WorkerRequest::idle(concurrency, &[handler]), at(tick))
    }

    /// Returns the addresses of the workers on the route of `order.paid`.
    fn offers(workers: &Workers) -> Vec<String> {
        let route = workers.route(&"order.paid".into());
        let pools = route.iter().flat_map(|route| workers.pools_of(route));
        pools.flat_map(|(_, pool, _)| pool.members()).map(ToString::to_string).collect()
    }

    /// Worker `a` is silent from tick 0 to 7, which exceeds the timeout. Worker `b` stops by sending a concurrency
    /// of 0.
    #[test]
    fn a_route_follows_workers_that_start_stop_and_become_silent() {
        let mut workers = Workers::default();
        assert!(handle_request(&mut workers, "a", 1, 0).adds_a_type);
        assert_eq!(offers(&workers), ["a"]);
        assert!(!handle_request(&mut workers, "b", 1, 5).adds_a_type);
        assert_eq!(offers(&workers), ["a", "b"]);
        workers.notice_silence(at(7));
        assert_eq!(offers(&workers), ["b"]);
        assert!(handle_request(&mut workers, "b", 0, 7).starts_or_stops);
        assert!(offers(&workers).is_empty());
    }

    #[test]
    fn a_silent_worker_is_remembered_only_while_it_has_a_task() {
        let mut workers = Workers::default();
        handle_request(&mut workers, "a", 1, 0);
        workers.note_start(&"a".into(), CrashCount::None, at(0));
        workers.notice_silence(at(7));
        assert!(workers.get("a").is_some() && workers.running().next().is_none());
        workers.note_end(&"a".into(), CrashCount::None, at(7));
        workers.notice_silence(at(8));
        assert!(workers.get("a").is_none());
    }

    /// A worker with one slot lists a task that this owner has not sent. That makes it busy, and counts against a
    /// limit.
    #[test]
    fn the_tasks_of_a_former_owner_take_room() {
        let mut workers = Workers::default();
        handle_request(&mut workers, "a", 1, 0);
        workers.note_demand();
        assert!(!workers.are_all_busy());
        assert!(workers.note_listed(&"a".into(), 1, &[ListedTask { label: Some(7), ..ListedTask::default() }], at(0)));
        workers.note_demand();
        assert!(workers.are_all_busy());
        assert_eq!(workers.inherited_calls().collect::<Vec<_>>(), [7]);
    }
}
