//! Reads a round in the order of its commits, and removes the commit numbers that no relay needs any more.
//!
//! A trigger notes each transaction that inserts into a polled table in `waljet.commit_order`, where it draws a number at
//! its commit. A round is read in that order only if the sequence column would give another one: see [`super::counts`].

use waljet_fault::Fault;
use waljet_pipeline::poll::{POLLED, Range, Section};

use super::counts::commit_number;
use super::database::{OpenTable, PolledDatabase};
use super::rows::{ended_between, is_visible, snapshot};
use crate::connect::row::{flag, optional};
use crate::sql::{quote_ident, quote_literal};

/// How many numbers are removed at a time. The renewal of the lease waits meanwhile.
const REMOVED_AT_ONCE: u64 = 100_000;

impl OpenTable {
    /// Returns the query that divides a round into sections. `parts` has the rows of each transaction, at most `width` of
    /// them in one row.
    pub(super) fn sections_by_commit_sql(&self, range: Range<'_>, width: u64) -> String {
        let (xid, sequence) = (quote_ident(&self.table.xid), quote_ident(&self.table.sequence));
        format!(
            "WITH parts AS MATERIALIZED (SELECT min(s) AS first, max(s) AS last, count(*) AS rows, x::text::bigint AS x, \
               {} AS number FROM (SELECT {sequence}::bigint AS s, {xid} AS x FROM {} WHERE {} OFFSET 0) new \
               GROUP BY new.x, s / {width}) \
             SELECT min(number) AS first_commit, (min(ARRAY[number, first]))[2] AS first, max(number) AS last_commit, \
               (max(ARRAY[number, last]))[2] AS last, min(x) AS oldest, max(x) AS newest, sum(rows) AS rows \
             FROM (SELECT *, sum(rows) OVER (ORDER BY number, first) AS total FROM parts WHERE number IS NOT NULL) ordered \
             GROUP BY div(total - 1, {width}) ORDER BY 1, 2",
            commit_number("new.x", &format!("'{}'::oid", self.layout.table)),
            self.table.name.quoted(),
            self.ended_between(&snapshot(range.after), &snapshot(range.up_to))
        )
    }

    /// Returns the `FROM` clause for the rows of a round or of a section, with their commit number as `waljet_number`. It
    /// finds the transactions first, and then the rows of each in the index on (xid, sequence).
    pub(super) fn rows_by_commit_sql(&self, range: Range<'_>, section: Option<&Section>) -> String {
        let (xid, sequence) = (quote_ident(&self.table.xid), quote_ident(&self.table.sequence));
        let (after, up_to) = (snapshot(range.after), snapshot(range.up_to));
        let (transactions, rows) = match section {
            None => (ended_between("xid", &after, &up_to), String::new()),
            Some(Section { places, xids, .. }) => {
                let ((first_commit, first), (last_commit, last)) = (places.start(), places.end());
                let bound = |commit, value, open| {
                    format!("CASE waljet_number WHEN {commit} THEN '{value}'::bigint ELSE '{open}'::bigint END")
                };
                (
                    format!(
                        "xid BETWEEN '{}' AND '{}' AND number BETWEEN {first_commit} AND {last_commit} \
                         AND NOT pg_visible_in_snapshot(xid, {after})",
                        xids.start(),
                        xids.end()
                    ),
                    format!(
                        " AND {sequence} BETWEEN {} AND {}",
                        bound(first_commit, first, i64::MIN),
                        bound(last_commit, last, i64::MAX)
                    ),
                )
            }
        };
        format!(
            "(SELECT xid AS waljet_transaction, number AS waljet_number FROM waljet.commit_order \
               WHERE outbox = '{}' AND {transactions}) noted, \
             LATERAL (SELECT *, ctid FROM {} WHERE {xid} = waljet_transaction{rows} AND {} OFFSET 0) new",
            self.layout.table,
            self.table.name.quoted(),
            is_visible(&xid, &up_to)
        )
    }
}

impl PolledDatabase {
    /// Removes the numbers of the transactions that the checkpoints of all polling relays have passed.
    pub(super) async fn remove_commit_numbers(&self) -> Result<(), Fault> {
        let last = self.state().removal.last.clone();
        // The reader may ask for a further removal while this one runs.
        if !std::mem::take(&mut self.state().removal.is_due) {
            return Ok(());
        }
        let sql = format!(
            "WITH removed AS (DELETE FROM waljet.commit_order WHERE ctid = ANY (ARRAY( \
               SELECT ctid FROM waljet.commit_order WHERE xid >= {0} AND xid < (SELECT pg_snapshot_xmin(snapshot::pg_snapshot) \
                 FROM waljet.checkpoint WHERE publication = '{POLLED}' ORDER BY 1 LIMIT 1) \
               ORDER BY xid LIMIT {REMOVED_AT_ONCE})) RETURNING xid) \
             SELECT max(xid::text::bigint) AS last, EXISTS (SELECT FROM waljet.commit_order WHERE xid >= {0}) AS had_rows \
             FROM removed",
            quote_literal(&last)
        );
        let Some(row) = self.own_rows("remove old commit numbers", &sql).await?.pop() else { return Ok(()) };
        let removal = &mut self.state().removal;
        removal.last = optional(&row, "last").unwrap_or(last);
        removal.is_due |= flag(&row, "had_rows");
        Ok(())
    }
}
