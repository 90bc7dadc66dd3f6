//! Writes the end of the *journal*, the index in PostgreSQL from which a stream can be rebuilt, before the stream is
//! discarded.
//!
//! Readers are up to a second ahead of the journal, and identify processed events by sequence and position. If those
//! events were not journaled, only a catch-up (publishing from the tables) could restore them after a failover. They
//! would get new positions, and be processed a second time.

use waljet_fault::Fault;

use super::comparison::{Relation, compare};
use super::pending_pages::PAGE;
use super::{Journal, JournaledStream, OutboxRows, PageSource, PageWriter};

/// Journals the stream's events after the end of the journal, up to the first one whose row the database has lost. The
/// stream is in commit order, so the database has lost all later events, too. No relay may publish meanwhile.
///
/// # Errors
///
/// Any fault of a server. The call can then be repeated.
pub async fn complete(
    journal: &dyn Journal,
    stream: &dyn JournaledStream,
    rows: &mut dyn OutboxRows,
) -> Result<(), Fault> {
    let state = stream.state().await?;
    // There is something to add only if the stream has the message after the journal's end.
    let head = journal.head().await?.filter(|head| (state.first..=state.last).contains(&(head.end + 1)));
    let Some(head) = head else { return Ok(()) };
    if compare(journal, &head, stream, &state).await? != Relation::Same {
        return Ok(());
    }
    for first in (head.end + 1..=state.last).step_by(PAGE as usize) {
        let last = state.last.min(first + PAGE - 1);
        let (entries, row_times): (Vec<_>, Vec<_>) = stream.entries(first..=last).await?.into_iter().unzip();
        let count_with_row = rows.exist(&entries).await?.into_iter().take_while(|exists| *exists).count();
        let mut writer = PageWriter::new(first, PageSource::ReadBack);
        entries.iter().zip(row_times).take(count_with_row).for_each(|(entry, row_time)| writer.push(entry, row_time));
        let page = writer.finish(entries.get(count_with_row).map_or(last, |lost| lost.sequence - 1));
        if page.range.is_empty() || !journal.add(&page, &head.created).await? || page.last() < last {
            break;
        }
    }
    Ok(())
}
