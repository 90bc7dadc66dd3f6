//! Why sequences of a stream are empty, according to the journal: the relay's record in PostgreSQL of the event at each
//! sequence. NATS itself cannot tell a deliberate deletion from data loss.
//!
//! A reader needs the cause to decide whether to skip an empty sequence, or to wait for a *refill*, in which the relay
//! restores lost events at their original sequences.

use std::fmt::Debug;
use std::future::ready;
use std::ops::RangeInclusive;

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use crate::{Copies, RefillNote};

/// Read access to a relay's journal: its record in PostgreSQL of which event was published at which sequence.
pub trait Journal: Debug + Send + Sync {
    /// Reads why sequences are empty in the stream that was originally created at the time `history`. Returns `None` if
    /// the journal does not know that stream. A reader calls this only after it has found an empty sequence.
    fn absences<'a>(&'a self, stream: &'a str, history: &'a str) -> BoxFuture<'a, Result<Option<Absences>, Fault>>;

    /// Returns the refill note for a stream whose relay is configured not to write notes into NATS. `last` is the
    /// stream's last sequence. Readers call this on every poll of the stream, so the result must be cached.
    fn note<'a>(&'a self, _stream: &'a str, _created: &'a str, _last: u64) -> BoxFuture<'a, Option<RefillNote>> {
        Box::pin(ready(None))
    }
}

/// The empty sequences of a stream, by cause. All ranges are in ascending order.
#[derive(Clone, Debug, Default)]
pub struct Absences {
    /// The floor (a low watermark): messages below this sequence are never restored.
    pub floor: u64,
    /// Messages that were deleted on purpose, and are never restored.
    pub deleted: Vec<RangeInclusive<u64>>,
    /// Holes: messages that NATS has lost. They are restored if an operator repairs the stream.
    pub holes: Vec<RangeInclusive<u64>>,
    /// Sequences that held only copies (old events that a replay published again), which are never restored.
    pub copies: Copies,
}

impl Absences {
    /// Returns the first sequence in the empty range `from..=to` whose event may still be restored: it is neither below
    /// the floor nor deleted on purpose.
    pub(crate) fn first_awaited(&self, (from, to): (u64, u64)) -> Option<u64> {
        let from = from.max(self.floor);
        Some(around(&self.deleted, from).map_or(from, |deleted| deleted.end() + 1)).filter(|first| *first <= to)
    }
}

/// Returns the range that contains `sequence`. Like the two functions below, it needs `ranges` in ascending order.
pub(crate) fn around(ranges: &[RangeInclusive<u64>], sequence: u64) -> Option<&RangeInclusive<u64>> {
    ranges.get(ranges.partition_point(|range| *range.end() < sequence)).filter(|range| range.contains(&sequence))
}

/// Returns the parts of the ranges that are within `from..=to`.
pub(crate) fn within(ranges: &[RangeInclusive<u64>], (from, to): (u64, u64)) -> impl Iterator<Item = (u64, u64)> {
    let not_before = ranges.iter().skip(ranges.partition_point(|range| *range.end() < from));
    not_before
        .map(move |range| (from.max(*range.start()), to.min(*range.end())))
        .take_while(|(first, last)| first <= last)
}

/// Returns the parts of `from..=to` that are in none of the ranges.
pub(crate) fn outside(ranges: &[RangeInclusive<u64>], (mut from, to): (u64, u64)) -> Vec<(u64, u64)> {
    let mut parts = Vec::new();
    // The extra range just past `to` makes the loop also emit the part after the last real range.
    for (first, last) in within(ranges, (from, to)).chain([(to + 1, to)]) {
        parts.extend((from < first).then(|| (from, first - 1)));
        from = last + 1;
    }
    parts
}
