//! Dead letters that the later events of their aggregate pass.
//!
//! Such a dead letter is stored under a key of its own. Every statement and every version of the program finds the order
//! of rows by their keys, so they all agree that nothing waits for it. If an operator retries it, it also gets a lane of
//! its own, which takes turns with the other lanes of its aggregate.

use std::sync::Arc;

use super::super::EventLocation;
use super::super::lane::State;
use super::Flow;

/// **Stored data**: what follows the aggregate in such a key. The key of an aggregate has no control character.
const SEPARATOR: char = '\t';

impl<M> Flow<M> {
    /// Makes a dead letter of the first event of a lane, and lets the later events continue.
    ///
    /// They continue from the database, and so only when the dead letter is stored. Otherwise, the next owner could try
    /// the failed event again after them.
    pub(super) fn pass_dead_letter(&mut self, key: &Arc<str>, location: EventLocation) {
        let aggregate = passed_aggregate(key).unwrap_or(key);
        let own_key: Arc<str> = match location {
            EventLocation::Stream(at) => format!("{aggregate}{SEPARATOR}{}-{}", at.sequence, at.stored_at).into(),
            EventLocation::Stored(row) => format!("{aggregate}{SEPARATOR}{row}").into(),
        };
        // Without any held key, nobody would search for an operator's retry.
        self.held.entry(own_key.clone()).or_default();
        self.set_aside_under(Some(own_key), key, None);
        self.load_next(key);
    }

    /// Returns whether a ready lane has to wait, because another lane of its aggregate runs.
    pub fn is_aggregate_busy(&self, key: &str) -> bool {
        let Some(aggregate) = passed_aggregate(key) else { return self.retrying_aggregates.contains(key) };
        self.retrying_aggregates.contains(aggregate)
            || self.lanes.get(aggregate).is_some_and(|lane| matches!(lane.state, State::Running(_)))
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
