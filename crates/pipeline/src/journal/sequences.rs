//! Interval sets: sets of stream sequences, stored as sorted, disjoint ranges.

use std::ops::RangeInclusive;

/// Adds sequences that come after all others.
pub(super) fn extend(ranges: &mut Vec<RangeInclusive<u64>>, sequences: impl IntoIterator<Item = u64>) {
    for sequence in sequences {
        let first = ranges.pop_if(|last| last.end() + 1 == sequence).map_or(sequence, |last| *last.start());
        ranges.push(first..=sequence);
    }
}

/// Joins ranges that come in any order, and may overlap.
pub(crate) fn union(ranges: impl IntoIterator<Item = RangeInclusive<u64>>) -> Vec<RangeInclusive<u64>> {
    let mut ranges: Vec<_> = ranges.into_iter().filter(|range| !range.is_empty()).collect();
    ranges.sort_unstable_by_key(|range| *range.start());
    ranges.dedup_by(|next, last| {
        let touches = *next.start() <= last.end().saturating_add(1);
        if touches {
            *last = *last.start()..=*last.end().max(next.end());
        }
        touches
    });
    ranges
}

/// Returns the set difference `ranges` minus `others`.
pub(crate) fn without(ranges: &[RangeInclusive<u64>], others: &[RangeInclusive<u64>]) -> Vec<RangeInclusive<u64>> {
    let mut rest = Vec::new();
    for range in ranges {
        let mut from = *range.start();
        let later = others.iter().skip(others.partition_point(|other| *other.end() < from));
        for other in later.take_while(|other| other.start() <= range.end()) {
            rest.extend((from < *other.start()).then(|| from..=other.start() - 1));
            from = other.end().saturating_add(1);
        }
        rest.extend((from <= *range.end()).then(|| from..=*range.end()));
    }
    rest
}

/// Returns the sequences of a set that come after this one.
pub(super) fn after(ranges: &[RangeInclusive<u64>], sequence: u64) -> Vec<RangeInclusive<u64>> {
    without(ranges, &[0..=sequence])
}

/// Returns how many sequences a set has.
pub(super) fn count(ranges: &[RangeInclusive<u64>]) -> u64 {
    ranges.iter().map(|range| range.end() + 1 - range.start()).sum()
}

/// Returns the first sequence of the set that is at least `from`.
pub(super) fn next(ranges: &[RangeInclusive<u64>], from: u64) -> Option<u64> {
    ranges.get(ranges.partition_point(|range| *range.end() < from)).map(|range| from.max(*range.start()))
}

/// Returns whether the set has a sequence.
pub(super) fn contains(ranges: &[RangeInclusive<u64>], sequence: u64) -> bool {
    next(ranges, sequence) == Some(sequence)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ranges() -> impl Strategy<Value = Vec<RangeInclusive<u64>>> {
        prop::collection::vec((0_u64..30, 0_u64..5).prop_map(|(first, more)| first..=first + more), 0..6)
    }

    proptest! {
        #[test]
        fn ranges_behave_like_sets(one in ranges(), other in ranges()) {
            let has = |ranges: &[RangeInclusive<u64>], at: &u64| ranges.iter().any(|range| range.contains(at));
            let mut expected = Vec::new();
            extend(&mut expected, (0..40).filter(|at| has(&one, at) && !has(&other, at)));
            prop_assert_eq!(without(&union(one), &union(other)), expected);
        }
    }
}
