//! Searches one queue for a lane whose first event can start now, and for a worker to run it.
//!
//! A *lane* holds the events of one aggregate in order, and a *queue* the ready lanes of one event type. The search
//! first asks admission control (rate limits, pauses and circuit breakers), and then tries the admitted lanes in order.

use std::sync::Arc;

use waljet_engine::rules::{QueueId, SchedulerView, Time};

use super::super::admission::{AdmissionCheck, Attempt};
use super::super::request::WorkerAddress;
use super::super::workers::{HandlerOffer, PoolId, Route};
use super::SchedulerContext;
use super::choice::{WorkerChoice, WorkerSelector};

/// What the search in one queue has found.
pub(super) enum SearchResult {
    /// The first event of this lane can start, at this worker.
    Found(Arc<str>, (WorkerAddress, HandlerOffer)),
    /// An event could start, but its workers are busy. `needs_free_capacity` says that it must not be queued at a
    /// worker.
    AllBusy { needs_free_capacity: bool },
    /// Admission control blocks all queues of the handler, until this time or until a call ends.
    HandlerIsBlocked(Option<Time>),
    /// Nothing can start in this queue.
    QueueIsBlocked(QueueBlockReason),
}

/// Why nothing can start in a queue.
#[derive(Clone, Copy, Default)]
pub(super) struct QueueBlockReason {
    /// How many tenants admission control has rejected, and the earliest time at which it admits one of them.
    pub(super) refusals: u32,
    pub(super) opening: Option<Time>,
    /// An event was admitted, but waits for a specific worker.
    pub(super) waits_for_worker: bool,
    /// The next event has to be stored in the database first.
    pub(super) waits_for_storing: bool,
}

/// Looks for the lane of a queue that can start now, and for its worker. No task may wait in the queue of a worker of
/// the `reserved` pools.
pub(super) fn search<M>(
    schedule: &SchedulerView<'_, M>,
    (queue, route): (&QueueId, &Route),
    reserved: &[PoolId],
    context: &mut SchedulerContext<'_>,
) -> SearchResult {
    let SchedulerContext { clock, workers, admissions, failure_history } = context;
    let Some(mut check) = admissions.begin_check(route.handler_id, Attempt::of(queue), clock.now) else {
        return SearchResult::HandlerIsBlocked(None);
    };
    if !check.admits_any() {
        if queue.is_retry && !check.admission().breaker_applies_to(Attempt::First) {
            // The handler runs independent jobs, so its open circuit breaker blocks only retries. Block only this
            // queue.
            return SearchResult::QueueIsBlocked(QueueBlockReason {
                opening: check.next_opening(),
                ..QueueBlockReason::default()
            });
        }
        return SearchResult::HandlerIsBlocked(check.next_opening());
    }
    let needs_free_capacity = check.admission().needs_free_capacity();
    let selector = WorkerSelector { workers, route, tick: clock.tick, needs_free_capacity, reserved };
    let mut reason = QueueBlockReason::default();
    for key in admitted_lanes(schedule, queue, &mut check) {
        // Another event of this aggregate is still running, possibly as a task of the previous dispatcher.
        if workers.still_run(key, route.handler_id) || schedule.is_aggregate_busy(key) {
            reason.waits_for_worker = true;
            continue;
        }
        if route.must_store && schedule.first(key).is_some_and(|first| !first.is_stored()) {
            reason.waits_for_storing = true;
            break;
        }
        match selector.choose(key, failure_history) {
            WorkerChoice::Worker(address, offer) => return SearchResult::Found(key.clone(), (address, offer)),
            WorkerChoice::Later => reason.waits_for_worker = true,
            WorkerChoice::AllBusy => return SearchResult::AllBusy { needs_free_capacity },
        }
    }
    SearchResult::QueueIsBlocked(QueueBlockReason {
        refusals: check.refusals(),
        opening: check.next_opening(),
        ..reason
    })
}

/// Returns the lanes of a queue that admission control lets start, in scheduling order.
///
/// Of the lanes that an open circuit breaker blocks, only the one chosen for its next probe is included.
fn admitted_lanes<'a, M>(
    schedule: &'a SchedulerView<'_, M>,
    queue: &'a QueueId,
    check: &mut AdmissionCheck<'_>,
) -> impl Iterator<Item = &'a Arc<str>> {
    let mut probes: Vec<_> = check.admission().probe_lanes(queue).cloned().collect();
    probes.retain(|position| check.admits_tenant(&position.tenant));
    let probes = probes.into_iter().filter_map(|position| schedule.ready_lane_at(queue, &position));
    // While the breaker for all tenants blocks this queue, only probes may start.
    let allows_regular_calls =
        !(check.admission().is_down() && check.admission().breaker_applies_to(Attempt::of(queue)));
    let regular = allows_regular_calls
        .then(move || schedule.ready_lanes_of(queue, move |tenant| check.admits_regular_call(tenant)));
    probes.chain(regular.into_iter().flatten())
}
