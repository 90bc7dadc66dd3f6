//! Removes the events whose rows are gone from the journal. Only the database says that, and no setting.

use std::time::Duration;

use waljet_fault::Fault;

use super::floor::{READ_BYTES, raise_floor};
use super::{Entry, Journal, OutboxRows, Page};

/// Raises the floor above the first events whose rows are gone, whoever has removed them. The events after the sequence
/// `last` stay, and so do pages that are younger than `keep`: a refill has to report their loss.
///
/// # Errors
///
/// Any fault of the database.
pub async fn trim(journal: &dyn Journal, rows: &mut dyn OutboxRows, keep: Duration, last: u64) -> Result<(), Fault> {
    let Some(last) = journal.end_of_pages_older_than(keep).await?.map(|end| end.min(last)) else { return Ok(()) };
    let Some(head) = journal.head().await? else { return Ok(()) };
    // Usually the first row exists, so one page is enough.
    let (mut floor, mut bytes) = (head.floor, 0);
    while floor <= last {
        let pages = journal.pages(floor, std::mem::replace(&mut bytes, READ_BYTES)).await?;
        let (mut entries, end) = consecutive_entries(&pages, floor);
        entries.retain(|entry| entry.sequence <= last);
        let kept = entries.iter().zip(rows.exist(&entries).await?).find(|(_, exists)| *exists);
        let next = kept.map_or(end.min(last) + 1, |(entry, _)| entry.sequence);
        if next > floor {
            raise_floor(journal, next).await?;
        }
        if next == floor || kept.is_some() {
            break;
        }
        floor = next;
    }
    Ok(())
}

/// Returns the entries from a sequence on, up to the first page that is missing or damaged, and where they end.
fn consecutive_entries(pages: &[Page], from: u64) -> (Vec<Entry>, u64) {
    let (mut entries, mut end) = (Vec::new(), from - 1);
    for page in pages {
        let Some(all) = page.entries().filter(|_| page.first() <= end + 1) else { break };
        entries.extend(all.into_iter().filter(|entry| entry.sequence >= from));
        end = page.last();
    }
    (entries, end)
}
