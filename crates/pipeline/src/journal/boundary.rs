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
}
