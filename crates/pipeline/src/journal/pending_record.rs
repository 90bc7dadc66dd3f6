//! The write buffer of a *record-only* journal.
//!
//! The journal is the index of published events in PostgreSQL, stored in *pages*. It is record-only if lost messages
//! could not be restored at their old sequences anyway, as in a work queue. It then lists the events in commit order,
//! without their stream sequences. This buffer holds the entries that NATS has acknowledged, until the recorder writes
//! them to PostgreSQL.

use std::collections::VecDeque;

use waljet_event::Timestamp;

use super::pending_pages::{MAX_PENDING_PAGES, is_full};
use super::{EntryOrigin, JournalEntry, JournalPage, PageSource, PageWriter};

/// The entries that are not written yet.
#[derive(Debug, Default)]
pub(super) struct PendingRecord {
    /// The buffered pages, each with the stream's last sequence at the time of its last entry. The entries of each page
    /// are numbered from 1, and get their final numbers when the page is written.
    pages: VecDeque<(PageWriter, u64)>,
    /// How many of the first pages are full or being written, and take no more entries.
    sealed: usize,
    /// The last stored entry when the relay started. The source may resend the events up to this one.
    stored_last: Option<JournalEntry>,
}

impl PendingRecord {
    /// Creates an empty buffer for a journal that ends with this entry.
    pub(super) fn after(stored_last: Option<JournalEntry>) -> Self {
        Self { stored_last, ..Self::default() }
    }

    /// Adds entries, in commit order. `reached` is the stream's last sequence. Returns whether a page has become full.
    pub(super) fn extend(
        &mut self,
        entries: impl Iterator<Item = (JournalEntry, Option<Timestamp>)>,
        reached: u64,
    ) -> bool {
        let sealed_before = self.sealed;
        for (entry, row_time) in entries {
            if self.is_stored(&entry) {
                continue;
            }
            if self.pages.len() == self.sealed {
                self.pages.push_back((PageWriter::new(1, PageSource::Recorded), reached));
            }
            let Some((writer, page_reached)) = self.pages.back_mut() else { break };
            writer.push(&JournalEntry { sequence: writer.page().last() + 1, ..entry }, row_time);
            *page_reached = reached;
            if is_full(writer.page()) {
                self.seal();
            }
        }
        self.sealed > sealed_before
    }

    /// Lets the present pages take no more entries, and returns their number.
    pub(super) fn seal(&mut self) -> usize {
        self.sealed = self.pages.len();
        self.sealed
    }

    /// Returns the first page, with the sequence that the stream had reached at its last entry.
    pub(super) fn first(&self) -> Option<(JournalPage, u64)> {
        self.pages.front().map(|(writer, reached)| (writer.page().clone(), *reached))
    }

    pub(super) fn drop_first(&mut self) {
        self.pages.pop_front();
        self.sealed = self.sealed.saturating_sub(1);
    }

    pub(super) fn has_full_page(&self) -> bool {
        self.pages.iter().any(|(writer, _)| is_full(writer.page()))
    }

    /// Returns whether the relay must wait for the database before it publishes more. Unlike a normal journal, a record
    /// cannot drop entries and read them from the stream later.
    pub(super) fn is_backlogged(&self) -> bool {
        self.pages.len() >= MAX_PENDING_PAGES
    }

    /// Returns whether the stored journal already has this event, because the source has only resent it.
    ///
    /// The source resends only events from the WAL, not retried dead letters or rows that were read from the table. The
    /// commit time is compared in addition to the position, because a restored cluster reuses earlier positions for new
    /// events.
    fn is_stored(&self, entry: &JournalEntry) -> bool {
        self.stored_last.as_ref().is_some_and(|last| {
            entry.origin == EntryOrigin::Row
                && !entry.position.is_from_table()
                && entry.position.history.system_id == last.position.history.system_id
                && entry.position.at_or_before(&last.position)
                && entry.commit_time <= last.commit_time.max(last.stored_at)
        })
    }
}
