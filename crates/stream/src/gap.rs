//! Gap detection: checks that the stream has not lost any message that a reader has yet to read.
//!
//! A stream can lose messages: they expire, someone purges or deletes the stream, or its server is restored from a
//! backup. NATS does not notify readers, so they would silently continue after the gap.

use crate::StreamPosition as Position;

/// A snapshot of the stream's state, against which a reader's position is checked.
#[derive(Clone, Debug, Default)]
pub struct Seen {
    /// When the stream was created. A stream that replaces a lost one and continues its sequences reports the lost
    /// stream's time.
    pub created: i64,
    /// The sequence of the first message that it still has.
    pub first: u64,
    /// The last message that it ever had.
    pub last: Position,
    /// Inclusive ranges in which messages were deleted from the middle of the stream.
    pub removed: Vec<(u64, u64)>,
    /// The sequence of a message for this reader. If any unread message exists, this is one of them.
    pub unread: Option<u64>,
    /// The message at the sequence that was asked for, if the stream has one.
    pub message: Option<Position>,
}

/// A gap: a reason why events may be missing (possible data loss).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    /// The stream was deleted and created again.
    Recreated,
    /// The stream ends before the consumer's position, or has another message there.
    WentBack,
    /// A range of messages was removed before it was read. Some of them may have been for this consumer.
    Expired {
        /// The first missing sequence.
        from: u64,
        /// The last missing sequence.
        to: u64,
    },
}

/// Checks that the stream in `seen` is still the one that a reader has read up to `position`. `created` is the creation
/// time that the reader knows.
pub fn same_stream(created: i64, position: Position, seen: &Seen) -> Result<(), Gap> {
    // A matching message is stronger evidence than the creation time: older servers change that time when the stream is
    // edited, and a relay may have refilled a new stream.
    let is_same = |message| position.is_same_message(message);
    let has_message = position.sequence > 0 && (seen.message.is_some_and(is_same) || is_same(seen.last));
    if seen.created != created && !has_message {
        return Err(Gap::Recreated);
    }
    // A position without a time cannot show that the stream has a different message there.
    let has_other_message = position.stored_at != 0 && seen.message.is_some() && !has_message;
    if seen.last.sequence < position.sequence || has_other_message { Err(Gap::WentBack) } else { Ok(()) }
}

/// Checks that reading can begin after a position, because nothing after it is missing.
pub fn can_begin(created: i64, position: Position, seen: &Seen) -> Result<(), Gap> {
    same_stream(created, position, seen)?;
    check_none_expired(position.sequence, seen.first)
}

/// Fails if the stream's `first` sequence is beyond the one after `read`, so that unread messages have expired.
fn check_none_expired(read: u64, first: u64) -> Result<(), Gap> {
    if first > read + 1 { Err(Gap::Expired { from: read + 1, to: first - 1 }) } else { Ok(()) }
}

/// Returns the first and the last removed sequence that lie strictly between `before` and `after`.
fn removed_between(before: u64, after: u64, seen: &Seen) -> Option<(u64, u64)> {
    let inside = seen.removed.iter().map(|(from, to)| ((*from).max(before + 1), (*to).min(after - 1)));
    inside.filter(|(from, to)| from <= to).fold(None, |all, range| join(all, Some(range)))
}

/// Returns the smallest inclusive range that covers both ranges.
fn join(a: Option<(u64, u64)>, b: Option<(u64, u64)>) -> Option<(u64, u64)> {
    a.into_iter().chain(b).reduce(|a, b| (a.0.min(b.0), a.1.max(b.1)))
}

/// Detects messages that disappear before the reader has read them.
///
/// The reader receives only messages that match its subjects, so it skips sequences. A skipped range, called a hole
/// here, is harmless if the stream still has all of its messages afterwards: they must have had other subjects.
#[derive(Debug)]
pub struct GapDetector {
    /// The sequence up to which everything was read.
    read: u64,
    /// The holes since the last check, each as the sequences of the messages before and after it.
    holes: Vec<(u64, u64)>,
    /// The read position at which the last check found missing messages while nothing was left to read. The next check
    /// confirms the loss.
    suspected_loss_at: Option<u64>,
    /// The first and last deleted sequence found in holes, until [`take_removed`](Self::take_removed) is called.
    removed: Option<(u64, u64)>,
}

impl GapDetector {
    /// Begins after a position.
    pub fn new(position: Position) -> Self {
        Self { read: position.sequence, holes: Vec::new(), suspected_loss_at: None, removed: None }
    }

    /// Returns the sequence up to which everything was read.
    pub fn read(&self) -> u64 {
        self.read
    }

    /// Returns the sequence up to which all holes have been checked.
    #[must_use]
    pub fn checked(&self) -> u64 {
        self.holes.first().map_or(self.read, |(before, _)| *before)
    }

    /// Returns the range in which the checks have found removed messages that were not read. Their subjects are
    /// unknown.
    pub fn take_removed(&mut self) -> Option<(u64, u64)> {
        self.removed.take()
    }

    /// Records the next message.
    pub fn received(&mut self, sequence: u64) {
        if sequence > self.read + 1 {
            self.holes.push((self.read, sequence));
        }
        self.read = self.read.max(sequence);
    }

    /// Checks only the holes up to `read`, which is the value of [`GapDetector::read`] from before `seen` was
    /// requested.
    ///
    /// # Errors
    ///
    /// Messages of a hole have expired.
    pub fn check_holes(&mut self, read: u64, seen: &Seen) -> Result<(), Gap> {
        for (before, after) in self.holes.iter().filter(|(_, after)| *after <= read) {
            // If the stream now begins after the start of a hole, the skipped messages may have been for this reader.
            check_none_expired(*before, seen.first.min(*after))?;
        }
        for (before, after) in self.holes.iter().filter(|(_, after)| *after <= read) {
            self.removed = join(self.removed, removed_between(*before, *after, seen));
        }
        self.holes.retain(|(_, after)| *after > read);
        Ok(())
    }

    /// Checks the reader's progress against `seen`. `read` is the value of [`GapDetector::read`] from before `seen` was
    /// requested.
    ///
    /// Returns the stream's last message if there is nothing more to read up to it.
    ///
    /// # Errors
    ///
    /// Messages are gone that may not have been read.
    pub fn check(&mut self, read: u64, seen: &Seen) -> Result<Option<Position>, Gap> {
        self.check_holes(read, seen)?;
        // The reader has moved on since, or has more to read. Its next message will show what it has skipped.
        if self.read > read || seen.unread.is_some_and(|last| last > read) {
            return Ok(None);
        }
        if let Err(gap) = check_none_expired(read, seen.first) {
            // The expired messages may have been delivered in time, and still be in flight to this reader. So remember
            // the position, and report the gap only if the next check finds the reader still there.
            return if self.suspected_loss_at.replace(read) == Some(read) { Err(gap) } else { Ok(None) };
        }
        if let Some(removed) = removed_between(read, seen.last.sequence + 1, seen) {
            // Deleted messages may be in flight too, so these also count only at the second check.
            if self.suspected_loss_at.replace(read) != Some(read) {
                return Ok(None);
            }
            self.removed = join(self.removed, Some(removed));
        }
        self.suspected_loss_at = None;
        self.read = self.read.max(seen.last.sequence);
        Ok(Some(seen.last))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const POSITION: Position = Position::new(100, 7);

    fn seen(first: u64, last: u64) -> Seen {
        Seen { created: 1, first, last: Position::new(last, 9), unread: Some(last), ..Seen::default() }
    }

    #[test]
    fn another_stream_an_older_one_and_one_that_lost_its_oldest_messages_are_gaps() {
        assert_eq!(can_begin(1, POSITION, &seen(101, 100)), Ok(()));
        assert_eq!(can_begin(2, POSITION, &seen(1, 200)), Err(Gap::Recreated));
        assert_eq!(can_begin(1, POSITION, &seen(1, 99)), Err(Gap::WentBack));
        assert_eq!(
            can_begin(1, POSITION, &Seen { message: Some(Position::new(100, 8)), ..seen(1, 200) }),
            Err(Gap::WentBack)
        );
        assert_eq!(can_begin(1, POSITION, &Seen { message: Some(Position::new(100, 7)), ..seen(1, 200) }), Ok(()));
        assert_eq!(can_begin(1, POSITION, &seen(105, 200)), Err(Gap::Expired { from: 101, to: 104 }));
    }

    #[test]
    fn another_creation_time_is_a_gap_unless_the_last_message_that_was_read_is_there() {
        assert_eq!(can_begin(2, POSITION, &Seen { message: Some(Position::new(100, 7)), ..seen(1, 200) }), Ok(()));
        assert_eq!(
            can_begin(2, POSITION, &Seen { message: Some(Position::new(100, 8)), ..seen(1, 200) }),
            Err(Gap::Recreated)
        );
        // It has expired, but is still the last one.
        assert_eq!(can_begin(2, POSITION, &Seen { last: POSITION, ..seen(101, 100) }), Ok(()));
        // All streams without messages look the same.
        let nothing = Position::new(0, 9);
        assert_eq!(can_begin(2, nothing, &seen(1, 0)), Err(Gap::Recreated));
    }

    #[test]
    fn holes_are_harmless_as_long_as_nothing_is_gone() {
        let mut detector = GapDetector::new(POSITION);
        detector.received(110);
        assert_eq!(detector.check(110, &seen(101, 120)), Ok(None));
        // Older ones may go once they were read.
        assert_eq!(detector.check(110, &seen(109, 120)), Ok(None));
        detector.received(120);
        assert_eq!(detector.check(120, &seen(115, 120)), Err(Gap::Expired { from: 111, to: 114 }));
    }

    #[test]
    fn messages_for_others_can_expire_while_there_is_nothing_to_read() {
        let mut detector = GapDetector::new(POSITION);
        let others = |first, last| Seen { unread: Some(90), ..seen(first, last) };
        assert_eq!(detector.check(100, &others(50, 150)), Ok(Some(Position::new(150, 9))));
        assert_eq!(
            detector.check(150, &others(140, 300)).map(|position| position.map(|position| position.sequence)),
            Ok(Some(300))
        );
        // These came and went between two checks.
        assert_eq!(detector.check(300, &others(310, 320)), Ok(None));
        assert_eq!(detector.check(300, &others(310, 320)), Err(Gap::Expired { from: 301, to: 309 }));
    }

    #[test]
    fn a_check_covers_only_the_holes_that_were_there_before_the_stream_was_asked() {
        let mut detector = GapDetector::new(POSITION);
        for sequence in [101, 103, 110, 120] {
            detector.received(sequence);
        }
        assert_eq!((detector.checked(), detector.read()), (101, 120));
        let seen = Seen { removed: vec![(90, 102), (105, 112)], unread: None, ..seen(1, 120) };
        assert_eq!(detector.check(110, &seen), Ok(None));
        assert_eq!(
            (detector.checked(), detector.take_removed(), detector.take_removed()),
            (110, Some((102, 109)), None)
        );
        assert_eq!(detector.check(120, &Seen { unread: Some(120), ..seen.clone() }), Ok(Some(seen.last)));
        assert_eq!((detector.checked(), detector.take_removed()), (120, Some((111, 112))));
    }

    #[test]
    fn removed_messages_at_the_end_count_at_the_second_check() {
        let mut detector = GapDetector::new(POSITION);
        let seen = Seen { removed: vec![(104, 105)], unread: None, ..seen(1, 105) };
        assert_eq!((detector.check(100, &seen), detector.take_removed()), (Ok(None), None));
        assert_eq!((detector.check(100, &seen), detector.take_removed()), (Ok(Some(seen.last)), Some((104, 105))));
    }

    #[test]
    fn a_position_without_a_time_accepts_any_message_at_its_sequence() {
        let seen = Seen { message: Some(Position::new(100, 8)), ..seen(1, 200) };
        assert_eq!(can_begin(1, Position::new(100, 0), &seen), Ok(()));
    }
}
