//! A bounded buffer of the webhook attempts that wait to be written to the database, grouped by target (endpoint).
//! Memory and write cost are limited under any load, by dropping a target's oldest attempts.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::Attempt;
use crate::rules::TargetId;

/// The size of the ring buffers in the database: each target has one for successes and one for failures.
pub(crate) const RING: usize = 100;
/// A batch takes all attempts of one target after another, until it has at least this many.
const BATCH_SIZE: usize = 500;
/// The maximum number of buffered successes, and of buffered failures. Beyond it, a new attempt replaces an older one
/// of the same target.
const MAX_BUFFERED: usize = 4000;

/// An attempt, with the keys under which it is stored.
#[derive(Debug)]
pub(crate) struct Logged {
    pub(crate) target: TargetId,
    /// The aggregate of the attempt's event, by which the attempt can be erased.
    pub(crate) key: Arc<str>,
    pub(crate) attempt: Attempt,
}

/// Attempts that are not written yet.
#[derive(Debug, Default)]
pub(crate) struct Unsaved {
    failures: AttemptBuffer,
    successes: AttemptBuffer,
}

#[derive(Debug, Default)]
struct AttemptBuffer {
    by_target: BTreeMap<TargetId, VecDeque<Logged>>,
    count: usize,
    /// The target with which the next batch begins. Targets are served round-robin.
    next: TargetId,
}

impl Unsaved {
    /// Adds an attempt. If its target's ring or the whole buffer is full, it replaces the target's oldest one.
    pub(crate) fn push(&mut self, logged: Logged) {
        let queue = if logged.attempt.reason.is_some() { &mut self.failures } else { &mut self.successes };
        let target_attempts = queue.by_target.entry(logged.target).or_insert_with(|| VecDeque::with_capacity(1));
        let has_replaced =
            (target_attempts.len() == RING || queue.count >= MAX_BUFFERED) && target_attempts.pop_front().is_some();
        target_attempts.push_back(logged);
        queue.count += usize::from(!has_replaced);
    }

    /// Removes and returns the next batch, failures first. For each ring, it has at most `RING` attempts, oldest first.
    pub(crate) fn take(&mut self) -> Vec<Logged> {
        let mut batch = Vec::new();
        for AttemptBuffer { by_target, count, next } in [&mut self.failures, &mut self.successes] {
            while batch.len() < BATCH_SIZE {
                // Take the first target from `next` on, or wrap around to the first of all.
                let Some((&target, _)) = by_target.range(*next..).next().or(by_target.first_key_value()) else { break };
                let attempts = by_target.remove(&target).unwrap_or_default();
                *count -= attempts.len();
                *next = target.saturating_add(1);
                batch.extend(attempts);
            }
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::super::tests::attempt;
    use super::*;
    use crate::rules::FailureReason;

    #[test]
    fn under_load_failures_come_first_and_each_target_keeps_its_newest_attempts() {
        let mut unsaved = Unsaved::default();
        for number in 0..20_000 {
            let reason = (number == 99).then_some(FailureReason::Timeout);
            let attempt = Attempt { reason, ..attempt(number, "") };
            unsaved.push(Logged { target: (number % 100).into(), key: "".into(), attempt });
        }
        let batches: Vec<_> = std::iter::repeat_with(|| unsaved.take()).take_while(|batch| !batch.is_empty()).collect();
        assert!(batches.iter().all(|batch| batch.len() < BATCH_SIZE + RING));
        let numbers: Vec<u32> = batches.iter().flatten().map(|logged| logged.attempt.attempt).collect();
        assert_eq!((numbers[0], numbers.len()), (99, MAX_BUFFERED + 1));
        assert!((19_900..20_000).all(|newest| numbers.contains(&newest)));
    }
}
