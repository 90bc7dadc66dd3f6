//! The *boundary*: a high watermark for each outbox table. Rows within it were published, even though the *journal*
//! (the index of published events) has dropped their entries. So a *catch-up*, which publishes missing events from the
//! tables, can skip them.
//!
//! The MVCC snapshot in the relay's checkpoint also shows which rows were published, but its transaction ids are
//! meaningless after a dump and restore. So the boundary consists of *limits*: the highest value of each table's
//! sequence or time column. To *draw* the boundary is to read these values, and to store them once all rows up to them
//! are published.
//!
//! The journal keeps its entries in *pages*. Its *floor* is the first sequence that a *refill* would restore to a
//! stream that has lost messages.
//!
//! ```text
//!  sequences:  1 ············ settled_to ─────────────── floor ─────────────── end
//!              the rows are gone,        pages that only       pages that a refill
//!              or within the limits      a catch-up reads      stores again
//! ```
//!
//! A page is kept until the boundary covers it, so pages and boundary together account for every published row, however
//! late the boundary is updated. An update may scan whole tables, but is due only when the floor has passed the
//! boundary.

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};
use waljet_fault::Fault;

use super::{Journal, JournalChange};
use crate::Checkpoint;

/// What a journal knows about the rows of events for which it has no page. Its JSON is a stored format.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(default)]
pub struct Boundary {
    /// The rows of the events up to this sequence are deleted, or existed when the limits were read.
    #[serde(skip)]
    pub settled_to: u64,
    /// `None` until the boundary is first drawn.
    pub limits: Option<TableLimits>,
    /// The ids of events within the limits that were open dead letters in NATS, which may lose them.
    pub except: BTreeSet<String>,
    /// The snapshot that a catch-up copied from the checkpoint before it replaced the checkpoint.
    pub inherited: Option<InheritedSnapshot>,
    /// Whether the journal has dropped entries of rows beyond the limits, so that the limits must be read again.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub is_outdated: bool,
}

/// The limit of each table that allows one. The key names the table and its columns, so a limit is not applied after
/// those settings have changed.
pub type TableLimits = BTreeMap<String, Limit>;

/// The highest values in a table. Times are in microseconds since 1970.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Limit {
    /// The table had no rows.
    Empty,
    /// The table has a column that numbers its rows in insertion order.
    Sequence {
        /// The highest number.
        last: i64,
        /// The latest time, if all rows have one. It tells new rows from old ones if the numbers begin again.
        created_at: Option<i64>,
    },
    /// The table's rows have only timestamps. An earlier timestamp proves nothing, since the row may have committed
    /// later.
    Time(i64),
}

/// The snapshot of a checkpoint, possibly from another cluster. A dump from release 0.4.0 has no other evidence.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
pub struct InheritedSnapshot {
    /// The system identifier of its cluster.
    pub system_id: u64,
    /// The snapshot, as `pg_current_snapshot` writes it.
    pub snapshot: String,
    /// When the checkpoint was stored, in microseconds since 1970. The snapshot says nothing about later rows.
    pub at: i64,
}

/// The limits of the tables at one time.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Survey {
    /// The limits.
    pub limits: TableLimits,
    /// The id of a transaction that began after all writers of rows within the limits had ended. A snapshot that shows
    /// it also shows all those rows. `None` if there are no rows.
    pub witness: Option<u64>,
}

/// The reads from PostgreSQL and NATS that updating a boundary needs.
pub trait Surveyor {
    /// Reads the stored checkpoint.
    fn checkpoint(&self) -> impl Future<Output = Result<Option<Checkpoint>, Fault>>;

    /// Waits until the checkpoint may have changed since it was last read.
    fn checkpoint_changed(&self) -> impl Future<Output = ()>;

    /// Reads the limits. They include the row of every event that was published before.
    fn survey(&self) -> impl Future<Output = Result<Survey, Fault>>;

    /// Reads the ids for [`Boundary::except`], or fails if NATS has lost dead letters since this checkpoint.
    fn dead_letters_in_broker(&self, checkpoint: &Checkpoint) -> impl Future<Output = Result<Vec<String>, Fault>>;
}

impl Boundary {
    /// Parses the stored form. A boundary that this release cannot parse covers nothing, and is computed again.
    #[must_use]
    pub fn from_json(json: Option<&str>, settled_to: u64) -> Self {
        serde_json::from_str(json.unwrap_or("{}")).map(|read| Self { settled_to, ..read }).unwrap_or_default()
    }

    /// Returns the stored form, which lacks [`settled_to`](Self::settled_to).
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::json!(self).to_string()
    }

    /// Returns whether the boundary should be updated: there is none yet, or the floor has passed it, so that pages are
    /// kept only because the boundary does not cover them.
    ///
    /// # Errors
    ///
    /// Any fault of the database.
    pub async fn is_due(journal: &dyn Journal) -> Result<bool, Fault> {
        let Some((boundary, floor)) = journal.boundary().await? else { return Ok(false) };
        Ok(boundary.limits.is_none() || boundary.is_outdated || floor > boundary.settled_to + 1)
    }

    /// Reads the limits of the tables, and stores them once the checkpoint's snapshot shows all rows within them.
    /// Stores nothing if the checkpoint records a gap (possibly missing events) or changes its timeline meanwhile.
    ///
    /// # Errors
    ///
    /// Any fault of a server. The call can then be repeated.
    pub async fn draw(journal: &dyn Journal, servers: &impl Surveyor) -> Result<(), Fault> {
        let Some(Checkpoint { confirmed, stream: Some(before), gap: None, .. }) = servers.checkpoint().await? else {
            return Ok(());
        };
        // After a loss, the entry numbers of a record-only journal are ahead of the stream's sequences.
        let record_end = journal.head().await?.filter(|head| head.is_record_only).map(|head| head.end);
        let settled_to = record_end.unwrap_or(before.last_sequence);
        let Survey { limits, witness } = servers.survey().await?;
        // The limits stay valid only without a gap, on the same timeline, and for the same stream.
        let is_still_valid = |later: &Checkpoint| {
            later.gap.is_none()
                && later.confirmed.history == confirmed.history
                && later.stream.as_ref().is_some_and(|stream| stream.created == before.created)
        };
        loop {
            let Some(later) = servers.checkpoint().await?.filter(is_still_valid) else { return Ok(()) };
            // Everything that is visible in the checkpoint's snapshot is published.
            let are_rows_published =
                witness.is_none_or(|witness| later.visible.as_ref().is_some_and(|visible| visible.shows(witness)));
            if are_rows_published {
                let except = servers.dead_letters_in_broker(&later).await?.into_iter().collect();
                let drawn = Self { settled_to, limits: Some(limits), except, inherited: None, is_outdated: false };
                return journal.change(JournalChange::Boundary(Some(drawn))).await;
            }
            servers.checkpoint_changed().await;
        }
    }
}
