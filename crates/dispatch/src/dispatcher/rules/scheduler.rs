//! Fair scheduling across handlers: decides which of the events that may start goes first.
//!
//! A *lane* holds the events of one aggregate in order. A *queue* holds the ready lanes of one event type, either first
//! attempts or retries. A *pool* is a set of workers with the same options.
//!
//! The handler with the fewest running tasks goes first, so a slow handler cannot take the whole capacity of the
//! workers. A handler gets a task only if [admission control](super::admission) allows it. [`search`] finds the
//! handler's next lane, [`choice`] a worker, and [`batching`] the events that share the transaction.
//!
//! A *round* starts tasks until no event can start. A handler or queue in which nothing can start is *closed*, so that
//! rounds skip it until a wake-up reopens it.
//!
//! The cost per event must not grow with the number of types and handlers, so no round iterates over all queues. The
//! scheduler keeps them sorted in a [`run_queue`], and is notified of each change:
//!
//! | what has happened | what the scheduler does |
//! | --- | --- |
//! | a queue has gained or lost a lane | re-sorts that queue: [`Scheduler::requeue`] |
//! | a task has ended, or has its outcome | rechecks the handlers with that limit: [`Scheduler::note_end`] |
//! | a handler's wait has elapsed | rechecks that handler: see [`wakeups`] |
//! | the prefetcher has chosen probes, or stored events | rechecks all blocked handlers: [`Scheduler::note_review`] |
//! | anything else, and each tick | discards its order, and sorts all queues: [`Scheduler::reset`] |

mod batching;
mod choice;
mod run_queue;
mod search;
mod wakeups;

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;

use waljet_engine::rules::{KeyedScheduler, QueueId, SchedulerView, Time, Work};

use self::batching::Batching;
use self::run_queue::{HandlerQueues, QueueSummary, RunQueue};
use self::search::{SearchResult, search};
use self::wakeups::Wakeups;
use super::admission::{AdmissionController, AdmissionPermit, HandlerAdmission};
use super::clock::Clock;
use super::failure_history::FailureHistory;
use super::handler::HandlerId;
use super::request::{TaskResponse, WorkerAddress};
use super::tasks::WorkerTask;
use super::workers::{HandlerOffer, PoolId, Route, Workers};

/// The *commit check* is the query that asks the database which ended tasks have committed. It is deferred while at
/// least `READY_LANES_PER_TASK` lanes are ready per ended task, up to `MAX_UNCHECKED` tasks.
const READY_LANES_PER_TASK: usize = 4;
const MAX_UNCHECKED: usize = 128;

/// The queues with lanes in memory, in the order in which they are served.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    /// Whether all ready queues have been added to the run queues since the last reset.
    has_all_queues: bool,
    /// One run queue for each set of worker pools that serves a type. If the pools are busy, its handlers are skipped.
    run_queues: BTreeMap<Arc<[PoolId]>, RunQueue>,
    /// The queues for which no worker has a handler.
    unserved: BTreeSet<QueueId>,
    wakeups: Wakeups,
}

/// The state of one scheduling round, which assigns tasks until no event can start.
pub(super) struct SchedulingRound {
    /// The maximum size of a task's events in bytes, unless the task has only one event.
    bytes: usize,
    /// The run queues whose workers are all busy.
    busy_pools: BTreeSet<Arc<[PoolId]>>,
    /// The pools at which a handler waits for free capacity. No tasks are queued at them, or that handler would starve.
    reserved: Vec<PoolId>,
    waits_for_storing: bool,
}

impl SchedulingRound {
    /// Returns whether an event could have started, but has to be stored in the database first.
    pub(super) fn waits_for_storing(&self) -> bool {
        self.waits_for_storing
    }
}

/// The components that the scheduler queries. Admission checks and the failure history update their state when queried.
pub(super) struct SchedulerContext<'a> {
    pub(super) clock: Clock,
    pub(super) workers: &'a Workers,
    pub(super) admissions: &'a mut AdmissionController,
    pub(super) failure_history: &'a mut FailureHistory,
}

/// Events that have started in the keyed scheduler, and have to become a task.
pub(super) struct TaskStart<M> {
    /// The lane that the scheduler chose.
    pub(super) key: Arc<str>,
    pub(super) handler_id: HandlerId,
    pub(super) worker: (WorkerAddress, HandlerOffer),
    /// The events grouped by lane, beginning with the chosen lane.
    pub(super) runs: Vec<Vec<Work<M>>>,
}

/// Notifications of changes.
impl Scheduler {
    /// Discards all cached state. The next round goes through all queues.
    pub(super) fn reset(&mut self) {
        *self = Self::default();
    }

    /// Records that a task has ended or has its outcome. That changes its handler's rank, and may unblock handlers.
    pub(super) fn note_end(&mut self, permit: AdmissionPermit) {
        self.wakeups.in_next_round(permit.handler_id);
        self.wakeups.call_has_ended(permit.limit);
    }

    /// Records that the prefetcher has run, which may have unblocked any handler.
    pub(super) fn note_review(&mut self) {
        self.wakeups.wake_all();
    }

    /// Returns the queues that have to be [requeued](Scheduler::requeue) before the next event starts.
    pub(super) fn take_outdated_queues<M>(&mut self, schedule: &mut SchedulerView<'_, M>) -> BTreeSet<QueueId> {
        let mut queues = schedule.take_changed_queues();
        // The first call after a reset returns all ready queues, and not only the changed ones.
        if !std::mem::replace(&mut self.has_all_queues, true) {
            queues.extend(schedule.ready_queues());
        }
        queues
    }

    /// Returns the queues that have no handler, and forgets them until they are requeued.
    pub(super) fn take_unserved_queues(&mut self) -> BTreeSet<QueueId> {
        take(&mut self.unserved)
    }

    /// Updates the position of a queue in its run queue. A queue that is paused or has no handler is left out.
    pub(super) fn requeue<M>(
        &mut self,
        queue: QueueId,
        schedule: &SchedulerView<'_, M>,
        context: &SchedulerContext<'_>,
    ) {
        let lanes = schedule.ready_lanes_in(&queue);
        let Some(route) = context.workers.route(&queue.kind) else {
            if lanes > 0 {
                self.unserved.insert(queue);
            }
            return;
        };
        if let Some(admission) = context.admissions.get(route.handler_id)
            && !context.admissions.is_paused(&queue.kind)
        {
            let entry = (lanes > 0).then(|| QueueSummary { precedence: schedule.precedence(&queue), lanes });
            self.run_queues.entry(route.pools.clone()).or_default().requeue(admission, queue, entry, context.clock.now);
        }
    }

    /// Changes a handler's entry in each run queue, and re-sorts it by its current rank.
    fn update_handler(&mut self, admission: Option<&HandlerAdmission>, change: impl Fn(&mut HandlerQueues)) {
        if let Some(admission) = admission {
            self.run_queues.values_mut().for_each(|run_queue| run_queue.update_handler(admission, &change));
        }
    }
}

/// Which event starts.
impl Scheduler {
    /// Begins a round, and unblocks the handlers that may be admitted by now.
    pub(super) fn begin_round(&mut self, bytes: usize, admissions: &AdmissionController, now: Time) -> SchedulingRound {
        for handler_id in self.wakeups.take_due(now) {
            self.update_handler(admissions.get(handler_id), |handler_queues| handler_queues.reopen(now));
        }
        SchedulingRound { bytes, busy_pools: BTreeSet::new(), reserved: Vec::new(), waits_for_storing: false }
    }

    /// Starts the events of the next task. Before the next call, count that task against its limits and its worker,
    /// call [`Scheduler::note_start`], and requeue the outdated queues.
    pub(super) fn start_next<M>(
        &mut self,
        round: &mut SchedulingRound,
        schedule: &mut SchedulerView<'_, M>,
        context: &mut SchedulerContext<'_>,
    ) -> Option<TaskStart<M>> {
        loop {
            let queue = self.next_queue(round)?.clone();
            let route = context.workers.route(&queue.kind)?;
            match search(schedule, (&queue, &route), &round.reserved, context) {
                SearchResult::Found(key, worker) => {
                    let handler_queues = self.run_queues.get(&route.pools)?.handler_queues(route.handler_id)?;
                    let batching =
                        Batching { route: &route, worker: &worker, handler_queues, bytes: round.bytes, context };
                    let runs = batching.start_runs(schedule, &key);
                    return Some(TaskStart { key, handler_id: route.handler_id, worker, runs });
                }
                SearchResult::AllBusy { needs_free_capacity } => {
                    round.busy_pools.insert(route.pools.clone());
                    if needs_free_capacity {
                        round.reserved.extend_from_slice(&route.pools);
                    }
                }
                SearchResult::HandlerIsBlocked(opening) => {
                    self.close(&route, context.admissions, |handler_queues| {
                        handler_queues.close();
                        opening
                    })?;
                }
                SearchResult::QueueIsBlocked(reason) => {
                    round.waits_for_storing |= reason.waits_for_storing;
                    if reason.waits_for_worker {
                        self.wakeups.in_next_round(route.handler_id);
                    }
                    // After an expensive search, the queue is deferred, and the end of that delay is the only wake-up.
                    // The search at that time finds the opening time again.
                    self.close(&route, context.admissions, |handler_queues| {
                        handler_queues.close_queue(&queue, reason.refusals, context.clock.now).or(reason.opening)
                    })?;
                }
            }
        }
    }

    /// Records that a handler has started a task, which changes its rank.
    pub(super) fn note_start(&mut self, handler_id: HandlerId, admissions: &AdmissionController) {
        // Re-sorting is all that is needed.
        self.update_handler(admissions.get(handler_id), |_| {});
    }

    /// Returns the next time at which a blocked handler with waiting events is rechecked.
    pub(super) fn next_opening(&self) -> Option<Time> {
        self.wakeups.next_time()
    }

    /// Returns whether the commit check for these ended tasks can be deferred, so that one query covers more tasks.
    ///
    /// Deferring is allowed while all workers are busy and succeed, unless it delays the next event of an aggregate.
    pub(super) fn can_check_later<M>(
        &self,
        ended: &[(WorkerTask, TaskResponse)],
        lanes: &KeyedScheduler<M>,
        workers: &Workers,
    ) -> bool {
        let is_open = |handler_id| {
            self.run_queues
                .values()
                .any(|run_queue| run_queue.handler_queues(handler_id).is_some_and(HandlerQueues::is_open))
        };
        // Until the check, the aggregate's next event cannot start. That costs nothing if it would queue behind other
        // ready lanes anyway. It might go first if its handler has no open queue, or if tenants take turns.
        let would_wait = |task: &WorkerTask| !lanes.is_by_tenant() && is_open(task.permit.handler_id);
        let can_wait =
            |task: &WorkerTask| !task.permit.is_probe && (would_wait(task) || !task.blocks_later_event(lanes));
        workers.are_all_busy()
            && ended.len() < MAX_UNCHECKED.min(lanes.ready_lanes().div_ceil(READY_LANES_PER_TASK))
            && ended.iter().all(|(task, response)| *response == TaskResponse::Done && can_wait(task))
    }

    /// Returns the open queue that is served next.
    fn next_queue(&self, round: &SchedulingRound) -> Option<&QueueId> {
        let unfinished = self.run_queues.iter().filter(|(pools, _)| !round.busy_pools.contains(*pools));
        unfinished.filter_map(|(_, run_queue)| run_queue.first()).min().map(|(_, queue)| queue)
    }

    /// Blocks a handler or one of its queues, until a call ends or until the time that `close` returns. Returns `None`
    /// if the handler or its run queue is unknown, which ends the round.
    fn close(
        &mut self,
        route: &Route,
        admissions: &AdmissionController,
        close: impl FnOnce(&mut HandlerQueues) -> Option<Time>,
    ) -> Option<()> {
        let admission = admissions.get(route.handler_id)?;
        self.wakeups.after_call_of(admission.limit(), route.handler_id);
        self.run_queues.get_mut(&route.pools)?.update_handler(admission, |handler_queues| {
            if let Some(time) = close(handler_queues) {
                self.wakeups.at(time, route.handler_id);
            }
        });
        Some(())
    }

    /// Returns whether some queues are deferred, so that an event in them may be able to start without being found.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn has_deferred_queues(&self, now: Time) -> bool {
        self.run_queues.values().any(|run_queue| run_queue.has_deferred_handler(now))
    }
}
