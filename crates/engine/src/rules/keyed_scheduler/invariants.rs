//! The invariants that hold between any two calls to the scheduler. Only simulations and fuzzing check them, because
//! the check visits every event.
//!
//! A *lane* is the in-memory queue of one key (an aggregate). A key is *held* while it has events in the database, and
//! is in the *backlog* while it is queued with its events only there.

use std::collections::HashMap;
use std::sync::Arc;

use super::super::EventLocation;
use super::super::lane::LaneState;
use super::{KeyedScheduler, MemoryUsage};

impl<M> KeyedScheduler<M> {
    /// Checks that each counter and each index agrees with what it counts or lists.
    ///
    /// # Panics
    ///
    /// An invariant is violated.
    pub fn check_invariants(&self) {
        self.check_lanes();
        self.check_counters();
        self.check_queues();
        self.check_held_keys();
        self.check_window();
    }

    fn check_lanes(&self) {
        for (key, lane) in &self.lanes {
            assert!(!lane.events.is_empty() && lane.state != LaneState::Idle, "nothing will happen in lane {key}");
            // Otherwise, an event of the stream could overtake a stored one.
            let is_held = self.held.contains_key(key);
            assert!(lane.events.iter().all(|event| event.is_stored() == is_held), "lane {key} has a wrong source");
            assert!(lane.events.iter().map(|event| event.location).is_sorted(), "lane {key} is out of order");
        }
    }

    fn check_counters(&self) {
        let mut sizes: Vec<_> = self.to_store.iter().map(|event| event.size).collect();
        let mut running = 0;
        for lane in self.lanes.values() {
            sizes.extend(lane.events.iter().map(|event| event.size));
            running += lane.running();
        }
        let not_started = self.lanes.values().flat_map(|lane| lane.events.iter().skip(lane.running()));
        let loaded = MemoryUsage::of_stored(not_started);
        assert_eq!(self.events, sizes.len(), "the events in memory");
        assert_eq!(self.bytes, sizes.iter().sum::<usize>(), "the bytes in memory");
        assert_eq!(self.running, running, "the running events");
        assert_eq!(self.loaded, loaded, "the loaded events");
    }

    fn check_queues(&self) {
        let mut ready = 0;
        let mut paused = 0;
        for (key, lane) in &self.lanes {
            if let LaneState::Paused(until) = lane.state {
                assert!(self.paused.contains(&(until, key.clone())), "the pause of lane {key} will not end");
                paused += 1;
            } else if let (LaneState::Ready, Some((queue, position))) = (lane.state, self.queue_order.position_of(lane))
            {
                assert_eq!(self.ready.get(&queue, &position), Some(key), "a ready lane is not in its queue");
                assert_eq!(self.waiting.get(&queue, &position), Some(key), "a ready lane is not a waiting one");
                ready += 1;
            }
        }
        let in_backlog = self.held.values().filter(|held| held.is_in_backlog).count();
        assert_eq!(self.paused.len(), paused, "the paused lanes");
        for queues in [&self.ready, &self.waiting] {
            assert_eq!(queues.len(), queues.names().map(|queue| queues.len_of(queue)).sum::<usize>(), "the lanes");
        }
        assert_eq!(self.ready.len(), ready, "the ready lanes");
        assert_eq!(self.waiting.len(), ready + in_backlog, "the waiting lanes");
    }

    /// The state of each held key must agree with the writes and loads that are pending for that key.
    fn check_held_keys(&self) {
        let to_store = self.to_store.iter().filter(|event| event.skipped.is_none()).map(|event| &event.key);
        let storing = self.storing.iter().filter_map(|event| event.blocked_key.as_ref());
        let pending_writes = count(to_store.chain(storing));
        let unstored = self.held.iter().filter(|(_, held)| held.unstored > 0).map(|(key, held)| (key, held.unstored));
        assert_eq!(unstored.collect::<HashMap<_, _>>(), pending_writes, "the events that are not stored yet");
        let loading = self.held.iter().filter(|(_, held)| held.loading).map(|(key, _)| key);
        assert_eq!(count(loading), count(self.loads.keys()), "the keys that are being loaded");
    }

    /// The position must not pass an event that is neither done nor stored.
    fn check_window(&self) {
        let lane_events = self.lanes.values().flat_map(|lane| &lane.events);
        let in_lanes = lane_events.filter_map(|event| match event.location {
            EventLocation::Stream(position) => Some(position.sequence),
            EventLocation::Stored(_) => None,
        });
        let to_store = self.to_store.iter().map(|event| event.position.sequence);
        let storing = self.storing.iter().map(|event| event.sequence);
        for sequence in in_lanes.chain(to_store).chain(storing) {
            assert!(self.window.is_unfinished(sequence), "the position can pass message {sequence}");
        }
    }
}

/// Returns how often each key occurs.
fn count<'a>(keys: impl Iterator<Item = &'a Arc<str>>) -> HashMap<&'a Arc<str>, u32> {
    let mut counts = HashMap::new();
    keys.for_each(|key| *counts.entry(key).or_default() += 1);
    counts
}
