//! The parameters for attaching the journal (the index of published events in PostgreSQL) to a newly opened stream.

use waljet_event::{Lsn, Position, Timestamp};

use super::StreamState;
use crate::StreamMark;

/// What happens if the journal has events that the stream lacks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mismatch {
    /// The missing events are reported as a gap (a possible loss), so that a refill can restore them.
    IsGap,
    /// A new journal begins, because an operator or a recovery from the tables has abandoned these sequences.
    IsAccepted,
}

/// Where publishing resumes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resume {
    /// The last sequence that counts as stored.
    pub(crate) stored_to: u64,
    /// The position of the first event to publish, which can be before that sequence.
    pub(crate) from: Position,
    /// Whether any dead letter is open, and so may be published, too.
    pub(crate) has_open_dead_letters: bool,
}

/// What the caller knows about the stream and the publisher.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Opening<'a> {
    /// Whether the caller is a catch-up, which publishes from the tables. A record-only journal then keeps its kind,
    /// because a repeated catch-up needs all of its entries.
    pub(crate) is_catch_up: bool,
    /// The last known state of the stream.
    pub(crate) known: Option<&'a StreamMark>,
    /// The position from which the source sends events again.
    pub(crate) confirmed: Lsn,
    /// Whether the relay has never stored an event in the stream.
    pub(crate) is_takeover: bool,
    /// Whether the stream is a cache. The recorder sets this itself.
    pub(crate) is_cache: bool,
    /// The current time, for the age of the events.
    pub(crate) now: Timestamp,
}

impl Opening<'_> {
    /// Returns whether a new journal begins at the end of the stream, because all of its messages are another
    /// publisher's.
    pub(super) fn skips_history(self, stream: &StreamState) -> bool {
        self.is_takeover && !stream.is_empty() && !self.is_cache
    }
}
