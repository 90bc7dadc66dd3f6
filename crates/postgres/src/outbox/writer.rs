//! SQL conditions that decide, from MVCC transaction ids, whether a row's event is certainly stored in the stream. That
//! is so if the row is visible in the snapshot that the relay has recorded with its position.
//!
//! Two columns name the transaction of a row, and neither is sufficient alone:
//!
//! - A column of type `xid8` contains the transaction that inserted the row. But if the row was restored or replicated
//!   from another cluster, the number belongs to that cluster and has no meaning here.
//! - The system column `xmin` contains the transaction that wrote the row in this cluster. But it has only the last 32
//!   bits. After a savepoint it is a subtransaction, which no snapshot lists. And it changes if the row is updated or
//!   moved to another partition, or if the table is rewritten.
//!
//! | the row | `xid8` column | `xmin` |
//! | --- | --- | --- |
//! | was inserted here | the transaction | the same transaction |
//! | was inserted here after a savepoint | the transaction | a later one, from the time when the first was open |
//! | was updated, moved or rewritten here | the transaction that inserted it | any later transaction |
//! | comes from another cluster | any number | the transaction that copied it to this cluster |

use waljet_pipeline::Visible;

use crate::sql::{quote_ident, quote_literal};

/// A snapshot, as SQL.
pub(crate) struct SqlSnapshot(String);

impl SqlSnapshot {
    pub(crate) fn new(text: &str) -> Self {
        Self(format!("{}::pg_snapshot", quote_literal(text)))
    }

    /// Returns the condition that the oldest open transaction of the snapshot, or a later one, wrote the row in this
    /// cluster.
    pub(crate) fn written_since(&self) -> String {
        self.written_from_bound("xmin")
    }

    /// Returns the condition that a transaction after the snapshot wrote the row in this cluster.
    fn written_after(&self) -> String {
        self.written_from_bound("xmax")
    }

    /// Returns the condition that the row's `xmin` lies between a bound of the snapshot (`limit` is `"xmin"` or
    /// `"xmax"`) and the next transaction id. The upper end excludes frozen rows, whose old 32-bit `xmin` can seem to
    /// be in the future after a wraparound.
    fn written_from_bound(&self, limit: &str) -> String {
        let next = "FROM pg_snapshot_xmax(pg_current_snapshot()) AS next";
        let limit = format!("pg_snapshot_{limit}({})::text::bigint", self.0);
        // Compare ages, since 32-bit ids have no order. `age()` counts from an id that is fixed for our whole
        // transaction, so newer transactions have a negative age. The range therefore starts at the age of the next id,
        // not at zero, and is as long as the distance from the bound to the next id.
        format!(
            "age(xmin) BETWEEN (SELECT age(next::xid) {next}) \
             AND (SELECT least(age(next::xid) + next::text::bigint - {limit}, 2147483647) {next})"
        )
    }

    /// Returns the condition that transaction `xid` is visible in the snapshot.
    fn shows(&self, xid: &str) -> String {
        format!("pg_visible_in_snapshot({xid}, {})", self.0)
    }

    /// Returns the condition for rows that may be deleted, because their events are stored. That is so for rows written
    /// before the snapshot's oldest open transaction. A newer row qualifies only if its column `xid` is visible in the
    /// snapshot and agrees with `xmin`, which rules out a number from another cluster.
    pub(crate) fn is_deletable(&self, xid: Option<&str>) -> String {
        let (since, after) = (self.written_since(), self.written_after());
        let Some(xid) = xid.map(quote_ident) else { return format!("NOT {since}") };
        let known = format!("{xid} >= pg_snapshot_xmin({}) AND {} AND NOT {after}", self.0, self.shows(&xid));
        format!("{xid} IS NOT NULL AND (NOT {since} OR {known})")
    }
}

/// Returns the condition for rows that are certainly stored: because of their `xid8` column, or because they are old
/// enough.
pub(crate) fn is_stored(xid: &str, stored: &Visible) -> String {
    let snapshot = SqlSnapshot::new(&stored.snapshot);
    format!("({} OR NOT {})", snapshot.shows(&quote_ident(xid)), snapshot.written_since())
}

/// Returns the condition for rows that are stored according to their `xid8` column, but whose `xmin` is another
/// transaction that was open at the snapshot or began after it. These rows were updated, or copied from another
/// cluster.
pub(crate) fn written_again(xid: &str, stored: &Visible) -> String {
    let (snapshot, xid) = (SqlSnapshot::new(&stored.snapshot), quote_ident(xid));
    format!(
        "{} AND {xid}::xid <> xmin AND {} \
         AND ({} OR xmin = ANY (ARRAY(SELECT open::xid FROM pg_snapshot_xip({}) AS open)))",
        snapshot.shows(&xid),
        snapshot.written_since(),
        snapshot.written_after(),
        snapshot.0
    )
}

/// Returns the condition that a snapshot treats as finished a transaction that has not ended yet. In that case, the
/// snapshot was taken before a restore or on another cluster.
pub(crate) fn shows_unfinished(stored: &Visible) -> String {
    let snapshot = SqlSnapshot::new(&stored.snapshot);
    format!(
        "pg_snapshot_xmax(pg_current_snapshot()) < pg_snapshot_xmax({}) \
         OR EXISTS (SELECT FROM pg_snapshot_xip(pg_current_snapshot()) AS open WHERE {})",
        snapshot.0,
        snapshot.shows("open")
    )
}
