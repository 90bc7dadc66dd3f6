//! Garbage collection for the *journal* (the index of published events, stored in pages): removes the entries of events
//! whose rows were deleted. It checks the rows themselves, and does not rely on a retention setting.
//!
//! The *floor* is the first sequence that a *refill* would restore to a stream that has lost messages. Pages below it
//! stay until the *boundary*, the high watermark of published rows, covers them.

use std::time::Duration;

use waljet_fault::Fault;

use super::floor::{READ_BYTES, next_read_size, raise_floor};
use super::{EntryOrigin, Journal, JournalChange, JournalEntry, JournalPage, OutboxRows, PageSource, PageWriter};

/// Pages above the floor are only rewritten if that removes at least this many entries.
const WORTH_COMPACTING: usize = 1000;

/// Raises the floor above the first events whose rows are gone, whoever has removed them. The events after the sequence
/// `last` stay, and so do pages that are younger than `keep`: a refill has to report their loss.
///
/// # Errors
///
/// Any fault of the database.
pub async fn trim(journal: &dyn Journal, rows: &mut dyn OutboxRows, keep: Duration, last: u64) -> Result<(), Fault> {
    let Some(last) = journal.end_of_pages_older_than(keep).await?.map(|end| end.min(last)) else { return Ok(()) };
    let Some(head) = journal.head().await? else { return Ok(()) };
    if let Some((boundary, _)) = journal.boundary().await? {
        // First extend the boundary over the events below the floor, which left the stream while their rows existed.
        drop_leading_rowless(journal, rows, boundary.settled_to + 1, last.min(head.floor - 1)).await?;
    }
    match drop_leading_rowless(journal, rows, head.floor, last).await? {
        // Do not compact a journal that has another relay's entries: their rows are not here, but a refill needs them.
        Some(first_with_row) if !head.sharing.has_other_relay => compact(journal, rows, first_with_row, last).await,
        _ => Ok(()),
    }
}

/// Moves floor and boundary past the leading events from `from` to `last` whose rows are gone. Returns the first
/// sequence whose row exists, if it found one.
async fn drop_leading_rowless(
    journal: &dyn Journal,
    rows: &mut dyn OutboxRows,
    mut from: u64,
    last: u64,
) -> Result<Option<u64>, Fault> {
    // Usually the first row exists, so one page is enough.
    let mut bytes = 0;
    while from <= last {
        let pages = journal.pages(from, next_read_size(&mut bytes)).await?;
        let (mut entries, end) = consecutive_entries(&pages, from);
        entries.retain(|entry| entry.sequence <= last);
        let exist = rows.exist(&entries).await?;
        let first_with_row = entries.iter().zip(exist).find_map(|(entry, exists)| exists.then_some(entry.sequence));
        let next = first_with_row.unwrap_or(end.min(last) + 1);
        if next > from {
            journal.change(JournalChange::RowsGone(from..=next - 1)).await?;
            raise_floor(journal, next).await?;
        }
        if next == from || first_with_row.is_some() {
            return Ok(first_with_row);
        }
        from = next;
    }
    Ok(None)
}

/// Removes the entries whose rows are gone from the pages between two sequences. Otherwise, one forgotten row would
/// keep all later entries for ever.
async fn compact(journal: &dyn Journal, rows: &mut dyn OutboxRows, mut from: u64, last: u64) -> Result<(), Fault> {
    while last.saturating_sub(from) >= WORTH_COMPACTING as u64 {
        let mut pages = journal.pages(from, READ_BYTES).await?;
        pages.retain(|page| page.last() <= last);
        let Some(first) = pages.first().map(JournalPage::first) else { break };
        let (entries, end) = consecutive_entries(&pages, first);
        let (mut writer, mut rowless_count) = (PageWriter::new(first, PageSource::Sent), 0);
        for (entry, exists) in entries.iter().zip(rows.exist(&entries).await?) {
            // A dead letter needs no row.
            if exists || entry.origin != EntryOrigin::Row {
                writer.push(entry, None);
            } else {
                rowless_count += 1;
            }
        }
        if rowless_count >= WORTH_COMPACTING {
            let oldest_row_at = pages.iter().filter_map(|page| page.oldest_row_at).min();
            let stored_at = entries.last().map(|entry| entry.stored_at);
            journal
                .change(JournalChange::Compact(JournalPage { oldest_row_at, stored_at, ..writer.finish(end) }))
                .await?;
        } else if end < from || rowless_count == 0 && !pages.iter().any(is_compacted) {
            // Nobody has deleted rows of this age, so the younger pages need not be read.
            break;
        }
        from = end + 1;
    }
    Ok(())
}

fn is_compacted(page: &JournalPage) -> bool {
    page.entries().is_some_and(|entries| page.dropped(&entries, &page.range) > 0)
}

/// Returns the entries from a sequence on, up to the first page that is missing or damaged, and where they end.
fn consecutive_entries(pages: &[JournalPage], from: u64) -> (Vec<JournalEntry>, u64) {
    let (mut entries, mut end) = (Vec::new(), from - 1);
    for page in pages {
        let Some(all) = page.entries().filter(|_| page.first() <= end + 1) else { break };
        entries.extend(all.into_iter().filter(|entry| entry.sequence >= from));
        end = page.last();
    }
    (entries, end)
}
