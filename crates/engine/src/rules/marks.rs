//! Deduplication across takeovers. A *mark* is a row of `waljet.consumer_done`: it records that an earlier owner (a
//! process that ran the consumer) has finished or stored an event after the consumer's position.
//!
//! After a restore, the events beyond the end of the relay's journal (its index of published events) are republished at
//! other sequences, so a mark also matches by event id. Advancing the position deletes the marks that it passes.
//! Therefore a mark moves to the new sequence of its event, and is *set aside* if the position reaches the mark before
//! the event has arrived.

use std::collections::{BTreeMap, HashMap};

use waljet_event::headers::FIRST_STORED;
use waljet_stream::Message;

use super::Position;

/// **Stored data**: a mark that is set aside has this added to its sequence, so that no position reaches it.
pub(crate) const ASIDE: u64 = 1 << 62;

/// The largest difference, in microseconds, between a message's time in the journal and its time in NATS. The relay's
/// clock supplies the first, and the server's clock the second.
const JOURNAL_TIME_ERROR: u64 = 5_000_000;

/// A hash of an event id, for use in tickets (the workers' fencing tokens), which contain only numbers. The hash is
/// always negative.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdHash(pub(crate) i64);

impl IdHash {
    /// Computes FNV-1a. Databases store the result, so it must never change.
    pub fn of(id: &str) -> Self {
        let add = |hash: u64, byte| (hash ^ u64::from(byte)).wrapping_mul(0x100_0000_01b3);
        Self(id.bytes().fold(0xcbf2_9ce4_8422_2325, add).cast_signed() | i64::MIN)
    }
}

/// A change of a row in `waljet.consumer_done`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MovedMark {
    /// The row's current position.
    pub from: Position,
    /// The row's new position.
    pub to: Position,
}

/// The rows of `waljet.consumer_done` at the takeover, until their events are read.
#[derive(Debug, Default)]
pub(crate) struct Marks {
    /// The marks by sequence. A sequence can have several marks if the stream has reused it.
    by_sequence: HashMap<u64, Vec<Position>>,
    by_id: BTreeMap<IdHash, Position>,
    /// The moves that the database has yet to make.
    moved: Vec<MovedMark>,
}

impl Marks {
    pub(crate) fn new(all: impl IntoIterator<Item = Position>, by_id: BTreeMap<IdHash, Position>) -> Self {
        let mut marks = Self { by_id, ..Self::default() };
        for mark in all {
            marks.by_sequence.entry(mark.sequence).or_default().push(mark);
        }
        marks
    }

    /// Returns whether an earlier owner has finished a message, and forgets the message's marks. If a mark matches only
    /// by id, the event was republished, and a move of that mark to the message's position is queued.
    pub(crate) fn take(&mut self, message: Position, id: &str) -> bool {
        let marks_at_sequence = self.by_sequence.remove(&message.sequence).unwrap_or_default();
        let matches_position = marks_at_sequence.into_iter().any(|mark| mark.is_same_message(message));
        let mark_with_id = if self.by_id.is_empty() { None } else { self.by_id.remove(&IdHash::of(id)) };
        if !matches_position && let Some(from) = mark_with_id {
            self.moved.push(MovedMark { from, to: message });
        }
        matches_position || mark_with_id.is_some()
    }

    /// Sets aside the unmatched marks that `position` would pass. Returns all pending moves, which must be stored
    /// before `position` is.
    pub(crate) fn take_moved(&mut self, position: Position) -> Vec<MovedMark> {
        for mark in self.by_id.values_mut().filter(|mark| mark.sequence <= position.sequence) {
            let from = *mark;
            mark.sequence += ASIDE;
            self.moved.push(MovedMark { from, to: *mark });
        }
        std::mem::take(&mut self.moved)
    }
}

/// Returns whether `message` is a republished copy (a refill) of the event that a mark without a fingerprint refers to.
///
/// Release 0.4.0 left a mark without a fingerprint for each event that waited in the database, so only the time can
/// identify the event. If a restore gave the sequence to a different event, that event has a later time.
pub(crate) fn is_refill_of(mark: Position, message: &Message) -> bool {
    message.headers.get(FIRST_STORED).is_some()
        && message.position.stored_at.abs_diff(mark.stored_at) < JOURNAL_TIME_ERROR
}

#[cfg(test)]
mod tests {
    use waljet_stream::PackedHeaders;

    use super::*;

    #[test]
    fn a_mark_counts_for_its_event_after_a_refill_and_for_no_other_event() {
        let marked = Position { sequence: 7, stored_at: 100, fingerprint: 42 };
        let takes = |mark, message| Marks::new([mark], BTreeMap::new()).take(message, "a");
        assert!(takes(marked, Position { stored_at: 900, ..marked }));
        assert!(!takes(marked, Position { sequence: 7, stored_at: 900, fingerprint: 43 }));
        assert!(takes(Position::new(7, 100), marked), "an older program has stored no fingerprint");
        assert!(!takes(Position::new(7, 100), Position::new(7, 900)));
    }

    #[test]
    fn a_bare_mark_counts_only_for_a_refilled_message_of_its_time() {
        let counts = |header: (&str, &str)| {
            let message = Message::new(Position::new(7, 900), "a".into(), PackedHeaders::new(&[header]), "".into());
            is_refill_of(Position::new(7, 100), &message)
        };
        assert!(counts((FIRST_STORED, "2000-01-01T00:00:00.020000Z")));
        assert!(!counts((FIRST_STORED, "2000-01-01T00:00:06.000000Z")));
        assert!(!counts((FIRST_STORED, "2000-01-01T00:00:05.000100Z")));
        assert!(!counts(("Other", "header")));
    }

    #[test]
    fn the_hash_of_an_id_is_the_one_that_databases_have_stored() {
        assert_eq!(IdHash::of("foobar").0.cast_unsigned(), 0x8594_4171_f739_67e8);
        assert!((0..1000).all(|id| IdHash::of(&id.to_string()).0 < 0));
    }

    #[test]
    fn a_mark_follows_its_event_to_another_sequence_or_is_set_aside() {
        // An earlier owner has finished four events, at sequences 3, 4, 7 and 8. After a restore, `moved` arrives at 5
        // instead of 4, and the position reaches 7 before `passed` arrives at 9.
        let at = |sequence| Position::new(sequence, 100);
        let by_id =
            [("same", 3), ("moved", 4), ("passed", 7), ("later", 8)].map(|(id, mark)| (IdHash::of(id), at(mark)));
        let mut marks = Marks::new(by_id.map(|(_, mark)| mark), by_id.into());
        assert!(marks.take(at(3), "same") && marks.take(at(5), "moved") && !marks.take(at(6), "new"));
        let moved = [(4, 5), (7, 7 + ASIDE)].map(|(from, to)| MovedMark { from: at(from), to: at(to) });
        assert_eq!(marks.take_moved(at(7)), moved);
        assert!(marks.take_moved(at(7)).is_empty() && marks.take(at(9), "passed"));
    }
}
