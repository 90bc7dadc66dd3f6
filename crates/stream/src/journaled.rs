//! Tracks the last position of a reader that remains valid after the database is restored from a backup.
//!
//! The *journal* is the relay's record in PostgreSQL of the event at each sequence, and a reader can be up to a second
//! ahead of it. A stream that is rebuilt from a restored database has the same events up to the end of the journal, but
//! later events may get different sequences. A position beyond the end of the journal is then meaningless. So
//! `Journaled` queues the positions that the reader reaches, and adopts each one only when the journal has passed it.

use std::collections::VecDeque;
use std::time::Duration;

use serde::Deserialize;
use tokio::time::sleep;
use waljet_fault::Fault;

use crate::StreamPosition;

/// With an external NATS server, how long to wait for a journal that does not advance. It may have been turned off, and
/// the position would then stay behind until the messages after it expire.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// How many times, and how often, a new position polls the journal, which usually lags by a second.
const MAX_JOURNAL_POLLS: u32 = 50;
const JOURNAL_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum number of positions that wait for the journal. Beyond that, a new position replaces the newest one.
const MAX_WAITING: usize = 256;

/// How far the journal in a reader's database has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize)]
pub struct JournalEnd {
    /// The last sequence that the journal has recorded.
    pub sequence: u64,
    /// Whether the stream is in the built-in NATS server of `waljet serve`, which each start fills from the journal.
    pub is_built_in: bool,
}

impl JournalEnd {
    /// Waits, for up to a few seconds, until the journal covers sequence `last`. Only then does that sequence refer to
    /// the same event after `waljet serve` has rebuilt its store.
    ///
    /// # Errors
    ///
    /// The fault of `read`.
    pub async fn wait_for<F>(last: u64, read: impl Fn() -> F) -> Result<(), Fault>
    where
        F: Future<Output = Result<Option<Self>, Fault>>,
    {
        for _ in 0..MAX_JOURNAL_POLLS {
            if read().await?.is_none_or(|end| !end.is_built_in || end.sequence >= last) {
                break;
            }
            sleep(JOURNAL_POLL_INTERVAL).await;
        }
        Ok(())
    }
}

/// The last position of a reader that the journal covers.
#[derive(Debug)]
pub struct Journaled {
    position: StreamPosition,
    /// The positions that the reader has reached and the journal does not cover yet, oldest first.
    waiting: VecDeque<StreamPosition>,
    /// While the journal is stuck behind the reader: its last sequence, and the time at which that was first seen.
    stall: Option<(u64, Duration)>,
}

impl Journaled {
    /// Begins at a stored position.
    #[must_use]
    pub fn new(position: StreamPosition) -> Self {
        Self { position, waiting: VecDeque::new(), stall: None }
    }

    /// Returns the position.
    #[must_use]
    pub fn position(&self) -> StreamPosition {
        self.position
    }

    /// Returns whether the reader has reached positions that the journal does not cover yet.
    #[must_use]
    pub fn is_behind(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Records a position that the reader has reached.
    pub fn reached(&mut self, position: StreamPosition) {
        if position.sequence > self.waiting.back().unwrap_or(&self.position).sequence {
            self.waiting.truncate(MAX_WAITING - 1);
            self.waiting.push_back(position);
        }
    }

    /// Advances as far as the journal allows, or to the reader's position if there is no journal. `now` is measured
    /// from any fixed instant.
    pub fn advance(&mut self, end: Option<JournalEnd>, now: Duration) {
        let limit = end.map_or(u64::MAX, |end| self.limit(end, now));
        let covered = self.waiting.partition_point(|position| position.sequence <= limit);
        self.position = self.waiting.drain(..covered).next_back().unwrap_or(self.position);
    }

    /// Returns the last sequence to advance to: the journal's end, or no limit once the journal has stalled for
    /// `STALL_TIMEOUT` with an external NATS server.
    fn limit(&mut self, JournalEnd { sequence, is_built_in }: JournalEnd, now: Duration) -> u64 {
        let has_to_wait = self.waiting.back().is_some_and(|last| last.sequence > sequence);
        // Keep the start time of the stall for as long as the journal's end does not move.
        self.stall = self.stall.filter(|(at, _)| *at == sequence).or(has_to_wait.then_some((sequence, now)));
        let is_overdue = self.stall.is_some_and(|(_, since)| now >= since + STALL_TIMEOUT);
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
