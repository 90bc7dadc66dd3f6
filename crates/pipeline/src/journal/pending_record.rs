//! The write buffer of a *record-only* journal.
//!
//! The journal is the index of published events in PostgreSQL, stored in *pages*. It is record-only if lost messages
//! could not be restored at their old sequences anyway, as in a work queue. It then lists the events in commit order,
//! without their stream sequences. This buffer holds the entries that NATS has acknowledged, until the recorder writes
//! them to PostgreSQL.

use std::collections::VecDeque;

use super::{EntryOrigin, JournalEntry, JournalPage, PageWriter};

/// The entries that are not written yet.
#[derive(Debug, Default)]
pub(super) struct PendingRecord {
    /// The buffered pages, each with the stream's last sequence at the time of its last entry. The entries of each page
    /// are numbered from 1, and get their final numbers when the page is written.
    pub(super) pages: VecDeque<(PageWriter, u64)>,
    /// How many of the first pages are full or being written, and take no more entries.
    pub(super) sealed: usize,
    /// The last stored entry when the relay started. The source may resend the events up to this one.
    stored_last: Option<JournalEntry>,
}

impl PendingRecord {
    /// Creates an empty buffer for a journal that ends with this entry.
    pub(super) fn after(stored_last: Option<JournalEntry>) -> Self {
        Self { stored_last, ..Self::default() }
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = &JournalPage> {
        self.pages.iter().map(|(writer, _)| writer.page())
    }

    /// Returns whether the stored journal already has this event, because the source has only resent it.
    ///
    /// The source resends only events from the WAL, not retried dead letters or rows that were read from the table. The
    /// commit time is compared in addition to the position, because a restored cluster reuses earlier positions for new
    /// events.
    pub(super) fn is_stored(&self, entry: &JournalEntry) -> bool {
        self.stored_last.as_ref().is_some_and(|last| {
            entry.origin == EntryOrigin::Row
                && !entry.position.is_from_table()
                && entry.position.history.system_id == last.position.history.system_id
                && entry.position.at_or_before(&last.position)
                && entry.commit_time <= last.commit_time.max(last.stored_at)
        })
    }
}
