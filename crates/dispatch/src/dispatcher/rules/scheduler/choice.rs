//! Load balancing: selects the least loaded worker for an event, and avoids unhealthy workers and workers on which the
//! event has already failed.
//!
//! A *pool* is a set of interchangeable workers, and a *route* lists the pools that have a handler for an event type.
//! A *suspect* is an event that was running when its worker crashed. Suspects are sent to different workers, because a
//! crash with only one suspect identifies the poison event.

use super::super::clock::Tick;
use super::super::failure_history::{CrashCount, FailureHistory};
use super::super::request::WorkerAddress;
use super::super::workers::{AvailableWorker, HandlerOffer, PoolId, Route, WorkerState, Workers};

/// How many ticks (about a second each) a failed event waits for the best worker, although another could take it.
const BEST_WORKER_WAIT_TICKS: Tick = 10;

/// The result of selecting a worker for an event.
pub(super) enum WorkerChoice {
    Worker(WorkerAddress, HandlerOffer),
    /// No worker suits this event now, but one may suit the next event.
    Later,
    AllBusy,
}

/// Selects among the workers that have one handler.
pub(super) struct WorkerSelector<'a> {
    pub(super) workers: &'a Workers,
    pub(super) route: &'a Route,
    pub(super) tick: Tick,
    /// Whether the task must not wait in a worker's queue.
    pub(super) needs_free_capacity: bool,
    /// The pools whose workers may only get tasks that they can start at once.
    pub(super) reserved: &'a [PoolId],
}

impl WorkerSelector<'_> {
    /// Chooses the least busy worker for the first event of a lane. If the event has failed before, prefers another
    /// worker.
    pub(super) fn choose(&self, key: &str, failure_history: &mut FailureHistory) -> WorkerChoice {
        let Self { workers, route, tick, .. } = *self;
        let pools = || workers.pools_of(route).map(|(_, pool, _)| pool);
        let has_healthy = pools().any(|pool| pool.has_healthy_worker());
        // Unhealthy workers are avoided only if there is a healthy one.
        let is_trusted = |worker: &WorkerState| !has_healthy || !worker.is_unhealthy();
        // An unhealthy worker still gets one event per tick, which shows whether it has recovered.
        let first_choice =
            self.least_busy(|available, worker| is_trusted(worker) || available.last_served != Some(tick));
        let Some(first_choice) = first_choice else { return WorkerChoice::AllBusy };

        let crash_count = failure_history.crash_count(key);
        // An event that has never failed can go to any worker.
        let Some(history) = failure_history.note_offered(key, tick) else { return first_choice };
        let has_untried_worker = pools()
            .flat_map(|pool| pool.members())
            .any(|address| !history.has_failed_at(address) && workers.get(address).is_some_and(is_trusted));
        // Prefer a worker on which the event has not failed, and which runs no other suspect.
        let best = self.least_busy(|available, worker| {
            let avoids_earlier_failure = !has_untried_worker || !history.has_failed_at(&available.address);
            let keeps_suspects_apart = crash_count == CrashCount::None || !worker.has_suspect(CrashCount::Once);
            is_trusted(worker) && avoids_earlier_failure && keeps_suspects_apart
        });
        if let Some(best) = best {
            return best;
        }
        if history.waited(tick) < BEST_WORKER_WAIT_TICKS {
            return WorkerChoice::Later;
        }
        // After the wait, it is enough that no worker gets two events that were each suspected more than once.
        let acceptable = self.least_busy(|_, worker| {
            is_trusted(worker) && (crash_count < CrashCount::Again || !worker.has_suspect(CrashCount::Again))
        });
        acceptable.unwrap_or(WorkerChoice::Later)
    }

    /// Chooses the least busy worker that can take the task and satisfies `fits`.
    fn least_busy(&self, fits: impl Fn(&AvailableWorker, &WorkerState) -> bool) -> Option<WorkerChoice> {
        // Each pool keeps its workers sorted by load, so take the first one that fits from each pool.
        let best_per_pool = self.workers.pools_of(self.route).filter_map(|(id, pool, offer)| {
            let may_queue = !self.needs_free_capacity && !self.reserved.contains(&id);
            let mut usable =
                pool.available_workers().take_while(|available| may_queue || available.has_free_capacity());
            let first = usable.find(|one| self.workers.get(&one.address).is_some_and(|worker| fits(one, worker)));
            Some((first?, offer))
        });
        let (available, offer) = best_per_pool.min_by_key(|(available, _)| *available)?;
        Some(WorkerChoice::Worker(available.address.clone(), *offer))
    }
}
