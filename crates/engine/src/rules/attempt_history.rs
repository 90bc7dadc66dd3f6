//! Diagnostics for operators: an event's recent failed attempts, and a histogram of attempts. No scheduling decision
//! depends on them.

use std::collections::VecDeque;

use serde::Serialize;
use waljet_event::Timestamp;

use super::Time;

/// The number of failed attempts that are kept for each event.
pub(crate) const KEPT_ATTEMPTS: usize = 5;
/// The longest error that is kept, in characters.
pub const MAX_REASON_CHARS: usize = 1000;
/// The longest stack trace that is kept, in characters.
pub const MAX_STACK_CHARS: usize = 4000;

/// The failed attempts of an event that are not stored in the database yet.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AttemptHistory {
    /// The attempts, oldest first.
    pub(crate) entries: VecDeque<PastAttempt>,
    /// The stack trace of the last attempt.
    pub(crate) stack: Option<String>,
    /// The date from which the attempts' times are measured. The rules read no clock, so the session sets this before
    /// it stores them.
    pub(crate) epoch: Timestamp,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PastAttempt {
    /// The attempt number that the handler was given. A failure that does not count has the same number as the next
    /// attempt.
    pub(crate) attempt: u32,
    pub(crate) at: Time,
    pub(crate) reason: String,
}

impl AttemptHistory {
    pub(crate) fn add(&mut self, attempt: u32, at: Time, reason: &str, stack: Option<&str>) {
        if self.entries.len() == KEPT_ATTEMPTS {
            self.entries.pop_front();
        }
        self.entries.push_back(PastAttempt { attempt, at, reason: reason.chars().take(MAX_REASON_CHARS).collect() });
        self.stack = stack.filter(|stack| !stack.is_empty()).map(|stack| stack.chars().take(MAX_STACK_CHARS).collect());
    }
}

/// A cumulative histogram of the attempts that successful events have needed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct AttemptCounts {
    /// For each of [`AttemptCounts::BOUNDS`], the number of events that needed at most that many attempts.
    pub at_most: [u64; 6],
    /// The total number of events.
    pub events: u64,
    /// The total number of attempts.
    pub attempts: u64,
}

impl AttemptCounts {
    /// The upper bounds of the buckets.
    pub const BOUNDS: [u32; 6] = [1, 2, 3, 5, 10, 20];

    pub(super) fn add(&mut self, attempts: u32) {
        for (count, bound) in self.at_most.iter_mut().zip(Self::BOUNDS) {
            *count += u64::from(attempts <= bound);
        }
        self.events += 1;
        self.attempts += u64::from(attempts);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_last_tries_and_the_last_stack_trace_are_kept_and_both_are_cut() {
        let mut kept = AttemptHistory::default();
        let long = "\u{e4}".repeat(2 * MAX_STACK_CHARS);
        (1..=7).for_each(|attempt| kept.add(attempt, Time::ZERO, &long, Some(&long)));
        assert_eq!(kept.entries.iter().map(|one| one.attempt).collect::<Vec<_>>(), [3, 4, 5, 6, 7]);
        assert_eq!(kept.entries[0].reason.chars().count(), MAX_REASON_CHARS);
        assert_eq!(kept.stack.as_ref().map(|stack| stack.chars().count()), Some(MAX_STACK_CHARS));
        kept.add(8, Time::ZERO, "timed out", None);
        assert_eq!(kept.stack, None, "it belongs to another error");
    }

    #[test]
    fn each_class_includes_the_lower_ones() {
        let mut counts = AttemptCounts::default();
        [1, 1, 4, 21].into_iter().for_each(|attempts| counts.add(attempts));
        assert_eq!(counts, AttemptCounts { at_most: [2, 2, 2, 3, 3, 3], events: 4, attempts: 27 });
    }
}
