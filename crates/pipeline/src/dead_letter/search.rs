//! Recognizes the messages of open dead letters. A store that went back lists some again that were published since.

use std::collections::HashMap;

use waljet_event::{Lsn, Position, Timestamp};

use super::Place;
use crate::IdDigest;

/// The open dead letters that are looked for in the stream.
#[derive(Clone, Debug, Default)]
pub struct LetterSearch {
    by_place: HashMap<Place, u64>,
    /// The numbers, with the commit times of their events.
    by_id: HashMap<IdDigest, (u64, Timestamp)>,
}

impl LetterSearch {
    /// Adds a dead letter. It has no `id` here if another event is known to have the same one.
    pub(crate) fn add(&mut self, number: u64, place: Place, id: Option<IdDigest>) {
        self.by_place.insert(place, number);
        self.by_id.extend(id.map(|id| (id, (number, place.2))));
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.by_place.is_empty()
    }

    /// Returns the first commit among them. None was published before the events that were committed earlier.
    #[must_use]
    pub fn oldest(&self) -> Option<Lsn> {
        self.by_place.keys().map(|(lsn, ..)| *lsn).min()
    }

    /// Returns the number of the dead letter whose event a message has.
    ///
    /// Its place decides, because an id may have been edited, or may belong to another event, too. But a catch-up that
    /// restores a lost event gives it a new place. An earlier message with that id is from a history that the database
    /// has lost.
    #[must_use]
    pub fn number_of(&self, id: Option<IdDigest>, position: Position, commit_time: Timestamp) -> Option<u64> {
        let restored = || {
            let (number, committed) = self.by_id.get(&id?)?;
            (position.is_from_table() && *committed < commit_time).then_some(*number)
        };
        self.by_place.get(&(position.commit_lsn, position.ordinal, commit_time)).copied().or_else(restored)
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
