//! Lists the expired events from the *journal* (the index of published events, stored in pages), so that the outbox
//! cleanup can find their rows without scanning the table.
//!
//! The cleanup calls [`Sweep::next_entries`] for each batch, deletes the rows that it may delete, and reports the
//! others with [`Sweep::note_remaining`]. Afterwards, [`Sweep::done_to`] says how much of the journal is no longer
//! needed.
//!
//! The events are only candidates: an id may belong to a newer row by now, so the cleanup checks each row itself. For
//! example, a row *waits* until it is visible in a saved MVCC snapshot, which proves that it was published.

use waljet_event::Timestamp;
use waljet_fault::Fault;

use super::floor::next_read_size;
use super::{Journal, JournalEntry};

/// For how many microseconds after its expiry a row that the cleanup kept is retried, to allow for clock skew. After
/// that, it is left to the daily full scan, since each retry also repeats all later events.
const RETRY_GRACE_MICROS: i64 = 120_000_000;
/// A pass ends when this many rows wait for a later snapshot, because nearly all rows after them would wait, too.
const MAX_WAITING: u64 = 1000;

/// One pass over the first pages of a journal.
#[derive(Debug)]
pub struct Sweep {
    /// The next sequence to read.
    next: u64,
    /// The last sequence of the pass.
    last: u64,
    /// Events that were committed before this time have expired.
    before: Timestamp,
    /// The size of the next read, which grows.
    bytes: usize,
    /// The first event whose row the next pass tries again.
    first_to_retry: Option<u64>,
    /// How many rows wait for a later snapshot.
    waiting: u64,
}

impl Sweep {
    /// Prepares a pass over the events up to the sequence `last` that were committed `before` a time.
    #[must_use]
    pub fn new(last: u64, before: Timestamp) -> Self {
        Self { next: 1, last, before, bytes: 0, first_to_retry: None, waiting: 0 }
    }

    /// Returns the next batch of expired events, or `None` when the pass is over.
    ///
    /// # Errors
    ///
    /// Any fault of the database.
    pub async fn next_entries(&mut self, journal: &dyn Journal) -> Result<Option<Vec<JournalEntry>>, Fault> {
        if self.next > self.last || self.waiting >= MAX_WAITING {
            return Ok(None);
        }
        let pages = journal.pages(self.next, next_read_size(&mut self.bytes)).await?;
        let entries = pages.iter().flat_map(|page| page.entries().unwrap_or_default()).collect();
        Ok(pages.last().map(|page| self.keep_expired(entries, page.last())))
    }

    /// Keeps the expired ones among the entries of pages that end at `end`. The first younger event ends the pass.
    fn keep_expired(&mut self, mut entries: Vec<JournalEntry>, end: u64) -> Vec<JournalEntry> {
        if let Some(young) = entries.iter().find(|entry| entry.commit_time >= self.before) {
            self.last = self.last.min(young.sequence - 1);
        }
        entries.retain(|entry| entry.sequence <= self.last);
        self.next = end + 1;
        entries
    }

    /// Records that the cleanup has kept the rows of these events, so that the next pass tries them again.
    ///
    /// Normally only events within the grace period (`RETRY_GRACE_MICROS`) are retried. But if some of the rows are
    /// `waiting` for a later snapshot, all are retried: after slow readers have held the cleanup back, its snapshot can
    /// be much older than the grace period.
    pub fn note_remaining<'a>(&mut self, entries: impl IntoIterator<Item = &'a JournalEntry>, waiting: u64) {
        let limit = self.before.0.saturating_sub(RETRY_GRACE_MICROS);
        let first = entries.into_iter().find(|entry| waiting > 0 || entry.stored_at.0 >= limit);
        self.first_to_retry = self.first_to_retry.or(first.map(|entry| entry.sequence));
        self.waiting += waiting;
    }

    /// Returns the sequence up to which no later pass needs the pages.
    #[must_use]
    pub fn done_to(&self) -> u64 {
        self.last.min(self.first_to_retry.unwrap_or(self.next) - 1)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn minute(number: u64) -> Timestamp {
        Timestamp(number.cast_signed() * 60_000_000)
    }

    fn event(sequence: u64) -> JournalEntry {
        JournalEntry { sequence, commit_time: minute(sequence), stored_at: minute(sequence), ..JournalEntry::default() }
    }

    #[test]
    fn a_pass_ends_at_its_last_sequence_at_a_young_event_or_with_the_pages() {
        for (last, before, expected) in [(4, 99, 4), (99, 7, 6), (99, 99, 9)] {
            let mut sweep = Sweep::new(last, minute(before));
            let selected = sweep.keep_expired((1..=9).map(event).collect(), 9);
            assert_eq!((selected.len() as u64, sweep.done_to()), (expected, expected));
        }
    }

    #[test]
    fn a_remaining_row_keeps_its_page_for_two_minutes() {
        let done_to = [5, 6, 8].map(|before| {
            let mut sweep = Sweep::new(99, minute(before));
            sweep.keep_expired((1..=9).map(event).collect(), 9);
            sweep.note_remaining(&[event(3), event(4)], 0);
            sweep.done_to()
        });
        assert_eq!(done_to, [2, 3, 7]);
    }
}
