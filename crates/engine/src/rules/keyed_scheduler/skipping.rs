//! Applies `waljet consumers skip`, with which an operator discards events without processing them.
//!
//! Skipped events from the stream leave the scheduler here, and are stored as discarded. The command itself discards
//! the events that wait in the database, and the scheduler then reloads the affected keys.
//!
//! A *lane* is the in-memory queue of one key (an aggregate). A key in the *backlog* is queued while its events stay in
//! the database.

use std::sync::Arc;

use super::super::lane::{Item, Lane, LaneState};
use super::super::{Arrived, EventLocation, EventToStore};
use super::{KeyedScheduler, MemoryUsage};

impl<M> KeyedScheduler<M> {
    /// Discards a new event instead of putting it into its lane. `history` is the line that says who skipped it.
    pub fn skip(&mut self, arrived: Arrived<M>, history: &str) {
        let Arrived { position, key, size, message, .. } = arrived;
        self.events += 1;
        self.bytes += size;
        self.to_store.push_back(EventToStore {
            position,
            key,
            size,
            message,
            tried: None,
            skipped: Some(history.into()),
        });
    }

    /// Discards the events from the stream that are in memory, are not running, and match `is_skipped`, which receives
    /// the sequence and the item.
    pub fn skip_waiting(&mut self, history: &str, is_skipped: impl Fn(u64, &Item<M>) -> bool) {
        let skipped_position = |item: &Item<M>| match item.location {
            EventLocation::Stream(position) => Some(position).filter(|position| is_skipped(position.sequence, item)),
            EventLocation::Stored(_) => None,
        };
        let history = Arc::<str>::from(history);
        for key in self.keys_where(|lane| lane.events.iter().any(|item| skipped_position(item).is_some())) {
            // A lane's queue depends on its first event, so the lane must leave its queue before that event goes.
            let loses_first = self.lanes[&key].running() == 0 && self.first(&key).and_then(skipped_position).is_some();
            if loses_first {
                self.make_idle(&key);
            }
            let Some(lane) = self.lanes.get_mut(&key) else { continue };
            // Take out the events that are not running, and put back those that are not skipped.
            for item in lane.events.split_off(lane.running()) {
                let Some(position) = skipped_position(&item) else {
                    lane.events.push_back(item);
                    continue;
                };
                self.to_store.push_back(EventToStore {
                    position,
                    key: key.clone(),
                    size: item.size,
                    message: item.message,
                    tried: None,
                    skipped: Some(history.clone()),
                });
            }
            if lane.events.is_empty() {
                self.lanes.remove(&key);
            } else if loses_first {
                self.make_ready(&key);
            }
        }
    }

    /// Returns whether an event that was not skipped is on its way into the database.
    pub fn is_storing(&self) -> bool {
        self.to_store.iter().any(|event| event.skipped.is_none())
            || self.storing.iter().any(|event| event.blocked_key.is_some())
    }

    /// Reloads the keys that had stored events of the matching types, after the command has deleted those rows. Such a
    /// key would otherwise keep waiting in the queue of the skipped type, and block the later events of its aggregate.
    pub fn reload(&mut self, has_type: impl Fn(&str) -> bool) {
        // First, the keys in the backlog of these types.
        let queues: Vec<_> = self.waiting.names().filter(|queue| has_type(&queue.kind)).cloned().collect();
        for queue in queues {
            let waits = |key: &Arc<str>| self.held.get(key).is_some_and(|held| held.is_in_backlog && !held.loading);
            let backlog: Vec<_> = self
                .waiting
                .all(&queue)
                .filter(|(_, key)| waits(key))
                .map(|(position, key)| (position.clone(), key.clone()))
                .collect();
            for (position, key) in backlog {
                self.waiting.remove(&queue, &position);
                self.held.entry(key.clone()).or_default().is_in_backlog = false;
                self.mark_due(&key);
            }
        }
        // Then the lanes that were loaded from the database: they keep only their running events.
        for key in self.keys_where(|lane| lane.is_loaded() && lane.events.iter().any(|item| has_type(&item.kind))) {
            let running = self.lanes[&key].running();
            if running == 0 {
                self.make_idle(&key);
            }
            let forgotten = self.lanes.get_mut(&key).map(|lane| lane.events.split_off(running)).unwrap_or_default();
            let amount = MemoryUsage::of_stored(&forgotten);
            self.loaded -= amount;
            self.events -= amount.events;
            self.bytes -= amount.bytes;
            if running == 0 {
                self.lanes.remove(&key);
                self.mark_due(&key);
            }
        }
    }

    /// Returns the keys of the lanes that match a predicate, in queue order.
    pub(super) fn keys_where(&self, is_wanted: impl Fn(&Lane<M>) -> bool) -> Vec<Arc<str>> {
        let mut lanes: Vec<_> = self.lanes.iter().filter(|(_, lane)| is_wanted(lane)).collect();
        lanes.sort_unstable_by_key(|(_, lane)| lane.turn);
        lanes.into_iter().map(|(key, _)| key.clone()).collect()
    }
}

impl<M> Lane<M> {
    /// Returns how many of the lane's events are running.
    pub(super) fn running(&self) -> usize {
        if let LaneState::Running(events) = self.state { events } else { 0 }
    }
}
