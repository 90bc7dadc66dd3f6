//! Batching: selects the events that share a transaction with the event that starts next.
//!
//! A *batch* goes to its handler as a list. In a *group*, the handler is called for one event after the other. Neither
//! waits to be filled. Both take the next events of the same aggregate first, and then those of other aggregates.
//!
//! A *lane* is the FIFO queue of one aggregate, and a *run* is the first events of a lane that go into one task.

use std::sync::Arc;

use waljet_engine::rules::{Item, QueueId, SchedulerView, Tenant, Work};

use super::super::request::WorkerAddress;
use super::super::workers::{HandlerOffer, Route};
use super::SchedulerContext;
use super::run_queue::HandlerQueues;

/// The maximum number of queues and lanes searched per event that a task may have. With many types or tenants, a full
/// search would cost more than it saves.
const SEARCH_BUDGET_PER_EVENT: usize = 32;

/// A task whose worker and handler are chosen, but not yet its events.
pub(super) struct Batching<'a> {
    pub(super) route: &'a Route,
    pub(super) worker: &'a (WorkerAddress, HandlerOffer),
    /// The queues from which events can join.
    pub(super) handler_queues: &'a HandlerQueues,
    /// The maximum size of the task's events in bytes, unless the task has only one event.
    pub(super) bytes: usize,
    pub(super) context: &'a SchedulerContext<'a>,
}

impl Batching<'_> {
    /// Starts the first event of a lane, and the events that join it. Returns them by their lanes.
    pub(super) fn start_runs<M>(&self, schedule: &mut SchedulerView<'_, M>, key: &Arc<str>) -> Vec<Vec<Work<M>>> {
        let route = self.route;
        let (address, offer) = self.worker;
        let SchedulerContext { workers, admissions, .. } = self.context;
        let admission = admissions.get(route.handler_id);
        let (Some(admission), Some(worker), Some(first)) = (admission, workers.get(address), schedule.first(key))
        else {
            return vec![schedule.start_run(key, 1)];
        };
        // During a deployment, another worker may have set a limit for the handler. A group would exceed that limit,
        // because it counts as one call but makes one per event.
        let is_limited_group = offer.has_groups && admission.quota().is_limited();
        if offer.batch == 1
            || is_limited_group
            || admission.is_down_for(&first.tenant)
            || self.starts_singly(schedule, key)
        {
            return vec![schedule.start_run(key, 1)];
        }
        // All events must have the same tenant if limits count per tenant, or in a group, whose transaction has the
        // settings of one tenant.
        let has_one_tenant = admission.quota().is_per_tenant || offer.has_groups;
        let own_tenant = first.tenant.clone();
        let has_tenant = |tenant: &Tenant| !has_one_tenant || *tenant == own_tenant;
        let has_type = |kind: &str| {
            worker.options().handlers.position_for(kind) == Some(offer.handler) && !admissions.is_paused(kind)
        };
        let belongs = |item: &Item<M>| has_type(&item.kind) && has_tenant(&item.tenant);
        let max_lanes = if offer.has_groups { self.max_lanes_per_group() } else { usize::MAX };
        let only_tenant = (has_one_tenant && schedule.is_by_tenant()).then_some(&own_tenant);
        let mut search_budget = SEARCH_BUDGET_PER_EVENT * offer.batch;

        // First the chosen lane, and then other lanes until the task is full or the search budget is spent.
        let mut capacity = BatchCapacity { events: offer.batch, bytes: self.bytes };
        let own_events = capacity.take_events(schedule.events_of(key), belongs).max(1);
        let mut runs = vec![schedule.start_run(key, own_events)];
        for queue in self.handler_queues.open_queues().filter(|queue| has_type(&queue.kind)) {
            if capacity.events == 0 || runs.len() >= max_lanes || search_budget == 0 {
                break;
            }
            search_budget -= 1;
            let mut joining = Vec::new();
            for key in ready_lanes(schedule, queue, only_tenant).take(search_budget) {
                search_budget -= 1;
                // A lane cannot join while an event of its aggregate runs, possibly for the previous dispatcher.
                let can_join = schedule.first(key).is_some_and(|first| has_tenant(&first.tenant))
                    && !self.starts_singly(schedule, key)
                    && !workers.still_run(key, route.handler_id)
                    && !schedule.is_aggregate_busy(key);
                if !can_join {
                    continue;
                }
                // The events of a slow handler have to be stored in the database before they start.
                if route.must_store && !schedule.first(key).is_some_and(Item::is_stored) {
                    break;
                }
                let events = capacity.take_events(schedule.events_of(key), belongs);
                if events == 0 {
                    break;
                }
                joining.push((key.clone(), events));
                if runs.len() + joining.len() >= max_lanes {
                    break;
                }
            }
            runs.extend(joining.iter().map(|(key, events)| schedule.start_run(key, *events)));
        }
        runs
    }

    /// Returns whether a lane's first event needs a task of its own, so that a failure can be attributed to it.
    fn starts_singly<M>(&self, schedule: &SchedulerView<'_, M>, key: &str) -> bool {
        self.context.failure_history.has_history(key) || schedule.first(key).is_none_or(|first| first.is_single)
    }

    /// Returns how many lanes one group may take.
    ///
    /// The events of a group wait for each other. So the lanes are spread over the free capacity of the workers, and
    /// share a transaction only if they would have to wait anyway.
    fn max_lanes_per_group(&self) -> usize {
        let capacity: usize = self.context.workers.pools_of(self.route).map(|(_, pool, _)| pool.free_capacity()).sum();
        self.handler_queues.lanes().div_ceil(capacity.max(1))
    }
}

/// Returns the lanes of a queue that are in memory: those of one tenant, or with `None` all.
fn ready_lanes<'a, M>(
    schedule: &'a SchedulerView<'_, M>,
    queue: &'a QueueId,
    tenant: Option<&'a Tenant>,
) -> impl Iterator<Item = &'a Arc<str>> {
    let of_one = tenant.map(|tenant| schedule.ready_lanes_of_tenant(queue, tenant));
    let of_all = tenant.is_none().then(|| schedule.ready_lanes_of(queue, |_| true));
    of_one.into_iter().flatten().chain(of_all.into_iter().flatten())
}

/// What still fits into a task.
struct BatchCapacity {
    events: usize,
    bytes: usize,
}

impl BatchCapacity {
    /// Returns how many of the first events of a lane join the task.
    fn take_events<'a, M: 'a>(
        &mut self,
        events: impl Iterator<Item = &'a Item<M>>,
        belongs: impl Fn(&Item<M>) -> bool,
    ) -> usize {
        let mut taken = 0;
        for item in events.take(self.events) {
            if item.size > self.bytes {
                // The size limit is reached, so close the task for all further lanes, too.
                self.events = 0;
                return taken;
            }
            if item.is_single || !belongs(item) {
                break;
            }
            self.bytes -= item.size;
            taken += 1;
        }
        self.events -= taken;
        taken
    }
}
