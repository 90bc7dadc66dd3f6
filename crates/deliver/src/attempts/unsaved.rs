//! The attempts that wait for their place in the database. Their memory and their cost are limited, whatever the load.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::Attempt;
use crate::rules::TargetId;

/// How many successes of a target the database keeps, and how many failures.
pub(crate) const RING: usize = 100;
/// A batch ends with the target that brings it to this many attempts.
const BATCH: usize = 500;
/// With this many successes in memory, or failures, a new one replaces an older one of its target.
const MOST: usize = 4000;

/// An attempt, with what finds it in the database.
#[derive(Debug)]
pub(crate) struct Logged {
    pub(crate) target: TargetId,
    /// The aggregate of its event, by which it is erased.
    pub(crate) key: Arc<str>,
    pub(crate) attempt: Attempt,
}

/// Attempts that are not written yet.
#[derive(Debug, Default)]
pub(crate) struct Unsaved {
    failures: Queue,
    successes: Queue,
}

#[derive(Debug, Default)]
struct Queue {
    by_target: BTreeMap<TargetId, VecDeque<Logged>>,
    count: usize,
    /// The targets take turns. The next batch begins here.
    next: TargetId,
}

impl Unsaved {
    pub(crate) fn push(&mut self, logged: Logged) {
        let queue = if logged.attempt.reason.is_some() { &mut self.failures } else { &mut self.successes };
        let own = queue.by_target.entry(logged.target).or_insert_with(|| VecDeque::with_capacity(1));
        let has_replaced = (own.len() == RING || queue.count >= MOST) && own.pop_front().is_some();
        own.push_back(logged);
        queue.count += usize::from(!has_replaced);
    }

    /// Takes the next batch, failures first. It has at most one round of each ring, the oldest attempt first.
    pub(crate) fn take(&mut self) -> Vec<Logged> {
        let mut batch = Vec::new();
        for Queue { by_target, count, next } in [&mut self.failures, &mut self.successes] {
            while batch.len() < BATCH
                && let Some(target) = by_target.range(*next..).chain(&*by_target).map(|(target, _)| *target).next()
            {
                let attempts = by_target.remove(&target).unwrap_or_default();
                (*count, *next) = (*count - attempts.len(), target.saturating_add(1));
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
    use crate::rules::Reason;

    #[test]
    fn under_load_failures_come_first_and_each_target_keeps_its_newest_attempts() {
        let mut unsaved = Unsaved::default();
        for number in 0..20_000 {
            let reason = (number == 99).then_some(Reason::Timeout);
            let attempt = Attempt { reason, ..attempt(number, "") };
            unsaved.push(Logged { target: (number % 100).into(), key: "".into(), attempt });
        }
        let batches: Vec<_> = std::iter::repeat_with(|| unsaved.take()).take_while(|batch| !batch.is_empty()).collect();
        assert!(batches.iter().all(|batch| batch.len() < BATCH + RING));
        let numbers: Vec<u32> = batches.iter().flatten().map(|logged| logged.attempt.attempt).collect();
        assert_eq!((numbers[0], numbers.len()), (99, MOST + 1));
        assert!((19_900..20_000).all(|newest| numbers.contains(&newest)));
    }
}
