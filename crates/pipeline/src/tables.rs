//! Lets outbox tables come and go while the others keep flowing.
//!
//! The checkpoint *covers* a table once all its earlier rows are stored. A new table may have rows that the source will
//! never return: they were written before the table was published, or while the relay left it out. These *first rows*
//! are copied from the table, between the transactions of the other tables.
//!
//! ```text
//!  left out ──► Copying ─────────────────────────────────────────────────────► Streaming
//!  (it needs    its writers end ── snapshot ── "has begun" ── rows ── checkpoint
//!  access, or                                       └── crash ──► NeedsCatchUp
//!  a decision)
//! ```
//!
//! [`TableState::of`] has the transitions. [`CopyingSource`] copies for a slot, and the [polling reader](crate::poll)
//! for a relay without one. Both reach the database through [`FirstRows`].
//!
//! Copied events have no position that another attempt would repeat. So the start of a copy is recorded before its first
//! event is sent, and an interrupted one is left to a [catch-up](crate::restore::catch_up), which compares ids.

mod copier;
mod source;
mod spool;
mod withheld;

use std::fmt::Debug;

use waljet_event::{Lsn, Timestamp};
use waljet_fault::{Action, Fault};
pub use waljet_pgoutput::Oid;

pub use self::source::CopyingSource;
use crate::SourceChange;
use crate::delivery::window::{DEFAULT_MAX_BYTES, DEFAULT_MAX_EVENTS, WindowOptions};
use crate::error::TABLES_CHANGED;
use crate::journal::Call;
pub use crate::table_state::{CopyPermit, NO_TABLES, PublishedTable, TableSet, TableState, WITHHELD};

/// How many copied rows are published at a time: half of the default window.
const PAGE: WindowOptions = WindowOptions { max_events: DEFAULT_MAX_EVENTS / 2, max_bytes: DEFAULT_MAX_BYTES / 2 };

/// Access to the tables whose first rows are copied. It contains no logic, so that all rules run in the simulation.
pub trait FirstRows: Debug + Send + Sync {
    /// Lists the open transactions that have written to these tables, or have locked them against readers.
    fn writers<'a>(&'a self, tables: &'a [Oid]) -> Call<'a, Vec<(Oid, String)>>;

    /// Takes a snapshot of the rows that are events, without waiting for any transaction.
    fn read<'a>(&'a self, tables: &'a [Oid], range: Option<SnapshotRange<'a>>) -> Call<'a, TableCopy>;

    /// Records durably that events of these tables may be in the stream.
    fn note_begun<'a>(&'a self, tables: &'a [Oid]) -> Call<'a, ()>;

    /// Writes WAL, so that the slot of an idle database reaches a new position. Returns a position after all earlier
    /// commits.
    fn advance_wal(&self) -> Call<'_, Lsn>;
}

/// With polling: the rows that are visible in one snapshot, and not in an earlier one.
#[derive(Clone, Copy, Debug)]
pub struct SnapshotRange<'a> {
    /// The earlier snapshot; `None` for all rows.
    pub after: Option<&'a str>,
    /// The later snapshot.
    pub up_to: &'a str,
}

/// The rows of some tables in one snapshot.
pub struct TableCopy {
    /// The time of the snapshot, by the server's clock.
    pub at: Timestamp,
    /// The rows.
    pub rows: Box<dyn CopiedRows>,
}

/// Reads the rows of a [`TableCopy`], table after table, each in the order of its inserts.
pub trait CopiedRows: Send {
    /// Returns the next row, or first the layout of its table. Returns `None` after the last row.
    fn next(&mut self) -> Call<'_, Option<SourceChange>>;
}

/// Returns the fault with which a source asks for a new connection, because it has to read other tables.
#[must_use]
pub fn tables_changed() -> Fault {
    Fault::acting(TABLES_CHANGED, Action::Retry, "the outbox tables have changed")
}

/// The rows that are published in one turn.
#[derive(Debug)]
pub(crate) struct Page {
    /// Inserts, each after the layout of its table.
    pub(crate) changes: Vec<SourceChange>,
    pub(crate) is_last: bool,
}

/// Divides a copy into pages.
pub(crate) struct Pages {
    rows: Box<dyn CopiedRows>,
    layout: Option<SourceChange>,
}

impl Pages {
    pub(crate) fn new(rows: Box<dyn CopiedRows>) -> Self {
        Self { rows, layout: None }
    }

    pub(crate) async fn next(&mut self) -> Result<Page, Fault> {
        let (mut changes, mut bytes) = (Vec::from_iter(self.layout.clone()), 0);
        while changes.len() < PAGE.max_events && bytes < PAGE.max_bytes {
            let Some(change) = self.rows.next().await? else { return Ok(Page { changes, is_last: true }) };
            match &change {
                SourceChange::Insert { row, .. } => bytes += row.data().len(),
                _ => self.layout = Some(change.clone()),
            }
            changes.push(change);
        }
        Ok(Page { changes, is_last: false })
    }
}
