//! Lets the scheduler adopt events that a backfill (a delivery of a type's earlier events) has written directly to the
//! database. A *key* is an aggregate, and its *lane* is the queue of its events in memory.

use std::sync::Arc;

use super::super::lane::LaneState;
use super::KeyedScheduler;

impl<M> KeyedScheduler<M> {
    /// Schedules the stored events of a key before the key's events in memory that have not started.
    ///
    /// Returns false while an event of the key from the stream is running or paused. Call it again later.
    pub fn adopt(&mut self, key: &Arc<str>) -> bool {
        // If the key has a lane of events from the stream, that lane must go to the database, behind the backfilled
        // events. If it has none, the key is only noted as having stored events (`held`), and they are loaded.
        match self.lanes.get_mut(key).filter(|lane| !lane.is_loaded()) {
            Some(lane) if lane.state == LaneState::Ready => self.move_to_backlog(key),
            Some(lane) => {
                lane.must_spill = true;
                return false;
            }
            None => {
                self.held.entry(key.clone()).or_default();
                self.load_next(key);
            }
        }
        true
    }

    /// Returns the keys that have stored events.
    pub fn stored_keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.held.keys()
    }

    /// Returns whether an event of a key is running or queued.
    pub fn is_working_on(&self, key: &str) -> bool {
        self.lanes.contains_key(key) || self.held.get(key).is_some_and(|held| held.loading || held.is_in_backlog)
    }
}
