//! Reads the *limit* of an outbox table: the highest values of its sequence and time columns (high watermarks).
//!
//! The relay stores the limits with its journal (the index of published events). A catch-up, which publishes missing
//! events from the table, then uses them to tell old rows from missing events: a row within the limit was published,
//! even if its message has since expired from the stream.
//!
//! [`AgeColumns`] finds the columns that show a row's age, and builds the SQL on them. [`survey_tables`] reads the
//! limits of all tables.

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;
use waljet_pipeline::journal::{Limit, Survey, TableLimits};
use waljet_pipeline::restore::catch_up::RowAge;
use waljet_pipeline::{ColumnZone, OutboxTable, Visible};

use super::row::{RowOptions, instant_micros, micros, until_writers_end_quietly};
use super::writer::{SqlSnapshot, shows_unfinished};
use crate::connect::control_connection::ControlConnection;
use crate::connect::control_connection::long_read::LongRead;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, optional, parsed, text};
use crate::options::{SourceOptions, TableName};
use crate::sql::{quote_ident, quote_literal};

/// How many tables a survey reads, and locks, in one transaction.
const TABLES_PER_READ: usize = 50;

/// The columns of a table that show the age of a row. Columns with an unusual type are ignored.
#[derive(Clone, Debug)]
pub struct AgeColumns {
    table: TableName,
    sequence: Option<String>,
    pub(crate) created_at: Option<String>,
    zone: ColumnZone,
    xid: Option<String>,
    /// Whether the role may read all rows of the table.
    pub(crate) is_readable: bool,
    /// Whether sequence values only increase: no session can reserve values for later inserts, as it does with a
    /// sequence cache or an ORM's blocks.
    counts_up: bool,
}

impl AgeColumns {
    /// Looks up the configured columns of each table.
    pub fn of<'a>(
        connect: &'a ConnectOptions,
        tables: &'a [(&'a OutboxTable, &'a TableName)],
    ) -> BoxFuture<'a, Result<Vec<Self>, Fault>> {
        Box::pin(async move { Self::read(&ControlConnection::connect(connect).await?, tables).await })
    }

    pub(crate) async fn read(
        control: &ControlConnection,
        tables: &[(&OutboxTable, &TableName)],
    ) -> Result<Vec<Self>, Fault> {
        // A subquery for the name of a configured column, which is NULL unless it exists with one of these types.
        let find = |column: &str, types: &str| {
            format!(
                "(SELECT attname FROM pg_attribute WHERE attrelid = c.oid AND attname = listed.{column} \
                 AND atttypid = ANY ('{{{types}}}'::regtype[])) AS {column}"
            )
        };
        // `counts_up`: the column owns a sequence that has no cache, increases by 1, and does not cycle. The `LEFT JOIN`
        // returns a row even if the table does not exist.
        let sql = format!(
            "SELECT {}, {}, {}, has_table_privilege(c.oid, 'SELECT') AND has_schema_privilege(relnamespace, 'USAGE') \
             AND NOT (row_security_active(c.oid) AND current_setting('row_security') = 'off') AS is_readable, \
             EXISTS (SELECT FROM pg_depend JOIN pg_sequence ON seqrelid = objid \
               JOIN pg_attribute ON attrelid = refobjid AND attnum = refobjsubid \
               WHERE classid = 'pg_class'::regclass AND refclassid = classid AND refobjid = c.oid \
               AND attname = listed.sequence AND seqcache = 1 AND seqincrement = 1 AND NOT seqcycle OFFSET 0) AS counts_up \
             FROM (SELECT) one LEFT JOIN pg_class c ON c.oid = listed.oid",
            find("sequence", "int2,int4,int8"),
            find("created_at", "timestamptz,timestamp"),
            find("xid", "xid8"),
        );
        let mut listed = Vec::new();
        for (OutboxTable { columns, .. }, name) in tables {
            let names = [&columns.sequence, &columns.created_at, &columns.xid];
            listed.push((*name, names.map(|name| name.as_deref().unwrap_or_default())));
        }
        let rows =
            control.rows_of_each("read the columns of the outbox", ["sequence", "created_at", "xid"], listed, &sql);
        let mut all = Vec::new();
        for ((table, name), row) in tables.iter().zip(rows.await?.into_iter().flatten()) {
            let [sequence, created_at, xid] = ["sequence", "created_at", "xid"].map(|column| optional(&row, column));
            let [is_readable, counts_up] = ["is_readable", "counts_up"].map(|column| flag(&row, column));
            let zone = table.columns.created_at_zone.clone();
            all.push(Self { table: (*name).clone(), sequence, created_at, zone, xid, is_readable, counts_up });
        }
        Ok(all)
    }

    /// Returns the key of the table in [`TableLimits`]. It has the form `table (sequence column, time column)`.
    #[must_use]
    pub fn key(&self) -> String {
        format!("{} ({}, {})", self.table.quoted(), value(self.sequence.as_deref()), value(self.created_at.as_deref()))
    }

    /// Returns the table's limit. If the limit was read with other columns configured, only the value of the unchanged
    /// column is kept.
    #[must_use]
    pub fn limit_in(&self, limits: &TableLimits) -> Option<Limit> {
        let table = format!("{} (", self.table.quoted());
        let (columns, limit) = limits.iter().find_map(|(key, limit)| Some((key.strip_prefix(&table)?, *limit)))?;
        let same_sequence = columns.starts_with(&format!("{}, ", value(self.sequence.as_deref())));
        let same_time = columns.ends_with(&format!(", {})", value(self.created_at.as_deref())));
        match limit {
            Limit::Empty => Some(limit),
            Limit::Time(_) => same_time.then_some(limit),
            Limit::Sequence { last, created_at } => match (same_sequence, same_time) {
                (true, true) => Some(limit),
                (true, false) => self.counts_up.then_some(Limit::Sequence { last, created_at: None }),
                (false, true) => created_at.map(Limit::Time),
                (false, false) => None,
            },
        }
    }

    /// Returns the SQL condition that a row is newer than the table's limit, or `None` unless the table has a limit on
    /// its sequence column.
    #[must_use]
    pub fn is_beyond(&self, limits: &TableLimits) -> Option<String> {
        let Limit::Sequence { last, created_at } = limits.get(&self.key())? else { return None };
        let is_old = created_at.map(|time| format!(" AND {} <= {time}", micros(self.created_at.as_deref())));
        Some(format!("({} <= {last}{}) IS NOT TRUE", value(self.sequence.as_deref()), is_old.unwrap_or_default()))
    }

    /// Reads id and age of the rows that pass a filter, and whose events are not known to be in the stream.
    pub async fn ages(
        &self,
        (rows, filter): (&RowOptions, Option<&str>),
        snapshot: Option<&Visible>,
        mut each: impl FnMut(&str, RowAge),
    ) -> Result<(), Fault> {
        // A row is before the snapshot unless this cluster wrote it later, or the snapshot is from another cluster or
        // from before a restore.
        let is_before = |visible: &Visible| {
            let written_since = SqlSnapshot::new(&visible.snapshot).written_since();
            format!("NOT ({written_since} OR (SELECT {}))", shows_unfinished(visible))
        };
        let sql = format!(
            "SELECT {}::text AS id, {} AS sequence, {} AS created_at, {} AS inserted_at, {} AS xid, {} AS is_before \
             FROM {}",
            quote_ident(&rows.id),
            value(self.sequence.as_deref()),
            micros(self.created_at.as_deref()),
            instant_micros(self.created_at.as_deref(), &self.zone),
            value(self.xid.as_deref()),
            snapshot.map_or_else(|| "false".to_owned(), is_before),
            rows.rows_not_stored(filter)
        );
        let age = |row: &SimpleQueryRow| RowAge {
            sequence: text(row, "sequence").parse().ok(),
            created_at: text(row, "created_at").parse().ok(),
            inserted_at: text(row, "inserted_at").parse().ok(),
            xid: text(row, "xid").parse().ok(),
            is_before_snapshot: flag(row, "is_before"),
            is_of_new_table: false,
        };
        rows.read(&sql, |row| each(text(row, "id"), age(row))).await
    }

    /// Returns the query for the limit, which scans the whole table. A column gives no limit if any row has NULL in it.
    fn limit_sql(&self) -> String {
        format!(
            "SELECT count(*) = 0 AS is_empty, CASE WHEN count(sequence) = count(*) THEN max(sequence) END AS sequence, \
             CASE WHEN count(created_at) = count(*) THEN max(created_at) END AS created_at \
             FROM (SELECT {}::bigint AS sequence, {} AS created_at FROM {} OFFSET 0) ages",
            value(self.sequence.as_deref()),
            micros(self.created_at.as_deref()),
            self.table.quoted()
        )
    }

    fn limit(&self, row: &SimpleQueryRow) -> Option<Limit> {
        match ["sequence", "created_at"].map(|column| text(row, column).parse().ok()) {
            _ if flag(row, "is_empty") => Some(Limit::Empty),
            // Without a time, a sequence that can hand out lower values later says nothing about a row's age.
            [_, None] if !self.counts_up => None,
            [Some(last), created_at] => Some(Limit::Sequence { last, created_at }),
            [None, created_at] => created_at.map(Limit::Time),
        }
    }
}

/// Reads the limits of the tables that the role may read. Unless all are empty, it also commits a *witness*
/// transaction: a checkpoint that includes the witness is later than all rows within the limits.
pub fn survey_tables<'a>(
    source: &'a SourceOptions,
    tables: &'a [(&'a OutboxTable, &'a TableName)],
) -> BoxFuture<'a, Result<Survey, Fault>> {
    Box::pin(async move {
        let (control, mut limits) = (ControlConnection::connect(&source.connect).await?, TableLimits::new());
        let mut readable = AgeColumns::read(&control, tables).await?;
        readable.retain(|columns| columns.is_readable);
        let names: Vec<&TableName> = readable.iter().map(|columns| &columns.table).collect();
        // Wait for current writers before reading the limits. The slot may already have sent a transaction that is not
        // visible yet, for example while it waits for a standby, and the limits must include its rows.
        until_writers_end_quietly(&control, &names).await?;
        for (some, tables) in readable.chunks(TABLES_PER_READ).zip(names.chunks(TABLES_PER_READ)) {
            let queries: Vec<String> = some.iter().map(AgeColumns::limit_sql).collect();
            let context = "find the newest row of the outbox";
            let rows =
                control.long_read(LongRead { context, tables, queries: &queries, ..LongRead::default() }).await?;
            limits.extend(some.iter().zip(&rows).filter_map(|(one, row)| Some((one.key(), one.limit(row)?))));
        }
        // Wait again: an open transaction may hold a sequence value within a limit, and must commit before the witness
        // does.
        until_writers_end_quietly(&control, &names).await?;
        if limits.values().filter(|limit| **limit == Limit::Empty).count() == tables.len() {
            return Ok(Survey { limits, witness: None });
        }
        // The update writes enough WAL for an idle relay to store another checkpoint.
        let sql = format!(
            "UPDATE waljet.journal SET floor = floor WHERE slot = {}; SELECT pg_current_xact_id() AS witness",
            quote_literal(&source.slot)
        );
        Ok(Survey { limits, witness: Some(parsed(&control.row("write the journal", &sql).await?, "witness")?) })
    })
}

/// Returns a column as SQL, or `NULL` if there is none.
fn value(column: Option<&str>) -> String {
    column.map_or_else(|| "NULL".to_owned(), quote_ident)
}
