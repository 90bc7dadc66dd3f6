//! The entries of a record-only journal between their acknowledgement and their write.

use std::collections::VecDeque;

use super::{Entry, Origin, Page, PageWriter};

/// The entries that are not written yet.
#[derive(Debug, Default)]
pub(super) struct PendingRecord {
    /// Pages that are numbered from 1, each with the stream's last sequence at the time of its last entry.
    pub(super) pages: VecDeque<(PageWriter, u64)>,
    /// How many of the first pages are being written, and must not grow.
    pub(super) sealed: usize,
    /// The last entry of the stored record when the relay started. The source sends the events up to it again.
    stored_last: Option<Entry>,
    /// The sequence of the last event that the stream has acknowledged.
    pub(super) last_event: Option<u64>,
}

impl PendingRecord {
    pub(super) fn after(stored_last: Option<Entry>) -> Self {
        Self { stored_last, ..Self::default() }
    }

    pub(super) fn pages(&self) -> impl Iterator<Item = &Page> {
        self.pages.iter().map(|(writer, _)| writer.page())
    }

    /// Returns whether the stored record has this event already. The time tells a repeated event from a new one in a
    /// restored cluster, whose positions are lower again.
    pub(super) fn is_stored(&self, entry: &Entry) -> bool {
        self.stored_last.as_ref().is_some_and(|last| {
            entry.origin == Origin::Row
                && !entry.position.is_from_table()
                && entry.position.history.system_id == last.position.history.system_id
                && entry.position.at_or_before(&last.position)
                && entry.commit_time <= last.commit_time.max(last.stored_at)
        })
    }
}
