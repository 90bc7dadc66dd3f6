//! Which lane of a queue can start now.

use std::sync::Arc;

use waljet_engine::rules::{Queue, Schedule, Time};

use super::super::gates::{Attempt, Inquiry};
use super::super::request::WorkerAddress;
use super::super::workers::{Offer, PoolId, Route};
use super::Advisers;
use super::choice::{Choice, Chooser};

/// What the search in one queue has found.
pub(super) enum Search {
    /// The first event of this lane can start, at this worker.
    Found(Arc<str>, (WorkerAddress, Offer)),
    /// An event could start, but its workers are busy. It may need one that starts it at once.
    AllBusy { needs_free_capacity: bool },
    /// The gate lets no event of any queue pass, until this time or until a call ends.
    GateIsClosed(Option<Time>),
    /// Nothing can start in this queue.
    QueueIsClosed(Obstacle),
}

/// Why nothing can start in a queue.
#[derive(Clone, Copy, Default)]
pub(super) struct Obstacle {
    /// How many tenants the gate has refused, and the earliest time at which it lets one of them pass.
    pub(super) refusals: u32,
    pub(super) opening: Option<Time>,
    /// An event has passed the gate, and waits for a certain worker.
    pub(super) waits_for_worker: bool,
    /// The next event has to be stored in the database first.
    pub(super) waits_for_storing: bool,
}

/// Looks for the lane of a queue that can start now, and for its worker. No task may wait in the queue of a worker of
/// the `reserved` pools.
pub(super) fn search<M>(
    schedule: &Schedule<'_, M>,
    (queue, route): (&Queue, &Route),
    reserved: &[PoolId],
    advisers: &mut Advisers<'_>,
) -> Search {
    let Advisers { clock, workers, gates, blame } = advisers;
    let Some(mut inquiry) = gates.inquire(route.gate, Attempt::of(queue), clock.now) else {
        return Search::GateIsClosed(None);
    };
    if !inquiry.is_open() {
        if queue.is_retry && !inquiry.gate().outage_holds_back(Attempt::First) {
            // The gate may still be open for first attempts.
            return Search::QueueIsClosed(Obstacle { opening: inquiry.next_opening(), ..Obstacle::default() });
        }
        return Search::GateIsClosed(inquiry.next_opening());
    }
    let needs_free_capacity = inquiry.gate().needs_free_capacity();
    let chooser = Chooser { workers, route, beat: clock.beat, needs_free_capacity, reserved };
    let mut obstacle = Obstacle::default();
    for key in admitted_lanes(schedule, queue, &mut inquiry) {
        if workers.still_run(key, route.gate) || schedule.is_aggregate_busy(key) {
            obstacle.waits_for_worker = true;
            continue;
        }
        if route.must_store && schedule.first(key).is_some_and(|first| !first.is_stored()) {
            obstacle.waits_for_storing = true;
            break;
        }
        match chooser.choose(key, blame) {
            Choice::Worker(address, offer) => return Search::Found(key.clone(), (address, offer)),
            Choice::Later => obstacle.waits_for_worker = true,
            Choice::AllBusy => return Search::AllBusy { needs_free_capacity },
        }
    }
    Search::QueueIsClosed(Obstacle { refusals: inquiry.refusals(), opening: inquiry.next_opening(), ..obstacle })
}

/// Returns the lanes of a queue that its open gate lets pass, in the order of their turns.
///
/// Of those that an outage holds back, that is at most the lane of its next trial.
fn admitted_lanes<'a, M>(
    schedule: &'a Schedule<'_, M>,
    queue: &'a Queue,
    inquiry: &mut Inquiry<'_>,
) -> impl Iterator<Item = &'a Arc<str>> {
    let mut trials: Vec<_> = inquiry.gate().trial_lanes(queue).cloned().collect();
    trials.retain(|position| inquiry.is_open_for(&position.tenant));
    let trials = trials.into_iter().filter_map(|position| schedule.ready_lane_at(queue, &position));
    let is_usual = !(inquiry.gate().is_down() && inquiry.gate().outage_holds_back(Attempt::of(queue)));
    let usual = is_usual.then(move || schedule.ready_lanes_of(queue, move |tenant| inquiry.works_for(tenant)));
    trials.chain(usual.into_iter().flatten())
}
