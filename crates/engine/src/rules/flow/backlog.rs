//! Whose turn it is, also among lanes that wait in the database.
//!
//! A lane that is moved out of the way keeps its [`QueuePosition`], so it loses no time. Only its key stays in memory.
//! Such keys are the *backlog*. The dispatcher knows which queues and tenants may start soon. It asks for their next
//! positions, and [`Schedule::prepare`] loads their events. The other loaded events make room for them.
//!
//! ```text
//! the turns in one queue:   1 2 3 4 5 6 7 8 9 10 11 12
//! in memory:                x x x           x  x  x     loaded for their turn, and just read from the stream
//! in the backlog:                 x x x x x x
//! ```
//!
//! The database does not know the turns. A new owner loads each due key once, and so finds its queue.

use std::collections::{BTreeMap, BTreeSet};
use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use super::super::lane::{Lane, State};
use super::super::queues::TenantLanes;
use super::super::{Queue, QueuePosition, Tenant};
use super::loading::Cause;
use super::{Amount, Flow, Schedule};

/// The turns below this one are for events that a former owner has stored, or that have waited for a worker.
const FIRST_USUAL_TURN: u64 = 1 << 62;

/// Gives out turns, and remembers who was served.
#[derive(Debug, Default)]
pub(super) struct Turns {
    given: u64,
    /// Whether tenants take turns. Otherwise, all lanes count as those of one tenant.
    is_by_tenant: bool,
    /// If they do: for each queue, when its last lane has started, and whose lane that was.
    served: BTreeMap<Queue, (u64, Tenant)>,
}

impl Turns {
    /// Returns a turn behind all others.
    pub(super) fn last(&mut self) -> u64 {
        FIRST_USUAL_TURN + self.early()
    }

    /// Returns a turn before all lanes that come from the stream.
    pub(super) fn early(&mut self) -> u64 {
        self.given += 1;
        self.given
    }

    /// Returns where a lane waits while it is ready.
    pub(super) fn position_of<M>(&self, lane: &Lane<M>) -> Option<(Queue, QueuePosition)> {
        let first = lane.events.front()?;
        let queue = Queue { kind: first.kind.clone(), is_retry: first.tries.record.is_retry() };
        let tenant = if self.is_by_tenant { first.tenant.clone() } else { None };
        Some((queue, QueuePosition { tenant, turn: lane.turn }))
    }

    fn served_tenant(&self, queue: &Queue) -> &Tenant {
        self.served.get(queue).map_or(&None, |(_, tenant)| tenant)
    }
}

impl<M> Flow<M> {
    /// Returns whether tenants take turns.
    pub fn is_by_tenant(&self) -> bool {
        self.turns.is_by_tenant
    }

    /// Lets the next tenant follow the one whose lane starts.
    pub(super) fn note_start(&mut self, key: &str) {
        if self.turns.is_by_tenant
            && let Some((queue, position)) = self.lanes.get(key).and_then(|lane| self.turns.position_of(lane))
        {
            let now = self.turns.last();
            // This visits all queues, so it is done only when it removes at least half of them.
            if self.turns.served.len() > 2 * self.waiting.number_of_queues() {
                self.turns.served.retain(|queue, _| self.waiting.has(queue));
            }
            self.turns.served.insert(queue, (now, position.tenant));
        }
    }

    /// Returns whether keys wait for their turn in the database.
    pub fn has_backlog(&self) -> bool {
        self.waiting.len() > self.ready.len()
    }

    /// Returns whether any stored event only waits for its turn.
    pub fn has_stored_work(&self) -> bool {
        self.has_backlog() || self.loaded.events > 0 || !self.loads.is_empty()
    }

    /// Takes the events of a ready lane out of memory. Its key keeps its position in the queue.
    pub(super) fn move_to_backlog(&mut self, key: &Arc<str>) {
        let Some(lane) = self.lanes.get(key) else { return };
        let Some((queue, mut position)) = self.turns.position_of(lane) else { return };
        let is_single = lane.events.front().is_some_and(|first| first.is_single);
        if lane.is_loaded() {
            let amount = Amount::of_stored(&lane.events);
            self.loaded -= amount;
            self.events -= amount.events;
            self.bytes -= amount.bytes;
            self.make_idle(key);
            self.lanes.remove(key);
        } else {
            self.set_aside(key, Some(Duration::ZERO));
        }
        // A million keys can wait here.
        self.waiting.share_tenant(&queue, &mut position);
        self.waiting.insert(queue, position, key.clone());
        if let Some(held) = self.held.get_mut(key) {
            held.is_in_backlog = true;
            held.is_single = is_single;
        }
    }
}

/// Queues and turns.
impl<M> Schedule<'_, M> {
    /// Returns the queues that have a lane in memory.
    pub fn ready_queues(&self) -> Vec<Queue> {
        self.ready.names().cloned().collect()
    }

    /// Returns the queues whose lanes in memory have changed since the last call. The first call returns none.
    pub fn take_changed_queues(&mut self) -> BTreeSet<Queue> {
        take(self.flow.changed_queues.get_or_insert_default())
    }

    /// Returns how many lanes of a queue are in memory.
    pub fn ready_lanes_in(&self, queue: &Queue) -> usize {
        self.ready.len_of(queue)
    }

    /// Returns all queues.
    pub fn waiting_queues(&self) -> Vec<Queue> {
        self.waiting.names().cloned().collect()
    }

    /// Returns whether a tenant has a lane in a queue.
    pub fn is_waiting(&self, queue: &Queue, tenant: &Tenant) -> bool {
        self.waiting.of_tenant(queue, tenant).next().is_some()
    }

    /// Returns whether a lane waits at a position of a queue, in memory or in the database.
    pub fn is_waiting_at(&self, queue: &Queue, position: &QueuePosition) -> bool {
        self.waiting.get(queue, position).is_some()
    }

    /// Returns a number that is lowest for the queue which should be served next.
    pub fn precedence(&self, queue: &Queue) -> u64 {
        if self.turns.is_by_tenant {
            // By the oldest lane, the backlog of one tenant would go before the events of another type and tenant.
            self.turns.served.get(queue).map_or(0, |(when, _)| *when)
        } else {
            self.ready.all(queue).next().map_or(0, |(position, _)| position.turn)
        }
    }

    /// Returns the lanes of a queue that are in memory, beginning with those of the next tenant that is open.
    pub fn ready_lanes_of<'a>(
        &'a self,
        queue: &'a Queue,
        mut is_open: impl FnMut(&Tenant) -> bool,
    ) -> impl Iterator<Item = &'a Arc<str>> {
        let tenants = self.ready.tenants_after(queue, self.turns.served_tenant(queue));
        tenants.filter(move |of| is_open(of.tenant)).flat_map(TenantLanes::lanes).map(|(_, key)| key)
    }

    /// Returns the lanes of one tenant that are in memory, if tenants take turns.
    pub fn ready_lanes_of_tenant<'a>(&'a self, queue: &Queue, tenant: &Tenant) -> impl Iterator<Item = &'a Arc<str>> {
        self.ready.of_tenant(queue, tenant).map(|(_, key)| key)
    }

    /// Returns the lane at a position of a queue, if it is in memory.
    pub fn ready_lane_at(&self, queue: &Queue, position: &QueuePosition) -> Option<&Arc<str>> {
        self.ready.get(queue, position)
    }

    /// Returns the positions of a queue whose turn is near, if so many queues share the memory.
    pub fn next_positions(
        &self,
        queue: &Queue,
        queues: usize,
        mut is_open: impl FnMut(&Tenant) -> bool,
    ) -> Vec<QueuePosition> {
        // Half of the room stays free for lanes that continue, or become due.
        let room = self.room_for_loaded();
        let lanes = room.events.min(room.bytes / self.loads.usual_size.max(1)) / 2;
        let share = (lanes / queues.max(2)).max(1);
        let tenants = self.waiting.tenants_after(queue, self.turns.served_tenant(queue));
        let tenants: Vec<_> = tenants.filter(|of| is_open(of.tenant)).take(share).collect();
        let for_each = share / tenants.len().max(1);
        tenants.into_iter().flat_map(|of| of.lanes().take(for_each)).map(|(position, _)| position.clone()).collect()
    }

    /// Returns the tenants that have a lane in a queue.
    pub fn tenants_in<'a>(&'a self, queue: &'a Queue) -> impl Iterator<Item = &'a Tenant> {
        self.waiting.tenants_after(queue, &None).map(|of| of.tenant)
    }

    /// Returns the positions of the oldest and of the newest lane of a tenant in a queue.
    pub fn ends(&self, queue: &Queue, tenant: &Tenant) -> Option<(&QueuePosition, &QueuePosition)> {
        let mut positions = self.waiting.of_tenant(queue, tenant).map(|(position, _)| position);
        let oldest = positions.next()?;
        Some((oldest, positions.next_back().unwrap_or(oldest)))
    }

    /// Returns whether loaded events that are not needed soon should make room.
    pub fn has_loaded_much(&self) -> bool {
        let room = self.room_for_loaded();
        self.loaded.events >= room.events / 2 || self.loaded.bytes >= room.bytes / 2
    }

    /// Returns whether events were stored or loaded since the last call.
    pub fn take_change(&mut self) -> bool {
        take(&mut self.flow.has_changed)
    }

    /// Brings the events at these positions of a queue into memory. With `must_store`, they have to come from the database.
    ///
    /// Returns how many of them are not in memory yet.
    pub fn prepare(&mut self, queue: &Queue, mut positions: Vec<QueuePosition>, must_store: bool) -> usize {
        let mut missing = 0;
        for position in &positions {
            let Some(key) = self.waiting.get(queue, position).cloned() else { continue };
            if must_store && self.lanes.get(&key).is_some_and(|lane| !lane.is_loaded()) {
                self.flow.move_to_backlog(&key);
            }
            if self.held.get(&key).is_some_and(|held| held.is_in_backlog) {
                missing += 1;
                self.flow.load(&key, Cause::Turn(queue.clone(), position.clone()));
            }
        }
        if self.has_loaded_much() {
            positions.sort_unstable();
            let is_spare = |(position, key): &(&QueuePosition, &Arc<str>)| {
                positions.binary_search(position).is_err() && self.lanes.get(*key).is_some_and(Lane::is_loaded)
            };
            let spare: Vec<_> = self.ready.all(queue).filter(is_spare).map(|(_, key)| key.clone()).collect();
            spare.iter().for_each(|key| self.flow.move_to_backlog(key));
        }
        missing
    }

    /// Lets tenants take turns from now on. A key in the backlog gets its tenant when it is loaded.
    pub fn tell_tenants_apart(&mut self) {
        let ready = self.lanes.iter().filter(|(_, lane)| lane.state == State::Ready);
        let keys: Vec<_> = ready.map(|(key, _)| key.clone()).collect();
        keys.iter().for_each(|key| _ = self.flow.make_idle(key));
        self.flow.turns.is_by_tenant = true;
        keys.iter().for_each(|key| self.flow.make_ready(key));
    }
}
