//! Implements `on_dead = "pass"`: the later events of an aggregate continue past its dead letter, instead of waiting
//! for an operator.
//!
//! Order is kept by key: the scheduler has one *lane* (a FIFO queue) for each key, and in the database an event waits
//! for the earlier rows with its key. The key normally identifies the aggregate. So a passed dead letter is stored
//! under a key of its own, the aggregate's key with a suffix. Nothing then waits for it.
//!
//! If an operator retries the dead letter, that key gets its own lane. `is_aggregate_busy` keeps this lane from running
//! at the same time as another lane of the aggregate.

use std::sync::Arc;

use super::super::EventLocation;
use super::super::lane::LaneState;
use super::KeyedScheduler;

/// **Stored data**: the separator after the aggregate in a dead letter's own key. An aggregate's key never contains a
/// control character.
const SEPARATOR: char = '\t';

impl<M> KeyedScheduler<M> {
    /// Makes a dead letter of the first event of a lane, and lets the later events continue.
    ///
    /// The later events continue from the database, and therefore only after the dead letter is stored. Otherwise, the
    /// next owner could retry the failed event after them.
    pub(super) fn pass_dead_letter(&mut self, key: &Arc<str>, location: EventLocation) {
        let aggregate = passed_aggregate(key).unwrap_or(key);
        let own_key: Arc<str> = match location {
            EventLocation::Stream(at) => format!("{aggregate}{SEPARATOR}{}-{}", at.sequence, at.stored_at).into(),
            EventLocation::Stored(row) => format!("{aggregate}{SEPARATOR}{row}").into(),
        };
        // The session polls for due events only while a key is held (known to have stored events). Without this entry,
        // it would miss an operator's retry.
        self.held.entry(own_key.clone()).or_default();
        // Store the whole lane: the dead letter under its own key, and the later events under the aggregate's key.
        self.spill_lane_with_key(Some(own_key), key, None);
        self.load_next(key);
    }

    /// Returns whether a ready lane has to wait, because another lane of its aggregate runs.
    pub fn is_aggregate_busy(&self, key: &str) -> bool {
        let Some(aggregate) = passed_aggregate(key) else { return self.retrying_aggregates.contains(key) };
        self.retrying_aggregates.contains(aggregate)
            || self.lanes.get(aggregate).is_some_and(|lane| matches!(lane.state, LaneState::Running(_)))
    }
}

/// Returns the key of the aggregate, if this is the key of a dead letter that was passed.
pub(super) fn passed_aggregate(key: &str) -> Option<&str> {
    key.split_once(SEPARATOR).map(|(aggregate, _)| aggregate)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_aggregate_can_have_the_key_of_a_dead_letter() {
        assert_eq!(passed_aggregate(&waljet_event::headers::encoded(&format!("42{SEPARATOR}7"))), None);
    }
}
