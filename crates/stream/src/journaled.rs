//! Which position of a reader survives a restore of its database.
//!
//! A reader is up to a second ahead of the journal. A stream that is filled from a restored database has the same
//! events up to the journal's end, but the later ones can have other sequences. A position among those means nothing.

use std::collections::VecDeque;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::sleep;
use waljet_fault::Fault;

use crate::StreamPosition;

/// With a shared NATS server, a journal that stands still for this long is not waited for. It may be turned off, and the
/// messages after its end would expire in front of the position.
const PATIENCE: Duration = Duration::from_secs(5);
/// How often a new position looks for the journal, which is usually a second behind, and the pause in between.
const LOOKS: (u32, Duration) = (50, Duration::from_millis(100));
/// The most positions that wait for the journal. A further one replaces the last.
const MOST_WAITING: usize = 256;

/// How far the journal in a reader's database has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct JournalEnd {
    /// Its last sequence.
    pub sequence: u64,
    /// Whether the stream is in the built-in store of `waljet serve`, which each start fills from the journal.
    pub is_built_in: bool,
}

impl JournalEnd {
    /// Waits some seconds until the sequences up to `last` would mean the same events in the next store of
    /// `waljet serve`.
    ///
    /// # Errors
    ///
    /// The fault of `read`.
    pub async fn wait_for<F>(last: u64, read: impl Fn() -> F) -> Result<(), Fault>
    where
        F: Future<Output = Result<Option<Self>, Fault>>,
    {
        let (looks, pause) = LOOKS;
        for _ in 0..looks {
            if read().await?.is_none_or(|end| !end.is_built_in || end.sequence >= last) {
                break;
            }
            sleep(pause).await;
        }
        Ok(())
    }
}

/// The last position of a reader that the journal covers.
#[derive(Debug)]
pub struct Journaled {
    position: StreamPosition,
    waiting: VecDeque<StreamPosition>,
    /// The end for which positions have had to wait, and since when.
    standstill: Option<(u64, Duration)>,
}

impl Journaled {
    /// Begins at a stored position.
    #[must_use]
    pub fn new(position: StreamPosition) -> Self {
        Self { position, waiting: VecDeque::new(), standstill: None }
    }

    /// Returns the position.
    #[must_use]
    pub fn position(&self) -> StreamPosition {
        self.position
    }

    /// Returns whether the reader has come further.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Takes a position that the reader has reached.
    pub fn reached(&mut self, position: StreamPosition) {
        if position.sequence > self.waiting.back().unwrap_or(&self.position).sequence {
            self.waiting.truncate(MOST_WAITING - 1);
            self.waiting.push_back(position);
        }
    }

    /// Moves on as far as the journal allows, or to the reader if there is none. `now` counts from any fixed moment.
    pub fn advance(&mut self, end: Option<JournalEnd>, now: Duration) {
        let limit = end.map_or(u64::MAX, |end| self.limit(end, now));
        let covered = self.waiting.partition_point(|position| position.sequence <= limit);
        self.position = self.waiting.drain(..covered).next_back().unwrap_or(self.position);
    }

    fn limit(&mut self, JournalEnd { sequence, is_built_in }: JournalEnd, now: Duration) -> u64 {
        let has_to_wait = self.waiting.back().is_some_and(|last| last.sequence > sequence);
        self.standstill = self.standstill.filter(|(at, _)| *at == sequence).or(has_to_wait.then_some((sequence, now)));
        let is_overdue = self.standstill.is_some_and(|(_, since)| now >= since + PATIENCE);
        if is_overdue && !is_built_in { u64::MAX } else { sequence }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each step has the reader's sequence, the journal's end, and the second. Returns the position after each.
    fn positions<const N: usize>(is_built_in: bool, steps: [(u64, u64, u64); N]) -> [u64; N] {
        let mut journaled = Journaled::new(StreamPosition::default());
        steps.map(|(reached, sequence, second)| {
            journaled.reached(StreamPosition::new(reached, 1));
            journaled.advance(Some(JournalEnd { sequence, is_built_in }), Duration::from_secs(second));
            journaled.position().sequence
        })
    }

    #[test]
    fn the_position_follows_a_reader_that_is_always_ahead_of_the_journal() {
        assert_eq!(positions(false, [(10, 5, 0), (20, 15, 9), (30, 25, 18), (30, 30, 27)]), [0, 10, 20, 30]);
    }

    #[test]
    fn only_the_built_in_store_waits_for_a_journal_that_stands_still() {
        let steps = [(10, 10, 0), (20, 10, 60), (20, 10, 70), (30, 10, 71), (40, 30, 72)];
        assert_eq!(positions(true, steps), [10, 10, 10, 10, 30]);
        assert_eq!(positions(false, steps), [10, 10, 20, 30, 30]);
    }
}
