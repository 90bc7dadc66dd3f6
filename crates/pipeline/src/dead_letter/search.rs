//! Recognizes the stream's messages that belong to *open* dead letters: events that could not be published, and that
//! their store still lists as unresolved.
//!
//! A dead-letter store that was restored from a backup may list a dead letter as open although it was published since,
//! and a retry would then store the event twice. So before it publishes, the relay reads the stream and looks each
//! message up in this index.

use std::collections::HashMap;

use waljet_event::{Lsn, Position, Timestamp};

use super::EventIdentity;
use crate::IdDigest;

/// The open dead letters that are looked for in the stream.
#[derive(Clone, Debug, Default)]
pub struct LetterSearch {
    /// The numbers of the dead letters, by commit LSN, ordinal and commit time.
    by_identity: HashMap<EventIdentity, u64>,
    /// The number and the commit time of each dead letter, by the id of its event.
    by_id: HashMap<IdDigest, (u64, Timestamp)>,
}

impl LetterSearch {
    /// Adds a dead letter. The caller passes no `id` if another event is known to have the same id.
    pub(crate) fn add(&mut self, number: u64, identity: EventIdentity, id: Option<IdDigest>) {
        self.by_identity.insert(identity, number);
        if let Some(id) = id {
            let (_, _, commit_time) = identity;
            self.by_id.insert(id, (number, commit_time));
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_identity.is_empty()
    }

    /// Returns the earliest commit LSN among the dead letters. The search can begin there, because none of them was
    /// published before the events with earlier commits.
    #[must_use]
    pub fn oldest(&self) -> Option<Lsn> {
        self.by_identity.keys().map(|(lsn, ..)| *lsn).min()
    }

    /// Returns the number of the dead letter that matches a message with this id, position and commit time.
    ///
    /// The event's position takes priority, because an id may have been edited, or may also belong to another event.
    /// But a catch-up, which republishes a lost event from the table, gives it a new position, so ids are compared,
    /// too. A message with that id and an earlier commit time is from a timeline that the database has lost.
    #[must_use]
    pub fn number_of(&self, id: Option<IdDigest>, position: Position, commit_time: Timestamp) -> Option<u64> {
        let republished_from_table = || {
            let (number, committed) = self.by_id.get(&id?)?;
            (position.is_from_table() && *committed < commit_time).then_some(*number)
        };
        self.by_identity
            .get(&(position.commit_lsn, position.ordinal, commit_time))
            .copied()
            .or_else(republished_from_table)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_counts_only_in_a_message_of_a_later_catch_up() {
        let (mut search, id) = (LetterSearch::default(), Some(IdDigest::of("7")));
        search.add(1, (Lsn(0x10), 0, Timestamp(5)), id);
        let found = |id, position: &str, at| search.number_of(id, position.parse().unwrap(), Timestamp(at));
        assert_eq!([found(None, "1:1:0/10:0", 5), found(id, "1:1:0/1F:3", 6)], [Some(1); 2]);
        assert_eq!([found(id, "1:1:0/20:0", 6), found(id, "1:1:0/1F:3", 4), found(None, "1:1:0/1F:3", 6)], [None; 3]);
    }
}
