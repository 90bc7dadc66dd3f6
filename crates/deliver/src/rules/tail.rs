//! An optimization that avoids rows for short requests. The *tail* is the last events that a target (a webhook
//! endpoint) has taken from its backlog. A *save* is the periodic write of the deliverer's state to the database.
//!
//! Most requests finish before the second save. A row for each would be inserted by one save and deleted by the next,
//! which would be most of a busy deliverer's database load. So the saved position stays before these events, and after
//! a crash they are read from the stream again:
//!
//! ```text
//! events    delivered  sending  delivered | sending  sending | backlog ...
//! saved as  nothing    a row    nothing   | the position is before them
//! ```
//!
//! The tail never contains a delivered event, since that would be repeated after every crash.

use std::collections::VecDeque;

use super::{Sequence, Time};

/// Events without a result, in order. Only the backlog comes after them.
#[derive(Debug, Default)]
pub(super) struct Tail {
    /// The sequences of the events, each with the time at which it was stored.
    events: VecDeque<(Sequence, Time)>,
    /// The last event that the previous save has left without a row.
    spared_to: Sequence,
}

impl Tail {
    pub(super) fn push(&mut self, event: (Sequence, Time)) {
        self.events.push_back(event);
    }

    pub(super) fn first(&self) -> Option<(Sequence, Time)> {
        self.events.front().copied()
    }

    pub(super) fn len(&self) -> usize {
        self.events.len()
    }

    pub(super) fn contains(&self, sequence: Sequence) -> bool {
        self.events.binary_search_by_key(&sequence, |(event, _)| *event).is_ok()
    }

    /// Removes the events up to `sequence` from the tail. The next save gives rows to the unfinished ones among them.
    pub(super) fn cut_after(&mut self, sequence: Sequence) {
        self.events.drain(..self.events.partition_point(|(event, _)| *event <= sequence));
    }

    pub(super) fn clear(&mut self) {
        *self = Self::default();
    }

    /// Begins a save, and removes the events that the previous save has already left without a row. They get one now,
    /// so that operators can see a slow request, and so that it is known to have been in flight if the process crashes.
    pub(super) fn begin_save(&mut self) {
        self.cut_after(self.spared_to);
        self.spared_to = self.events.back().map_or(0, |(event, _)| *event);
        self.events.shrink_to(2 * self.events.len());
    }
}
