//! Tracks the *low watermark*: the stream sequence up to which no unconfirmed event is stored. A read-back begins after
//! it, whichever publisher mode has stored the events, and is complete unless a later message was removed.
//!
//! The stream's last sequence cannot serve, because an open transaction or an overtaking event can lie below it.
//! Instead, each read-back and each acknowledgement shows how far the events up to one sequence may reach in the WAL.
//! That sequence becomes the watermark once all those events are confirmed. A message that arrives late cannot make
//! such a statement false, because it gets a higher sequence.

use std::collections::VecDeque;

use waljet_event::{Lsn, Position};

/// States that no event at or after a position is stored at or before a sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LowWatermark {
    /// The first position to which the statement applies.
    pub from: Position,
    /// The sequence.
    pub sequence: u64,
}

impl LowWatermark {
    /// Returns whether it applies to all transactions that commit at or after `lsn`.
    pub(crate) fn applies_from(&self, commit_lsn: Lsn) -> bool {
        self.from.at_or_before(&Position { commit_lsn, ordinal: 0, ..self.from })
    }
}

/// The watermarks of one stream, from the one that a checkpoint may store to the latest.
#[derive(Debug, Default)]
pub(crate) struct Watermarks {
    /// The highest one that applies to all unconfirmed transactions.
    confirmed: Option<LowWatermark>,
    /// The highest one that applies to all events in the window. It is higher during a long transaction.
    reached: Option<LowWatermark>,
    /// Those that apply only to later events, in order. There is at most one for each event in the window.
    pending: VecDeque<LowWatermark>,
    /// The position after all events that may be stored up to `last_sequence`.
    horizon: Position,
    last_sequence: u64,
    /// Whether the stream has events beyond those that were read, so that `horizon` is not known.
    pub(crate) has_unread: bool,
}

impl Watermarks {
    /// Starts with the watermark of a checkpoint, if it has one.
    pub(crate) fn new(stored: Option<LowWatermark>) -> Self {
        Self {
            confirmed: stored,
            reached: stored,
            horizon: stored.map(|stored| stored.from).unwrap_or_default(),
            ..Self::default()
        }
    }

    /// Notes that events before a position may be stored, at any sequence that is added from now on.
    pub(crate) fn extend_to(&mut self, end: Position) {
        if self.horizon.at_or_before(&end) {
            self.horizon = end;
        }
    }

    /// Returns whether this many new messages, which end at `sequence`, leave no room for unknown ones.
    pub(crate) fn is_contiguous(&self, messages: u64, sequence: u64) -> bool {
        self.last_sequence + messages == sequence
    }

    /// Notes that [`extend_to`](Self::extend_to) has covered all events up to a sequence.
    pub(crate) fn add(&mut self, sequence: u64) {
        self.last_sequence = self.last_sequence.max(sequence);
        match self.pending.back_mut() {
            _ if self.has_unread => {}
            Some(last) if last.from == self.horizon => last.sequence = self.last_sequence,
            _ => self.pending.push_back(LowWatermark { from: self.horizon, sequence: self.last_sequence }),
        }
    }

    /// Advances to the window's oldest event and to the confirmed position.
    pub(crate) fn advance(&mut self, oldest: &Position, confirmed: Lsn) {
        loop {
            self.confirmed = self.reached.filter(|reached| reached.applies_from(confirmed)).or(self.confirmed);
            let Some(next) = self.pending.front().filter(|next| next.from.at_or_before(oldest)) else { return };
            self.reached = Some(*next);
            self.pending.pop_front();
        }
    }

    /// Returns the watermark for the next checkpoint.
    pub(crate) fn confirmed(&self) -> Option<LowWatermark> {
        self.confirmed
    }

    /// Returns the highest watermark that applies to the events at and after a position.
    pub(crate) fn at(&self, from: &Position) -> Option<LowWatermark> {
        [self.reached, self.confirmed].into_iter().flatten().find(|watermark| watermark.from.at_or_before(from))
    }
}

/// Returns the first position after an event.
pub(crate) fn after(position: Position) -> Position {
    Position { ordinal: position.ordinal.saturating_add(1), ..position }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(lsn: u64, ordinal: u64) -> Position {
        Position { commit_lsn: Lsn(lsn), ordinal, ..Position::default() }
    }

    /// Stores these events at the sequences 1, 2, ….
    fn stored(events: &[Position]) -> Watermarks {
        let mut watermarks = Watermarks::default();
        for (event, sequence) in events.iter().zip(1..) {
            watermarks.extend_to(after(*event));
            watermarks.add(sequence);
        }
        watermarks
    }

    fn sequences(watermarks: &Watermarks, from: Position) -> [Option<u64>; 2] {
        [watermarks.confirmed(), watermarks.at(&from)].map(|watermark| watermark.map(|watermark| watermark.sequence))
    }

    #[test]
    fn an_open_transaction_holds_back_only_the_watermark_of_the_checkpoint() {
        let mut watermarks = stored(&[at(10, 0), at(20, 0), at(20, 1)]);
        watermarks.advance(&at(20, 2), Lsn(11));
        assert_eq!(sequences(&watermarks, at(20, 2)), [Some(1), Some(3)]);
        assert_eq!(sequences(&watermarks, at(11, 0)), [Some(1), Some(1)]);
        watermarks.advance(&at(21, 0), Lsn(21));
        assert_eq!(sequences(&watermarks, at(21, 0)), [Some(3), Some(3)]);
    }

    #[test]
    fn an_overtaking_event_stays_above_the_watermark_until_it_is_confirmed() {
        let mut watermarks = stored(&[at(10, 0), at(40, 0), at(20, 0)]);
        watermarks.advance(&at(30, 0), Lsn(21));
        assert_eq!(sequences(&watermarks, at(30, 0)), [Some(1), Some(1)]);
        watermarks.advance(&at(41, 0), Lsn(41));
        assert_eq!(sequences(&watermarks, at(41, 0)), [Some(3), Some(3)]);
    }
}
