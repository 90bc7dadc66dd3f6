//! Finds and raises the *floor* of the journal, the index of published events in PostgreSQL.
//!
//! If the stream loses messages, the relay restores them from the journal. The floor is the low watermark for that:
//! messages below it have expired or were removed on purpose, and must not come back. The journal's maintenance raises
//! the floor as events expire and their rows are deleted.
//!
//! The journal is stored in *pages*, each with the entries of a range of sequences. `journal.pages(from, bytes)` reads
//! about `bytes` of pages, beginning at the sequence `from`.

use std::time::Duration;

use waljet_event::Timestamp;
use waljet_fault::Fault;

use super::{Head, Journal, JournalChange};

/// How many bytes of pages are read at once.
pub(crate) const READ_BYTES: usize = 256 * 1024;

/// Returns how many bytes of pages to read now, and raises `bytes` for the next call. Most searches end after a few
/// pages, so a caller starts with 0, which reads one page.
pub(crate) fn next_read_size(bytes: &mut usize) -> usize {
    let next = (*bytes * 4).clamp(2048, READ_BYTES);
    std::mem::replace(bytes, next)
}

/// Raises the floor, and notes when the event below it was stored.
pub(crate) async fn raise_floor(journal: &dyn Journal, floor: u64) -> Result<(), Fault> {
    let entries = journal.pages(floor - 1, 0).await?.pop().and_then(|page| page.entries()).unwrap_or_default();
    let below = entries.iter().find(|entry| entry.sequence == floor - 1);
    journal.change(JournalChange::RaiseFloor(floor, below.map(|entry| entry.stored_at))).await
}

/// Returns the first sequence that has not expired: the one after the leading events that were stored longer ago than
/// `age`. If there are none, that is the floor.
pub(crate) async fn first_younger(
    journal: &dyn Journal,
    head: &Head,
    age: Duration,
    now: Timestamp,
) -> Result<u64, Fault> {
    let cutoff = Timestamp(now.0.saturating_sub(age.as_micros().try_into().unwrap_or(i64::MAX)));
    let mut first_unexpired = head.floor;
    let mut from = head.floor;
    let mut bytes = 0;
    loop {
        let pages = journal.pages(from, next_read_size(&mut bytes)).await?;
        if pages.is_empty() {
            return Ok(first_unexpired);
        }
        for page in pages {
            from = page.last() + 1;
            for entry in page.entries().unwrap_or_default() {
                if entry.stored_at >= cutoff {
                    return Ok(first_unexpired);
                }
                first_unexpired = first_unexpired.max(entry.sequence + 1);
            }
        }
    }
}
