//! Events that a backfill has put into the database, without the flow.

use std::sync::Arc;

use super::super::lane::State;
use super::Flow;

impl<M> Flow<M> {
    /// Lets the stored events of a key take their turn, before its events in memory that have not started.
    ///
    /// Returns false while an event of that key from the stream runs or pauses. Call it again later.
    pub fn adopt(&mut self, key: &Arc<str>) -> bool {
        match self.lanes.get_mut(key).filter(|lane| !lane.is_loaded()) {
            Some(lane) if lane.state == State::Ready => self.move_to_backlog(key),
            Some(lane) => {
                lane.is_in_the_way = true;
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

    /// Returns whether an event of a key runs, or waits only for its turn.
    pub fn is_working_on(&self, key: &str) -> bool {
        self.lanes.contains_key(key) || self.held.get(key).is_some_and(|held| held.loading || held.is_in_backlog)
    }
}
