//! What the relay's journal says about the sequences that a stream lacks. NATS cannot say why one is empty.

use std::fmt::Debug;
use std::future::ready;
use std::ops::RangeInclusive;

use futures_util::future::BoxFuture;
use waljet_fault::Fault;

use crate::{Copies, RefillNote};

/// The journal of a relay.
pub trait Journal: Debug + Send + Sync {
    /// Reads what is known about the stream that was first created at the time `history`, if anything is. A reader
    /// asks only after it has found an empty sequence.
    fn absences<'a>(&'a self, stream: &'a str, history: &'a str) -> BoxFuture<'a, Result<Option<Absences>, Fault>>;

    /// Returns the note that a stream would have, if its relay is configured to write none. `last` is its last sequence.
    /// A reader asks at each look at the stream, so the answer has to be cached.
    fn note<'a>(&'a self, _stream: &'a str, _created: &'a str, _last: u64) -> BoxFuture<'a, Option<RefillNote>> {
        Box::pin(ready(None))
    }
}

/// Why sequences are empty. All ranges are in rising order.
#[derive(Clone, Debug, Default)]
pub struct Absences {
    /// No message before this sequence comes back.
    pub floor: u64,
    /// Neither do these.
    pub deleted: Vec<RangeInclusive<u64>>,
    /// These are lost, and come back if the operator repairs the stream.
    pub holes: Vec<RangeInclusive<u64>>,
    /// These had only copies.
    pub copies: Copies,
}

impl Absences {
    /// Returns the first of these empty sequences whose event may come back.
    pub(crate) fn first_awaited(&self, (from, to): (u64, u64)) -> Option<u64> {
        let from = from.max(self.floor);
        Some(around(&self.deleted, from).map_or(from, |deleted| deleted.end() + 1)).filter(|first| *first <= to)
    }
}

/// Returns the range that has a sequence.
pub(crate) fn around(ranges: &[RangeInclusive<u64>], sequence: u64) -> Option<&RangeInclusive<u64>> {
    ranges.get(ranges.partition_point(|range| *range.end() < sequence)).filter(|range| range.contains(&sequence))
}

/// Returns the parts of the ranges that are within `from..=to`.
pub(crate) fn within(ranges: &[RangeInclusive<u64>], (from, to): (u64, u64)) -> impl Iterator<Item = (u64, u64)> {
    let later = ranges.iter().skip(ranges.partition_point(|range| *range.end() < from));
    later.map(move |range| (from.max(*range.start()), to.min(*range.end()))).take_while(|(first, last)| first <= last)
}

/// Returns the parts of `from..=to` that are in none of the ranges.
pub(crate) fn outside(ranges: &[RangeInclusive<u64>], (mut from, to): (u64, u64)) -> Vec<(u64, u64)> {
    let mut parts = Vec::new();
    for (first, last) in within(ranges, (from, to)).chain([(to + 1, to)]) {
        parts.extend((from < first).then(|| (from, first - 1)));
        from = last + 1;
    }
    parts
}
