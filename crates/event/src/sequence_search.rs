//! A binary search over the sequences of a stream, in which any sequence may be empty. The caller does the reading.

use std::ops::Range;

/// The distance of the first probe from the end, and the factor by which that distance grows.
const FIRST_STEP: u64 = 1024;
const STEP_FACTOR: u64 = 8;

/// Finds the sequence that separates the *earlier* messages of a stream from the later ones, by any ordered condition.
///
/// For each [`probe`](Self::probe), the caller reads the first message at or after that sequence, and passes the result
/// to [`narrow`](Self::narrow).
#[derive(Clone, Debug)]
pub struct SequenceSearch {
    /// All messages before this range are earlier ones, and none after it is.
    range: Range<u64>,
    probe: u64,
    /// How far before the end of the range the next probe may be.
    step: u64,
    /// The search ends when the range is no longer than this.
    precision: u64,
}

impl SequenceSearch {
    /// Searches by bisection.
    #[must_use]
    pub fn new(range: Range<u64>) -> Self {
        Self { probe: range.start.midpoint(range.end), range, step: u64::MAX, precision: 0 }
    }

    /// Begins with an exponential search from the end. That is quicker for a recent message, and old messages that are
    /// out of order cannot mislead it.
    #[must_use]
    pub fn expecting_end(mut self) -> Self {
        self.step = FIRST_STEP;
        self.choose_probe();
        self
    }

    /// Begins with the first sequence.
    #[must_use]
    pub fn expecting_start(self) -> Self {
        Self { probe: self.range.start, ..self }
    }

    /// Ends the search as soon as its result is too early by at most this many sequences.
    #[must_use]
    pub fn with_precision(self, precision: u64) -> Self {
        Self { precision, ..self }
    }

    /// Returns the sequences among which to read the first message; `None` if the search has ended.
    #[must_use]
    pub fn probe(&self) -> Option<Range<u64>> {
        (self.range.end.saturating_sub(self.range.start) > self.precision).then_some(self.probe..self.range.end)
    }

    /// Takes the result of a probe: the sequence of its message, if there is one and it is an earlier one.
    pub fn narrow(&mut self, earlier: Option<u64>) {
        match earlier {
            Some(sequence) => self.range.start = (sequence.max(self.probe) + 1).min(self.range.end),
            None => self.range.end = self.probe,
        }
        self.choose_probe();
    }

    /// Returns the sequence before which all messages are known to be earlier ones.
    #[must_use]
    pub fn result(&self) -> u64 {
        self.range.start
    }

    fn choose_probe(&mut self) {
        self.probe = self.range.start.midpoint(self.range.end).max(self.range.end.saturating_sub(self.step));
        self.step = self.step.saturating_mul(STEP_FACTOR);
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn each_strategy_finds_the_end_of_the_earlier_messages(
            messages in proptest::collection::btree_set(1u64..100_000, 0..50),
            boundary in 0u64..100_001,
            precision in 0u64..3,
        ) {
            let exact = messages.range(..boundary).next_back().map_or(1, |last| last + 1);
            let plain = SequenceSearch::new(1..100_000).with_precision(precision);
            for mut search in [plain.clone(), plain.clone().expecting_end(), plain.expecting_start()] {
                let mut probes = 0;
                while let Some(probe) = search.probe() {
                    search.narrow(messages.range(probe).next().copied().filter(|found| *found < boundary));
                    probes += 1;
                }
                prop_assert!((exact.saturating_sub(precision)..=exact).contains(&search.result()) && probes <= 21);
            }
        }
    }
}
