//! Fair queueing: the order in which lanes are served, including the lanes that wait in the database. A *lane* is the
//! FIFO queue of one key (an aggregate). Ready lanes wait in one queue for each event type.
//!
//! Each ready lane has a *turn*, its rank in its queue; the lowest is served first. When memory is short, a lane's
//! events are *spilled* to the database. The lane keeps its [`QueuePosition`], so it loses no time, and only its key
//! stays in memory. These keys are the *backlog*. So the scheduler has two sets of queues: `waiting` has all lanes that
//! could start, and `ready` has those whose events are in memory.
//!
//! The dispatcher knows which queues and tenants may start soon. It asks for their next positions, and
//! [`SchedulerView::load_positions`] prefetches the events. Other loaded events are evicted to free the memory.
//!
//! ```text
//! the turns in one queue:   1 2 3 4 5 6 7 8 9 10 11 12
//! in memory:                x x x           x  x  x     loaded for their turn, and just read from the stream
//! in the backlog:                 x x x x x x
//! ```
//!
//! The database does not store the ranks. A process that takes over loads each due key once, and so finds its queue.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use super::super::lane::{Lane, LaneState};
use super::super::queues::TenantLanes;
use super::super::{QueueId, QueuePosition, Tenant};
use super::loading::LoadReason;
use super::{KeyedScheduler, MemoryUsage, SchedulerView};

/// Ranks below this one are reserved for events that a former owner stored, or that have waited for a worker.
const FIRST_NORMAL_RANK: u64 = 1 << 62;

/// Assigns ranks to lanes, and remembers which tenant each queue served last.
#[derive(Debug, Default)]
pub(super) struct QueueOrder {
    /// The number of ranks issued so far.
    issued: u64,
    /// Whether tenants are served round-robin. Otherwise, all lanes are treated as one tenant's.
    is_by_tenant: bool,
    /// For round-robin only: when each queue last started a lane, and for which tenant.
    served: BTreeMap<QueueId, (u64, Tenant)>,
}

impl QueueOrder {
    /// Returns a rank behind all others.
    pub(super) fn last(&mut self) -> u64 {
        FIRST_NORMAL_RANK + self.early()
    }

    /// Returns a rank below [`FIRST_NORMAL_RANK`], and so ahead of all lanes that come from the stream.
    pub(super) fn early(&mut self) -> u64 {
        self.issued += 1;
        self.issued
    }

    /// Returns where a lane waits while it is ready.
    pub(super) fn position_of<M>(&self, lane: &Lane<M>) -> Option<(QueueId, QueuePosition)> {
        let first = lane.events.front()?;
        let queue = QueueId { kind: first.kind.clone(), is_retry: first.tries.record.is_retry() };
        let tenant = if self.is_by_tenant { first.tenant.clone() } else { None };
        Some((queue, QueuePosition { tenant, turn: lane.turn }))
    }

    fn served_tenant(&self, queue: &QueueId) -> &Tenant {
        self.served.get(queue).map_or(&None, |(_, tenant)| tenant)
    }
}

impl<M> KeyedScheduler<M> {
    /// Returns whether tenants are served round-robin.
    pub fn is_by_tenant(&self) -> bool {
        self.queue_order.is_by_tenant
    }

    /// Advances the round-robin past the tenant whose lane is starting.
    pub(super) fn note_start(&mut self, key: &str) {
        if self.queue_order.is_by_tenant
            && let Some((queue, position)) = self.lanes.get(key).and_then(|lane| self.queue_order.position_of(lane))
        {
            // The next rank serves as a logical clock.
            let now = self.queue_order.last();
            // Forget the queues that no longer exist. That visits every entry, so it is done only when it removes at
            // least half of them.
            if self.queue_order.served.len() > 2 * self.waiting.number_of_queues() {
                self.queue_order.served.retain(|queue, _| self.waiting.has(queue));
            }
            self.queue_order.served.insert(queue, (now, position.tenant));
        }
    }

    /// Returns whether any queued key has its events only in the database.
    pub fn has_backlog(&self) -> bool {
        self.waiting.len() > self.ready.len()
    }

    /// Returns whether any stored event could start and is only queued.
    pub fn has_stored_work(&self) -> bool {
        self.has_backlog() || self.loaded.events > 0 || !self.loads.is_empty()
    }

    /// Evicts the events of a ready lane from memory. The key keeps its position in the queue.
    pub(super) fn move_to_backlog(&mut self, key: &Arc<str>) {
        let Some(lane) = self.lanes.get(key) else { return };
        let Some((queue, mut position)) = self.queue_order.position_of(lane) else { return };
        let is_single = lane.events.front().is_some_and(|first| first.is_single);
        if lane.is_loaded() {
            // The events came from the database and are still there, so it is enough to forget them.
            let amount = MemoryUsage::of_stored(&lane.events);
            self.loaded -= amount;
            self.events -= amount.events;
            self.bytes -= amount.bytes;
            self.make_idle(key);
            self.lanes.remove(key);
        } else {
            self.spill_lane(key, Some(Duration::ZERO));
        }
        // Share the tenant string, because a million keys can wait here.
        self.waiting.share_tenant(&queue, &mut position);
        self.waiting.insert(queue, position, key.clone());
        if let Some(held) = self.held.get_mut(key) {
            held.is_in_backlog = true;
            held.is_single = is_single;
        }
    }
}

/// Inspecting the queues, and prefetching their lanes.
impl<M> SchedulerView<'_, M> {
    /// Returns the queues that have a lane in memory.
    pub fn ready_queues(&self) -> Vec<QueueId> {
        self.ready.names().cloned().collect()
    }

    /// Returns the queues whose lanes in memory have changed since the last call. The first call returns none.
    pub fn take_changed_queues(&mut self) -> BTreeSet<QueueId> {
        take(self.scheduler.changed_queues.get_or_insert_default())
    }

    /// Returns how many lanes of a queue are in memory.
    pub fn ready_lanes_in(&self, queue: &QueueId) -> usize {
        self.ready.len_of(queue)
    }

    /// Returns all queues.
    pub fn waiting_queues(&self) -> Vec<QueueId> {
        self.waiting.names().cloned().collect()
    }

    /// Returns whether a tenant has a lane in a queue.
    pub fn is_waiting(&self, queue: &QueueId, tenant: &Tenant) -> bool {
        self.waiting.of_tenant(queue, tenant).next().is_some()
    }

    /// Returns whether a lane waits at a position of a queue, in memory or in the database.
    pub fn is_waiting_at(&self, queue: &QueueId, position: &QueuePosition) -> bool {
        self.waiting.get(queue, position).is_some()
    }

    /// Returns a number that is lowest for the queue which should be served next.
    pub fn precedence(&self, queue: &QueueId) -> u64 {
        if self.queue_order.is_by_tenant {
            // Ordering by the oldest lane would put one tenant's backlog ahead of the events of another type and
            // tenant.
            self.queue_order.served.get(queue).map_or(0, |(when, _)| *when)
        } else {
            self.ready.all(queue).next().map_or(0, |(position, _)| position.turn)
        }
    }

    /// Returns the lanes of a queue that are in memory, tenant by tenant in round-robin order. `is_open` says whether a
    /// tenant may start an event now; the lanes of the others are left out.
    pub fn ready_lanes_of<'a>(
        &'a self,
        queue: &'a QueueId,
        mut is_open: impl FnMut(&Tenant) -> bool,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        let tenants = self.ready.tenants_after(queue, self.queue_order.served_tenant(queue));
        tenants
            .filter(move |tenant_lanes| is_open(tenant_lanes.tenant))
            .flat_map(TenantLanes::lanes)
            .map(|(_, key)| key)
    }

    /// Returns the lanes of one tenant that are in memory, if tenants are served round-robin.
    pub fn ready_lanes_of_tenant<'a>(&'a self, queue: &QueueId, tenant: &Tenant) -> impl Iterator<Item = &'a Arc<str>> {
        self.ready.of_tenant(queue, tenant).map(|(_, key)| key)
    }

    /// Returns the lane at a position of a queue, if it is in memory.
    pub fn ready_lane_at(&self, queue: &QueueId, position: &QueuePosition) -> Option<&Arc<str>> {
        self.ready.get(queue, position)
    }

    /// Returns the positions of a queue that will be served soon and should be prefetched. `queues` is the number of
    /// queues that share the memory, and `is_open` selects the tenants that may start an event.
    pub fn next_positions(
        &self,
        queue: &QueueId,
        queues: usize,
        mut is_open: impl FnMut(&Tenant) -> bool,
    ) -> Vec<QueuePosition> {
        // Estimate how many lanes fit into half of the memory for loaded events. The other half stays free for lanes
        // that continue, or become due.
        let capacity = self.load_capacity();
        let lanes = capacity.events.min(capacity.bytes / self.loads.usual_size.max(1)) / 2;
        // Divide these lanes evenly among the queues, and then among the tenants that this queue serves next.
        let lanes_per_queue = (lanes / queues.max(2)).max(1);
        let tenants = self.waiting.tenants_after(queue, self.queue_order.served_tenant(queue));
        let tenants: Vec<_> =
            tenants.filter(|tenant_lanes| is_open(tenant_lanes.tenant)).take(lanes_per_queue).collect();
        let lanes_per_tenant = lanes_per_queue / tenants.len().max(1);
        tenants
            .into_iter()
            .flat_map(|tenant_lanes| tenant_lanes.lanes().take(lanes_per_tenant))
            .map(|(position, _)| position.clone())
            .collect()
    }

    /// Returns the tenants that have a lane in a queue.
    pub fn tenants_in<'a>(&'a self, queue: &'a QueueId) -> impl Iterator<Item = &'a Tenant> {
        self.waiting.tenants_after(queue, &None).map(|tenant_lanes| tenant_lanes.tenant)
    }

    /// Returns the positions of the oldest and of the newest lane of a tenant in a queue.
    pub fn ends(&self, queue: &QueueId, tenant: &Tenant) -> Option<(&QueuePosition, &QueuePosition)> {
        let mut positions = self.waiting.of_tenant(queue, tenant).map(|(position, _)| position);
        let oldest = positions.next()?;
        Some((oldest, positions.next_back().unwrap_or(oldest)))
    }

    /// Returns whether loaded events use so much memory that those not needed soon should be evicted.
    pub fn has_loaded_much(&self) -> bool {
        let capacity = self.load_capacity();
        self.loaded.events >= capacity.events / 2 || self.loaded.bytes >= capacity.bytes / 2
    }

    /// Returns whether events were stored or loaded since the last call.
    pub fn take_change(&mut self) -> bool {
        take(&mut self.scheduler.has_changed)
    }

    /// Prefetches the events at these positions of a queue. With `must_store`, lanes from the stream are first spilled,
    /// so that all events come from the database.
    ///
    /// Returns how many of the positions are not in memory yet.
    pub fn load_positions(&mut self, queue: &QueueId, mut positions: Vec<QueuePosition>, must_store: bool) -> usize {
        let mut missing = 0;
        for position in &positions {
            let Some(key) = self.waiting.get(queue, position).cloned() else { continue };
            if must_store && self.lanes.get(&key).is_some_and(|lane| !lane.is_loaded()) {
                self.scheduler.move_to_backlog(&key);
            }
            if self.held.get(&key).is_some_and(|held| held.is_in_backlog) {
                missing += 1;
                self.scheduler.load(&key, LoadReason::Prefetch(queue.clone(), position.clone()));
            }
        }
        // Memory is short, so evict this queue's loaded lanes that are not at the requested positions.
        if self.has_loaded_much() {
            positions.sort_unstable();
            let is_spare = |(position, key): &(&QueuePosition, &Arc<str>)| {
                positions.binary_search(position).is_err() && self.lanes.get(*key).is_some_and(Lane::is_loaded)
            };
            let spare: Vec<_> = self.ready.all(queue).filter(is_spare).map(|(_, key)| key.clone()).collect();
            spare.iter().for_each(|key| self.scheduler.move_to_backlog(key));
        }
        missing
    }

    /// Serves tenants round-robin from now on. A key in the backlog gets its tenant when it is loaded.
    pub fn enable_tenant_fairness(&mut self) {
        let ready = self.lanes.iter().filter(|(_, lane)| lane.state == LaneState::Ready);
        let keys: Vec<_> = ready.map(|(key, _)| key.clone()).collect();
        // The tenant becomes a part of each position, so take the lanes out of their queues and insert them again.
        keys.iter().for_each(|key| _ = self.scheduler.make_idle(key));
        self.scheduler.queue_order.is_by_tenant = true;
        keys.iter().for_each(|key| self.scheduler.make_ready(key));
    }
}
