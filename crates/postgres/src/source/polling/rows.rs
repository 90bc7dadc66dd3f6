//! The queries with which a polling relay reads new rows from an outbox table.
//!
//! Each row stores the id of its transaction in an `xid8` column. A *round* reads the rows whose transactions ended
//! between two snapshots: `after`, the snapshot of the previous round, and `up_to`, a new one. A large round is divided
//! into *sections*, which are ranges of the table's sequence column. Both are read one page of rows at a time.

use std::collections::HashMap;
use std::sync::Arc;

use futures_util::StreamExt;
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow};
use waljet_fault::Remedy::Init;
use waljet_fault::{Fault, hint};
use waljet_pgoutput::{ColumnValue, Oid, Tuple};
use waljet_pipeline::ColumnLayout;
use waljet_pipeline::poll::{Range, Section, Wanted};
use waljet_pipeline::tables::SnapshotRange;

use super::database::OpenTable;
use super::tree::InheritanceTree;
use crate::connect::control_connection::ControlConnection;
use crate::connect::row::{parsed, text};
use crate::domains::resolved_atttypid;
use crate::error::{self, COLUMN_MISSING, TABLE_MISSING};
use crate::options::{PolledTable, TableName};
use crate::outbox::layout;
use crate::sql::{quote_ident, quote_literal};

/// Returns a snapshot as SQL.
pub(super) fn snapshot(text: &str) -> String {
    format!("{}::pg_snapshot", quote_literal(text))
}

/// Returns the `FROM` clause for the columns of the table with this OID.
fn attributes(oid: &str) -> String {
    format!("FROM pg_attribute WHERE attrelid = {oid} AND attnum > 0 AND NOT attisdropped")
}

/// Returns the query for [`OpenTable::fingerprint`], a text that changes whenever the table's columns change.
fn fingerprint(table: &PolledTable) -> String {
    fingerprint_of(&format!("to_regclass({})", quote_literal(&table.name.quoted())))
}

fn fingerprint_of(oid: &str) -> String {
    format!("SELECT array_agg((attrelid, attname, atttypid) ORDER BY attnum)::text AS fingerprint {}", attributes(oid))
}

impl OpenTable {
    /// Reads the columns and partitions of tables from the catalog. `before` is the result of the previous read.
    pub(super) async fn read_all(
        control: &ControlConnection,
        tables: &[&PolledTable],
        before: &[Arc<Self>],
    ) -> Result<Vec<Self>, Fault> {
        let sql = format!(
            "SELECT attrelid, attnum, attname, {}, \
             CASE WHEN row_number() OVER (ORDER BY attnum) = 1 THEN ({}) END AS fingerprint {} ORDER BY attnum",
            resolved_atttypid(),
            fingerprint_of("listed.oid"),
            attributes("listed.oid")
        );
        let listed: Vec<_> = tables.iter().map(|table| (&table.name, [])).collect();
        let columns = control.rows_of_each("read the columns of the outbox", [], listed, &sql).await?;
        let mut oids = Vec::new();
        for (table, rows) in tables.iter().zip(&columns) {
            oids.push((&table.name, [rows.first().map_or("0", |row| text(row, "attrelid"))]));
        }
        let trees = InheritanceTree::read_all(control, oids).await?;
        let before: HashMap<&TableName, &Self> = before.iter().map(|open| (&open.table.name, &**open)).collect();
        let all = tables.iter().zip(&columns).zip(trees);
        all.map(|((table, rows), tree)| Self::new(table, rows, tree, before.get(&table.name).copied())).collect()
    }

    /// Describes a table with these rows of `pg_attribute`. Fails if a required column is missing, or if an optional one
    /// was renamed since `before`. Dropping an optional column is allowed.
    fn new(
        table: &PolledTable,
        rows: &[SimpleQueryRow],
        tree: InheritanceTree,
        before: Option<&Self>,
    ) -> Result<Self, Fault> {
        let name = &table.name;
        let Some(first) = rows.first() else {
            return Err(Fault::new(TABLE_MISSING, format!("table {name} does not exist")).hint(hint!(
                "if it was renamed, set outbox.table to its new name; otherwise create it with {}",
                Init
            )));
        };
        let exists = |column: &str| rows.iter().any(|row| text(row, "attname") == column);
        let names = &table.columns;
        // `earlier` has the former names that the configuration allows for a column.
        let exists_under_any_name = |column: &str| {
            exists(column) || names.earlier.iter().any(|(now, earlier)| now == column && exists(earlier))
        };
        let oid = Oid(parsed(first, "attrelid")?);
        let renamed = match before {
            Some(before) if before.layout.table == oid => before.renamed_columns(table, rows),
            _ => Vec::new(),
        };
        let missing_event_column = names.required().chain(renamed).find(|column| !exists_under_any_name(column));
        let missing_polling_column = [&*table.xid, &table.sequence].into_iter().find(|column| !exists(column));
        if let Some(column) = missing_event_column.or(missing_polling_column) {
            return Err(Fault::new(COLUMN_MISSING, format!("table {name} has no column {column:?}"))
                .hint("correct [outbox.columns] and restart the relay, or give the column its old name again"));
        }
        let (mut columns, mut attnums) = (Vec::new(), Vec::new());
        for row in rows.iter().filter(|row| table.reads(text(row, "attname"))) {
            attnums.push(parsed(row, "attnum")?);
            columns.push(ColumnLayout {
                name: parsed(row, "attname")?,
                now: None,
                type_oid: Oid(parsed(row, "atttypid")?),
            });
        }
        let layout = layout::table(oid, name, columns);
        let fingerprint = parsed(first, "fingerprint")?;
        Ok(Self { table: table.clone(), layout, attnums, fingerprint, tree })
    }

    /// Returns the old names of the columns that have been renamed: `catalog`, the present rows of `pg_attribute`,
    /// still has their `attnum`, but under a name that the configuration does not know.
    fn renamed_columns(&self, table: &PolledTable, catalog: &[SimpleQueryRow]) -> Vec<&str> {
        let has_unknown_name = |attnum: &str| {
            catalog.iter().any(|row| text(row, "attnum") == attnum && !table.reads(text(row, "attname")))
        };
        let columns = self.layout.columns.iter().zip(&self.attnums);
        columns.filter(|(_, attnum)| has_unknown_name(attnum)).map(|(column, _)| column.name.as_str()).collect()
    }

    /// Returns the condition for the rows of transactions that [ended between](ended_between) two snapshots.
    pub(super) fn ended_between(&self, after: &str, up_to: &str) -> String {
        ended_between(&quote_ident(&self.table.xid), after, up_to)
    }

    /// Returns the query that divides a round's rows into sections of `width` sequence values. It needs no sort.
    pub(super) fn sections_sql(&self, range: Range<'_>, width: u64) -> String {
        if range.by_commit {
            return self.sections_by_commit_sql(range, width);
        }
        let (xid, sequence) = (quote_ident(&self.table.xid), quote_ident(&self.table.sequence));
        format!(
            "SELECT min(s) AS first, max(s) AS last, min(x) AS oldest, max(x) AS newest, count(*) AS rows, \
             0 AS first_commit, 0 AS last_commit \
             FROM (SELECT {sequence} AS s, {xid}::text::bigint AS x FROM {} WHERE {} OFFSET 0) new \
             GROUP BY s / {width} ORDER BY 1",
            self.table.name.quoted(),
            self.ended_between(&snapshot(range.after), &snapshot(range.up_to))
        )
    }

    /// Returns the query for one page of a round or of a section.
    fn page_sql(&self, range: Range<'_>, wanted: Wanted<'_>) -> String {
        let (xid, sequence) = (quote_ident(&self.table.xid), quote_ident(&self.table.sequence));
        let (after, up_to) = (snapshot(range.after), snapshot(range.up_to));
        let condition = match wanted.section {
            None => self.ended_between(&after, &up_to),
            // A large transaction may span many sections, as the oldest one of each. Comparing its id with `=` lets the
            // index on (xid, sequence) go straight to the section's rows. A range of ids would scan all of its rows.
            Some(Section { places, xids, .. }) => format!(
                "({xid} = '{oldest}' OR {xid} > '{oldest}' AND {xid} <= '{newest}') AND {sequence} BETWEEN {} AND {} \
                 AND NOT pg_visible_in_snapshot({xid}, {after}) AND {}",
                places.start().1,
                places.end().1,
                is_visible(&xid, &up_to),
                oldest = xids.start(),
                newest = xids.end(),
            ),
        };
        let mut names = self.layout.columns.iter().map(|column| &column.name);
        let list: Vec<String> = self.layout.columns.iter().map(|column| layout::select("", column)).collect();
        // The id breaks ties, because sequence values can repeat if a producer sets them. `+ 0` keeps the planner from
        // sorting by a scan of an index on the sequence column, which could read the whole table.
        let id =
            names.find(|name| **name == self.table.columns.id).map_or_else(|| "ctid".to_owned(), |id| quote_ident(id));
        let rows = if range.by_commit {
            format!("{} ORDER BY waljet_number,", self.rows_by_commit_sql(range, wanted.section))
        } else {
            format!("{} WHERE {condition} ORDER BY", self.table.name.quoted())
        };
        format!(
            "SELECT {} FROM {rows} {sequence} + 0, {id} OFFSET {} LIMIT {}",
            list.join(", "),
            wanted.offset,
            wanted.rows
        )
    }

    /// Reads a page of rows. Returns `None` if the table's columns have changed.
    pub(super) async fn rows(
        &self,
        control: &ControlConnection,
        context: &str,
        range: Range<'_>,
        wanted: Wanted<'_>,
    ) -> Result<Option<Vec<Tuple>>, Fault> {
        // The lock of the first query keeps the columns as they are until the second one has read them.
        let sql = format!("{}; {}", self.page_sql(range, wanted), fingerprint(&self.table));
        let mut messages = Box::pin(control.stream_promptly(context, &sql).await?);
        // The last row is the fingerprint, so each row is converted only when the next one has arrived. Rows beyond
        // the page's limit in bytes are read and discarded.
        let (mut rows, mut bytes, mut last) = (Vec::new(), 0, None);
        while let Some(message) = messages.next().await {
            if let SimpleQueryMessage::Row(next) = message.map_err(|error| control.failed(context, error))?
                && let Some(row) = last.replace(next).filter(|_| bytes < wanted.bytes)
            {
                let row = tuple(&row)?;
                bytes += row.data().len();
                rows.push(row);
            }
        }
        Ok(last.filter(|last| text(last, "fingerprint") == self.fingerprint).map(|_| rows))
    }
}

/// Returns the condition for the rows of transactions that ended between two snapshots. The column and the snapshots are
/// given as SQL.
///
/// Such a transaction either got its id between the snapshots, or was open in `after` and has ended in `up_to`.
/// Transactions that are open in both are left out, so that each poll does not scan their index entries again.
pub(super) fn ended_between(xid: &str, after: &str, up_to: &str) -> String {
    format!(
        "({xid} >= pg_snapshot_xmax({after}) AND {xid} < pg_snapshot_xmax({up_to}) OR {xid} = ANY (ARRAY( \
         SELECT ended FROM pg_snapshot_xip({after}) ended WHERE pg_visible_in_snapshot(ended, {up_to})))) AND {}",
        is_visible(xid, up_to)
    )
}

/// Returns the condition that a snapshot shows the transaction of a row.
pub(super) fn is_visible(xid: &str, snapshot: &str) -> String {
    format!("pg_visible_in_snapshot({xid}, {snapshot}) AND {}", is_of_this_cluster(xid))
}

/// A row restored from another cluster's dump may have a transaction id that this cluster only reaches later, and must not
/// count as new at that point. Such a row is recognized by its `xmin` being older than the id in its column. The bit mask
/// tests the sign of that difference, modulo 2^32.
fn is_of_this_cluster(xid: &str) -> String {
    format!("(age({xid}::xid)::bigint - age(xmin)) & 2147483648 = 0")
}

impl PolledTable {
    /// Returns the condition for the rows that no round after this snapshot reads.
    #[must_use]
    pub fn is_before(&self, last: &str) -> String {
        let xid = quote_ident(&self.xid);
        format!("pg_visible_in_snapshot({xid}, {}) OR NOT ({})", snapshot(last), is_of_this_cluster(&xid))
    }

    /// Returns the condition for the rows that a copy reads in a range.
    #[must_use]
    pub fn is_in(&self, range: SnapshotRange<'_>) -> String {
        match range.after {
            Some(after) => ended_between(&quote_ident(&self.xid), &snapshot(after), &snapshot(range.up_to)),
            None => self.is_before(range.up_to),
        }
    }
}

/// Converts a result row to the form in which the replication stream would have sent it.
fn tuple(row: &SimpleQueryRow) -> Result<Tuple, Fault> {
    let value = |index| Ok(row.try_get(index)?.map_or(ColumnValue::Null, |text| ColumnValue::Text(text.as_bytes())));
    (0..row.len()).map(value).collect::<Result<_, tokio_postgres::Error>>().map_err(error::protocol)
}
