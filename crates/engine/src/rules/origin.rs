//! Detects whether the stream has lost events between a consumer's declaration and the start of its first dispatcher.
//!
//! Workers *declare* a consumer in the database, and it must receive all events from that moment on. But nobody
//! inspects the stream until a dispatcher starts, which may be much later, and a stream does not record when it stored
//! the messages that it has lost. So any loss counts as a *gap*, at which the consumer stops, unless there is evidence
//! that the lost messages are older than the declaration: an older message that remains, the stream's `max_age`, or the
//! relay's checkpoint (its record of how far it had published).

use super::Position;
use super::gap::Seen;

/// What is known about the moment of a declaration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeclarationOrigin {
    /// The time of the declaration, in microseconds since 2000.
    pub time: i64,
    /// The relay's checkpoint at the declaration: the creation time of the stream, and a sequence that the stream had
    /// reached.
    pub mark: Option<(i64, u64)>,
}

impl DeclarationOrigin {
    /// Returns the stream's creation time and the position after which events may be missing, or `None` if nothing is
    /// missing.
    ///
    /// `is_complete` says whether an older message or the stream's `max_age` shows that nothing was lost since then.
    pub(crate) fn loss(self, stream: &Seen, is_complete: bool) -> Option<(i64, Position)> {
        // If the stream's last message is older than the declaration, nothing newer can be lost. A time below 1 does
        // not count: a stream that does not know the time of its last message reports one before 2000.
        if is_complete || (1..=self.time).contains(&stream.last.stored_at) {
            return None;
        }
        // Find the last message that certainly precedes the declaration: its stream's creation time, and its sequence.
        let (created, sequence) = match self.mark {
            // The relay can rebuild a lost stream with the same sequences. The checkpoint then has the creation time of
            // the rebuilt stream, while `stream.created` stays that of the original. So a later time still means this
            // stream.
            Some((created, sequence)) if created > stream.created && sequence <= stream.last.sequence => {
                (stream.created, sequence)
            }
            // The checkpoint applies if it is of this stream, or if the stream was replaced after the declaration.
            Some(mark @ (created, _)) if created == stream.created || stream.created > self.time => mark,
            // Without a usable checkpoint, every message of the stream may be newer than the declaration.
            _ => (stream.created, 0),
        };
        // Events may be missing if the stream is another one, or begins beyond the next sequence.
        (created != stream.created || stream.first > sequence + 1).then_some((created, Position::new(sequence, 0)))
    }
}

#[cfg(test)]
mod tests {
    use super::super::gap::{Gap, can_begin};
    use super::*;

    /// Returns the gap of a consumer that was declared at time 100. The stream has lost messages 1 to 10.
    ///
    /// `mark` is the relay's checkpoint: a stream's creation time and a sequence. `created` is the current stream's
    /// creation time, and `last_stored_at` the time of message 10. `has_older` is the `is_complete` of `loss`.
    fn gap(mark: Option<(i64, u64)>, created: i64, last_stored_at: i64, has_older: bool) -> Option<Gap> {
        let last = Position::new(10, last_stored_at);
        let stream = Seen { created, first: 11, last, ..Seen::default() };
        let (created, position) = DeclarationOrigin { time: 100, mark }.loss(&stream, has_older)?;
        Some(can_begin(created, position, &stream).unwrap_err())
    }

    #[test]
    fn a_loss_is_a_gap_unless_it_is_known_to_be_older_than_the_declaration() {
        let expired = |from| Some(Gap::Expired { from, to: 10 });
        assert_eq!((gap(None, 1, 101, true), gap(None, 1, 99, false)), (None, None));
        assert_eq!((gap(None, 1, 101, false), gap(None, 1, 0, false)), (expired(1), expired(1)));
        assert_eq!((gap(Some((1, 10)), 1, 101, false), gap(Some((1, 7)), 1, 101, false)), (None, expired(8)));
    }

    #[test]
    fn the_mark_of_a_refilled_stream_counts_for_the_stream_that_it_continues() {
        assert_eq!(gap(Some((50, 10)), 1, 0, false), None);
        assert_eq!(gap(Some((50, 7)), 1, 101, false), Some(Gap::Expired { from: 8, to: 10 }));
    }

    #[test]
    fn the_mark_of_another_stream_counts_only_if_that_was_replaced_after_the_declaration() {
        assert_eq!(gap(Some((1, 10)), 101, 102, false), Some(Gap::Recreated));
        assert_eq!(gap(Some((1, 10)), 99, 102, false), Some(Gap::Expired { from: 1, to: 10 }));
    }

    #[test]
    fn a_mark_beyond_the_end_counts_only_in_its_own_stream() {
        let all = Some(Gap::Expired { from: 1, to: 10 });
        assert_eq!((gap(Some((1, 11)), 1, 101, false), gap(Some((50, 11)), 1, 101, false)), (None, all));
        assert_eq!(gap(Some((1, 10)), 100, 102, false), all);
    }
}
