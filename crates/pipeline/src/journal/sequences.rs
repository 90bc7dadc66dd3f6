//! Sets of sequences, as ranges in rising order.

use std::ops::RangeInclusive;

/// Adds sequences that come after all others.
pub(super) fn extend(ranges: &mut Vec<RangeInclusive<u64>>, sequences: impl IntoIterator<Item = u64>) {
    for sequence in sequences {
        let first = ranges.pop_if(|last| last.end() + 1 == sequence).map_or(sequence, |last| *last.start());
        ranges.push(first..=sequence);
    }
}

/// Joins rising sequences.
pub(super) fn collect(sequences: impl IntoIterator<Item = u64>) -> Vec<RangeInclusive<u64>> {
    let mut ranges = Vec::new();
    extend(&mut ranges, sequences);
    ranges
}

/// Returns the first sequence of the set that is at least `from`.
pub(super) fn next(ranges: &[RangeInclusive<u64>], from: u64) -> Option<u64> {
    ranges.get(ranges.partition_point(|range| *range.end() < from)).map(|range| from.max(*range.start()))
}

/// Returns whether the set has a sequence.
pub(super) fn contains(ranges: &[RangeInclusive<u64>], sequence: u64) -> bool {
    next(ranges, sequence) == Some(sequence)
}
