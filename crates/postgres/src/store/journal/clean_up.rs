//! The journal's support for the cleanup, which deletes old rows from the outbox table.
//!
//! The journal is the relay's index of published events, stored in *pages* of event ids. To avoid scanning a large
//! outbox, the cleanup deletes rows by the ids in expired pages, and releases those pages afterwards. Once a day it
//! still scans the whole table (the *walk*), for rows that the journal does not list. The journal's row stores when the
//! last walk finished (`walked_at`), and the heap page at which an interrupted one resumes (`walked_to`).

use waljet_fault::Fault;

use super::{JournalTable, changes};
use crate::connect::row::{flag, parsed};

/// Each request fails with any fault of the connection.
impl JournalTable {
    /// Sets whether the cleanup finds rows through the journal pages of expired events. If so, those pages are kept
    /// until the cleanup releases them.
    #[must_use]
    pub fn swept(self, is_swept: bool) -> Self {
        Self { is_swept, ..self }
    }

    /// Deletes the pages of expired events up to a sequence.
    pub async fn release_pages(&self, last: u64) -> Result<(), Fault> {
        self.rows("change the journal", &changes::remove_settled(&self.slot, last)).await.map(drop)
    }

    /// Returns the query for the state of the walk: `is_due` unless one has finished within the last day, and the heap
    /// `page` at which to resume.
    #[must_use]
    pub fn walk_query(&self) -> String {
        format!(
            "SELECT (walked_at BETWEEN now() - interval '1 day' AND now()) IS NOT TRUE AS is_due, \
             walked_to AS page FROM waljet.journal WHERE slot = {}",
            self.slot
        )
    }

    /// Returns whether the daily scan is due, and at which table page it resumes. Returns `None` if there is no
    /// journal.
    pub async fn walk(&self) -> Result<Option<(bool, u64)>, Fault> {
        let rows = self.rows("read the journal", &self.walk_query()).await?;
        rows.first().map(|row| Ok((flag(row, "is_due"), parsed(row, "page")?))).transpose()
    }

    /// Records the table page at which the daily scan resumes. `None` means that the scan has finished.
    pub async fn note_walk(&self, next: Option<u64>) -> Result<(), Fault> {
        let time = if next.is_none() { ", walked_at = now()" } else { "" };
        let sql =
            format!("UPDATE waljet.journal SET walked_to = {}{time} WHERE slot = {}", next.unwrap_or(0), self.slot);
        self.rows("change the journal", &sql).await.map(drop)
    }
}
