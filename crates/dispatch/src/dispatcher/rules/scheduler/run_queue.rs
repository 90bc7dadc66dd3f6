//! The run queue: a priority queue of the handlers whose events wait for the same workers.
//!
//! Each handler has *queues*: one per event type for first attempts, and one for retries. They hold *lanes*, the FIFO
//! queues of aggregates. A run queue only maintains the order of the handlers and their queues. It is notified of each
//! change, so finding the next queue needs no search.
//!
//! A queue in which nothing could start is *closed*, and so is a handler that admission control has rejected. The
//! [`Scheduler`](super::Scheduler) reopens them when that may have changed.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::time::Duration;

use waljet_engine::rules::{QueueId, Time};

use super::super::admission::{HandlerAdmission, Rank};
use super::super::handler::HandlerId;

/// With per-tenant limits, a search may check thousands of tenants and find that admission control rejects them all. To
/// bound that cost, a handler's closed queues are *deferred* once this many tenants were rejected: they stay closed for
/// `DELAY_PER_TENANT` per rejection.
const MANY_TENANTS: u32 = 100;
const DELAY_PER_TENANT: Duration = Duration::from_micros(5);

/// A handler's sort key in a run queue: its rank, the precedence of its next queue, and its id. The lowest goes first.
pub(super) type RunPriority = (Rank, u64, HandlerId);

/// A summary of a queue that has lanes in memory.
#[derive(Clone, Copy, Debug)]
pub(super) struct QueueSummary {
    /// The queue with the lowest precedence is served next.
    pub(super) precedence: u64,
    pub(super) lanes: usize,
}

#[derive(Debug, Default)]
pub(super) struct RunQueue {
    handlers: BTreeMap<HandlerId, HandlerQueues>,
    /// The next queue of each handler that is open.
    order: BTreeMap<RunPriority, QueueId>,
}

/// The queues of one handler within a run queue. There is at least one.
#[derive(Debug, Default)]
pub(super) struct HandlerQueues {
    entries: BTreeMap<QueueId, QueueSummary>,
    /// The total number of lanes in these queues.
    lanes: usize,
    /// The open queues with their precedence: first attempts at index 0, retries at index 1.
    open: [BTreeSet<(u64, QueueId)>; 2],
    closed: BTreeSet<QueueId>,
    /// Whether admission control blocks all queues of the handler.
    is_closed: bool,
    /// How many tenants were rejected since the closed queues were last opened, and until when they stay closed.
    refusals: u32,
    deferred_until: Time,
    /// The handler's key in [`RunQueue::order`], if it is listed there.
    priority: Option<RunPriority>,
}

impl RunQueue {
    /// Returns the queue that is served next.
    pub(super) fn first(&self) -> Option<(&RunPriority, &QueueId)> {
        self.order.first_key_value()
    }

    pub(super) fn handler_queues(&self, handler_id: HandlerId) -> Option<&HandlerQueues> {
        self.handlers.get(&handler_id)
    }

    /// Updates a handler's queue. `entry` is `None` if the queue has no lane in memory.
    pub(super) fn requeue(
        &mut self,
        admission: &HandlerAdmission,
        queue: QueueId,
        entry: Option<QueueSummary>,
        now: Time,
    ) {
        self.handlers.entry(admission.id()).or_default();
        self.update_handler(admission, |handler_queues| handler_queues.requeue(queue, entry, now));
    }

    /// Changes the queues of a handler, if it has any here, and re-sorts the handler.
    pub(super) fn update_handler(&mut self, admission: &HandlerAdmission, change: impl FnOnce(&mut HandlerQueues)) {
        let Some(handler_queues) = self.handlers.get_mut(&admission.id()) else { return };
        change(handler_queues);
        if let Some(priority) = handler_queues.priority.take() {
            self.order.remove(&priority);
        }
        // The handler's next queue is the better of two: its first queue of first attempts, and its first of retries.
        let firsts = handler_queues.open.iter().filter_map(BTreeSet::first);
        let priority_of = |precedence: u64, queue: &QueueId| (admission.rank(queue), precedence, admission.id());
        let next = firsts.map(|(precedence, queue)| (priority_of(*precedence, queue), queue)).min();
        if let Some((priority, queue)) = next.filter(|_| !handler_queues.is_closed) {
            self.order.insert(priority, queue.clone());
            handler_queues.priority = Some(priority);
        } else if handler_queues.entries.is_empty() {
            self.handlers.remove(&admission.id());
        }
    }

    /// Returns whether the queues of a handler are deferred after an expensive search.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn has_deferred_handler(&self, now: Time) -> bool {
        self.handlers.values().any(|handler_queues| handler_queues.deferred_until > now)
    }
}

impl HandlerQueues {
    pub(super) fn open_queues(&self) -> impl Iterator<Item = &QueueId> {
        self.open.iter().flatten().map(|(_, queue)| queue)
    }

    pub(super) fn lanes(&self) -> usize {
        self.lanes
    }

    /// Returns whether, as far as is known, the handler's next event only needs a worker.
    pub(super) fn is_open(&self) -> bool {
        self.priority.is_some()
    }

    pub(super) fn close(&mut self) {
        self.is_closed = true;
    }

    /// Closes a queue in which `refusals` tenants were rejected. Returns until when the closed queues are deferred, if
    /// at all.
    pub(super) fn close_queue(&mut self, queue: &QueueId, refusals: u32, now: Time) -> Option<Time> {
        let entry = self.entries.get(queue)?;
        self.open[usize::from(queue.is_retry)].remove(&(entry.precedence, queue.clone()));
        self.closed.insert(queue.clone());
        self.refusals += refusals;
        if self.refusals < MANY_TENANTS {
            return None;
        }
        self.deferred_until = self.deferred_until.max(now) + DELAY_PER_TENANT * take(&mut self.refusals);
        Some(self.deferred_until)
    }

    /// Reopens the handler, and its closed queues unless they are deferred.
    pub(super) fn reopen(&mut self, now: Time) {
        self.is_closed = false;
        if now < self.deferred_until {
            return;
        }
        self.refusals = 0;
        for queue in take(&mut self.closed) {
            let entry = self.entries.get(&queue).map(|entry| (entry.precedence, queue.clone()));
            self.open[usize::from(queue.is_retry)].extend(entry);
        }
    }

    /// Updates a queue. A changed queue is reopened unless it is deferred, because its new lane may be another
    /// tenant's.
    fn requeue(&mut self, queue: QueueId, entry: Option<QueueSummary>, now: Time) {
        let open = &mut self.open[usize::from(queue.is_retry)];
        let is_deferred = self.closed.remove(&queue) && now < self.deferred_until;
        if let Some(before) = self.entries.remove(&queue) {
            open.remove(&(before.precedence, queue.clone()));
            self.lanes -= before.lanes;
        }
        let Some(entry) = entry else { return };
        if is_deferred {
            self.closed.insert(queue.clone());
        } else {
            open.insert((entry.precedence, queue.clone()));
        }
        self.lanes += entry.lanes;
        self.entries.insert(queue, entry);
    }
}
