//! Queries that tell a catch-up which outbox rows it may have to publish. A catch-up runs after the slot was lost, and
//! publishes the missed events from the table.
//!
//! The relay's checkpoint (its stored position) includes an MVCC snapshot. A row that is visible in this snapshot is
//! "certainly stored": its event is known to be in the stream. The queries list the ids of the other rows, and detect
//! the cases in which event ids or transaction ids cannot be trusted, as after a restore. A "published" row is one that
//! passes the publication's row `filter`.

pub(crate) mod order;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use tokio::time::{Instant, sleep, timeout};
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow};
use waljet_event::Timestamp;
use waljet_fault::{Code, Fault};
use waljet_pipeline::{ColumnZone, Visible};

use crate::connect::control_connection::ControlConnection;
use crate::connect::control_connection::long_read::LongRead;
use crate::connect::lazy_connection::{ConnectionGuard, LazyConnection};
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, optional, parsed, text};
use crate::error::{CATCH_UP, OPEN_TRANSACTION, hint_grant, timed_out};
use crate::options::TableName;
use crate::outbox::time_zone::instant_sql;
use crate::outbox::writer;
use crate::setup::slot::waits::{WAIT_REPORT_INTERVAL, Wait, session_name};
use crate::sql::quote_ident;

/// How often to check whether transactions have ended.
const WRITER_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long a statement that reads a whole table may take until its next row.
pub(crate) const NEXT_ROW_TIMEOUT: Duration = Duration::from_secs(3600);

/// A session that its clones share, to read one table after another. It begins at the first query.
#[derive(Clone, Debug)]
pub struct RowSession(Arc<(ConnectOptions, LazyConnection)>);

impl RowSession {
    /// Creates the session without connecting.
    #[must_use]
    pub fn new(connect: &ConnectOptions) -> Self {
        Self(Arc::new((connect.clone(), LazyConnection::default())))
    }

    async fn acquire(&self) -> Result<ConnectionGuard<'_>, Fault> {
        let (connect, connection) = &*self.0;
        connection.acquire(ControlConnection::connect(connect)).await
    }
}

/// The table to read, and its columns.
#[derive(Clone, Debug)]
pub struct RowOptions {
    /// The database.
    pub session: RowSession,
    /// The outbox table.
    pub table: TableName,
    /// The column with the event id.
    pub id: String,
    /// The column with the time of the insert, if there is one.
    pub created_at: Option<String>,
    /// The zone of that column.
    pub zone: ColumnZone,
    /// The column with the row's transaction, and the transactions that are certainly stored, if both are known.
    pub stored: Option<(String, Visible)>,
}

/// Reads id and time of the rows that are not certainly stored.
pub async fn rows_not_stored(options: &RowOptions, mut each: impl FnMut(&str, Option<Timestamp>)) -> Result<(), Fault> {
    let (id, rows) = (quote_ident(&options.id), options.rows_not_stored(None));
    let sql = format!("SELECT {id}::text AS id, {} AS created FROM {rows}", options.created_micros());
    options.read(&sql, |row| each(text(row, "id"), created_at(row))).await
}

/// Returns whether [`reusable_ids`] would find a row.
pub fn has_reusable_ids(options: &RowOptions) -> BoxFuture<'_, Result<bool, Fault>> {
    Box::pin(async move {
        let rows = options.rows_not_stored(Some(&options.is_no_uuid()));
        options.is_true(&format!("EXISTS (SELECT FROM {rows})")).await
    })
}

/// Reads id and time of the rows that are not certainly stored and whose ids are not UUIDs, oldest first. If a database
/// lost transactions and its ids are numbers, new rows get the ids of lost rows.
pub async fn reusable_ids(options: &RowOptions, mut each: impl FnMut(&str, Option<Timestamp>)) -> Result<(), Fault> {
    let (id, rows) = (quote_ident(&options.id), options.rows_not_stored(Some(&options.is_no_uuid())));
    let sql = format!("SELECT {id}::text AS id, {} AS created FROM {rows} ORDER BY 2", options.created_micros());
    options.read(&sql, |row| each(text(row, "id"), created_at(row))).await
}

/// Finds an id that several published rows share, at least one of which is not certainly stored. UUIDs are skipped.
pub fn repeated_id<'a>(
    options: &'a RowOptions,
    filter: Option<&'a str>,
) -> BoxFuture<'a, Result<Option<String>, Fault>> {
    Box::pin(async move {
        let (id, table) = (quote_ident(&options.id), options.table.quoted());
        let (published, rows) = (filter.unwrap_or("true"), options.rows_not_stored(Some(&options.is_no_uuid())));
        // Group by the exact bytes, even if the column's type or collation treats different spellings as equal.
        let sql = format!(
            "SELECT {id}::text COLLATE \"C\" AS id FROM {table} \
             WHERE ({published}) AND {id} IN (SELECT {id} FROM {rows}) GROUP BY 1 HAVING count(*) > 1 LIMIT 1"
        );
        Ok(options.first_row(&sql).await?.map(|row| text(&row, "id").to_owned()))
    })
}

/// Returns whether the database may have reused transaction ids that the checkpoint's snapshot shows as finished, so
/// that new rows would wrongly count as stored. This happens after a restore to a time before the snapshot.
///
/// There are two signs: a row counts as stored although it was inserted after `at`, or one of those transaction ids has
/// not finished yet. Without columns for the transaction and the time of the insert, reuse cannot be ruled out.
pub fn may_reuse_xids(options: &RowOptions, at: Timestamp) -> BoxFuture<'_, Result<bool, Fault>> {
    Box::pin(async move {
        let has_time = options.created_at.is_some() && options.zone != ColumnZone::Unknown;
        let Some((xid, stored)) = options.stored.as_ref().filter(|_| has_time) else { return Ok(true) };
        let (table, created) = (options.table.quoted(), options.created_micros());
        let later_rows = format!(
            "SELECT FROM {table} WHERE {} AND {created} > {}",
            writer::is_stored(xid, stored),
            at.unix_micros()
        );
        options.is_true(&format!("{} OR EXISTS ({later_rows})", writer::shows_unfinished(stored))).await
    })
}

/// Waits until all current writers of some tables have ended. Then their rows are visible or rolled back.
///
/// # Errors
///
/// A transaction has not ended within `limit`, or any fault of the connection.
///
/// # Cancel safety
///
/// May be cancelled.
pub fn wait_for_writers<'a>(
    connect: &'a ConnectOptions,
    tables: &'a [&'a TableName],
    limit: Duration,
) -> BoxFuture<'a, Result<(), Fault>> {
    Box::pin(async move { until_writers_end(&ControlConnection::connect(connect).await?, tables, limit).await })
}

/// Like [`wait_for_writers`], in a session that exists.
pub(crate) async fn until_writers_end(
    control: &ControlConnection,
    tables: &[&TableName],
    limit: Duration,
) -> Result<(), Fault> {
    let mut wait = Wait::default();
    let report = |who: &str, table: &TableName| {
        let what = format!("waiting for {who}, which has written to {table}");
        wait.report(Fault::new(OPEN_TRANSACTION, what).hint("wait for that transaction, or end it"));
    };
    let Some((who, index)) = remaining_writer(control, tables, limit, report).await? else { return Ok(()) };
    Err(unfinished_writer(CATCH_UP, &who, tables[index], limit))
}

/// Like [`until_writers_end`], for routine work in the background. No event waits for it, so the wait is not logged.
pub(crate) async fn until_writers_end_quietly(control: &ControlConnection, tables: &[&TableName]) -> Result<(), Fault> {
    let Some((who, index)) = remaining_writer(control, tables, NEXT_ROW_TIMEOUT, |_, _| {}).await? else {
        return Ok(());
    };
    Err(unfinished_writer(OPEN_TRANSACTION, &who, tables[index], NEXT_ROW_TIMEOUT))
}

fn unfinished_writer(code: Code, who: &str, table: &TableName, limit: Duration) -> Fault {
    let what = format!("{who} has written to {table} and did not end within {} s", limit.as_secs());
    Fault::new(code, what).hint("commit or end that transaction, then try again")
}

/// Waits for the present writers of some tables. Returns `None` when all have ended, or the name of one that is still
/// open after `limit`, with the index of its table. During a long wait, `report` is called with such a writer.
async fn remaining_writer(
    control: &ControlConnection,
    tables: &[&TableName],
    limit: Duration,
    mut report: impl FnMut(&str, &TableName),
) -> Result<Option<(String, usize)>, Fault> {
    let (who, listed) = (session_name("held.pid"), TableName::listed(tables.iter().copied()));
    // An insert holds `RowExclusiveLock` on the table until its transaction ends. So `pg_locks` shows every writer,
    // even a prepared transaction, which has no session.
    let writers = format!(
        "SELECT virtualtransaction AS id, coalesce({who}, 'a prepared transaction') AS who, listed.place - 1 AS index \
         FROM (SELECT *, unnest(relation || ARRAY(SELECT relid::oid FROM pg_partition_ancestors(relation))) AS written \
           FROM pg_locks WHERE locktype = 'relation' AND mode = 'RowExclusiveLock' AND granted \
           AND database = (SELECT oid FROM pg_database WHERE datname = current_database())) held \
         JOIN {listed} listed ON listed.oid = written"
    );
    let began = Instant::now();
    // Both maps lead from the id of a transaction to its description and its table.
    let mut previous_writers: Option<HashMap<String, (String, usize)>> = None;
    loop {
        let mut open_writers = HashMap::new();
        for row in control.rows("find transactions that write to the table", &writers).await? {
            let writer = (text(&row, "who").to_owned(), parsed::<usize>(&row, "index")?);
            open_writers.insert(text(&row, "id").to_owned(), writer);
        }
        if let Some(before) = &previous_writers {
            // Wait only for the writers that the first poll has found.
            open_writers.retain(|id, _| before.contains_key(id));
        }
        let Some((who, index)) = open_writers.values().min().cloned() else { return Ok(None) };
        if began.elapsed() >= limit {
            return Ok(Some((who, index)));
        }
        if began.elapsed() >= WAIT_REPORT_INTERVAL {
            report(&who, tables[index]);
        }
        previous_writers = Some(open_writers);
        sleep(WRITER_POLL_INTERVAL).await;
    }
}

/// Returns whether a table has rows that are stored according to their `xid8` column, but were written later by another
/// transaction.
///
/// If such a row was updated, its event is stored. If it was copied from another cluster, its event may be missing,
/// because the number in the column has no meaning here. Only a comparison with the ids in the stream shows this.
pub fn has_copied_rows(options: &RowOptions) -> BoxFuture<'_, Result<bool, Fault>> {
    Box::pin(async move {
        let Some((xid, stored)) = &options.stored else { return Ok(false) };
        let table = options.table.quoted();
        options.is_true(&format!("EXISTS (SELECT FROM {table} WHERE {})", writer::written_again(xid, stored))).await
    })
}

/// Returns the `WHERE` clause for published rows that are not certainly stored.
pub(crate) fn not_stored(stored: Option<&(String, Visible)>, filter: Option<&str>) -> String {
    let stored = stored.filter(|(_, stored)| !stored.is_nothing());
    let stored = stored.map(|(xid, stored)| format!("{} IS NOT TRUE", writer::is_stored(xid, stored)));
    let conditions: Vec<String> = stored.into_iter().chain(filter.map(|filter| format!("({filter})"))).collect();
    if conditions.is_empty() { String::new() } else { format!(" WHERE {}", conditions.join(" AND ")) }
}

/// Returns the time in a column in microseconds since 1970, as SQL. A time that is infinite, or too late for that,
/// counts as none. A `timestamp` is read as UTC, which suffices to compare it with other values of the same column.
pub(crate) fn micros(column: Option<&str>) -> String {
    instant_micros(column, &ColumnZone::Exact)
}

/// Like [`micros`], for a comparison with a clock. A time in an unknown zone counts as none.
pub(super) fn instant_micros(column: Option<&str>, zone: &ColumnZone) -> String {
    match column.map(|column| instant_sql(column, zone)) {
        Some(column) => {
            format!(
                "CASE WHEN isfinite({column}) \
                 AND {column} < '200000-01-01' THEN (extract(epoch FROM {column}) * 1000000)::bigint END"
            )
        }
        None => "NULL::bigint".to_owned(),
    }
}

pub(super) fn created_at(row: &SimpleQueryRow) -> Option<Timestamp> {
    optional(row, "created").and_then(|text| text.parse().ok()).map(Timestamp::from_unix_micros)
}

impl RowOptions {
    /// Reads the ids of the rows that meet an SQL condition and are not certainly stored.
    pub async fn ids(&self, condition: &str, mut each: impl FnMut(&str)) -> Result<(), Fault> {
        let sql =
            format!("SELECT {}::text AS id FROM {}", quote_ident(&self.id), self.rows_not_stored(Some(condition)));
        self.read(&sql, |row| each(text(row, "id"))).await
    }

    /// Reads the id of each row, with the transaction in its column `xid`.
    pub async fn writers(&self, xid: &str, mut each: impl FnMut(&str, u64)) -> Result<(), Fault> {
        let (id, xid) = (quote_ident(&self.id), quote_ident(xid));
        let sql = format!("SELECT {id}::text AS id, {xid}::text AS xid FROM {}", self.table.quoted());
        self.read(&sql, |row| text(row, "xid").parse().into_iter().for_each(|xid| each(text(row, "id"), xid))).await
    }

    /// Returns the table, with the `WHERE` clause for rows that meet a condition and are not certainly stored.
    pub(super) fn rows_not_stored(&self, condition: Option<&str>) -> String {
        format!("{}{}", self.table.quoted(), not_stored(self.stored.as_ref(), condition))
    }

    /// Returns the condition that the id is not a UUID, either by its type or as text.
    fn is_no_uuid(&self) -> String {
        let id = quote_ident(&self.id);
        format!(
            "pg_typeof({id}) <> 'uuid'::regtype AND {id}::text COLLATE \"C\" NOT LIKE \
             '________-____-____-____-____________'"
        )
    }

    fn created_micros(&self) -> String {
        instant_micros(self.created_at.as_deref(), &self.zone)
    }

    /// Runs a query that may read the whole table.
    pub(super) async fn read(&self, sql: &str, mut each: impl FnMut(&SimpleQueryRow)) -> Result<(), Fault> {
        let control = self.session.acquire().await?;
        let (context, cursors) = (format!("read the rows of {}", self.table), [sql.to_owned()]);
        let read = LongRead { context: &context, tables: &[&self.table], cursors: &cursors, ..LongRead::default() };
        control.long_read(read).await.map_err(|fault| self.hint_select(fault))?;
        let mut rows = Box::pin(control.fetch_all(&context).await?);
        while let Some(message) =
            timeout(NEXT_ROW_TIMEOUT, rows.next()).await.map_err(|_| timed_out(&context, NEXT_ROW_TIMEOUT))?
        {
            if let SimpleQueryMessage::Row(row) =
                message.map_err(|error| self.hint_select(control.failed(&context, error)))?
            {
                each(&row);
            }
        }
        control.keep_open();
        Ok(())
    }

    /// Like [`read`](Self::read), for a query with at most one row.
    async fn first_row(&self, sql: &str) -> Result<Option<SimpleQueryRow>, Fault> {
        let control = self.session.acquire().await?;
        let rows = control.scan(&format!("read the rows of {}", self.table), &self.table, sql.to_owned()).await;
        Ok(rows.inspect(|_| control.keep_open()).map_err(|fault| self.hint_select(fault))?.pop())
    }

    async fn is_true(&self, condition: &str) -> Result<bool, Fault> {
        Ok(self.first_row(&format!("SELECT {condition} AS found")).await?.is_some_and(|row| flag(&row, "found")))
    }

    /// Adds a hint with the missing privilege, if that is the fault.
    fn hint_select(&self, fault: Fault) -> Fault {
        hint_grant(fault, "SELECT", &self.table.quoted(), self.session.0.0.user())
    }
}
