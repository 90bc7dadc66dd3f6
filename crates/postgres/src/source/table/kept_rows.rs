//! Has the server keep the selected rows of all tables, as one snapshot shows them. After that, no migration waits for
//! the reader, and none affects its rows.

use std::collections::VecDeque;

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;
use waljet_pgoutput::Oid;
use waljet_pipeline::{ColumnLayout, TableLayout};

use super::{ReplayRows, TableRows, times};
use crate::connect::control_connection::ControlConnection;
use crate::connect::control_connection::long_read::{Attempt, LongRead};
use crate::connect::row::{optional, parsed, text};
use crate::domains::resolved_atttypid;
use crate::error::{self, TABLE_MISSING};
use crate::options::TableName;
use crate::outbox::layout;
use crate::outbox::row::not_stored;
use crate::outbox::row::order::order_by;
use crate::sql::{quote_ident, quote_literal};

/// The rows to read.
#[derive(Clone, Copy)]
pub(super) enum Selection<'a> {
    CatchUp(&'a [TableRows]),
    Replay(&'a ReplayRows),
}

/// The queries for one table.
pub(super) struct TableQuery {
    layout: TableLayout,
    /// Returns the rows.
    select: String,
    /// Returns `rows`, their number, and [`latest`](KeptRows::latest).
    summary: String,
}

/// Rows that wait in the cursors of a session.
pub(super) struct KeptRows {
    /// The index of the cursor and the layout of each table that is not read yet.
    pub(super) remaining: VecDeque<(usize, TableLayout)>,
    /// The number of all rows.
    pub(super) count: u64,
    /// See [`times::latest_sql`].
    pub(super) latest: Vec<Option<String>>,
    /// The result of the statements that began the transaction.
    pub(super) first: Vec<SimpleQueryRow>,
}

impl<'a> Selection<'a> {
    fn tables(self) -> Vec<&'a TableName> {
        match self {
            Self::CatchUp(tables) => tables.iter().map(|rows| &rows.table).collect(),
            Self::Replay(rows) => rows.tables.iter().map(|table| &table.table).collect(),
        }
    }

    /// Returns the queries for the columns that the tables have once no migration is running.
    pub(super) async fn queries(self, control: &ControlConnection) -> Result<Vec<TableQuery>, Fault> {
        let mut queries = Vec::new();
        match self {
            Self::CatchUp(tables) => {
                for rows in tables {
                    let column = rows.sequence.as_ref().or(rows.created_at.as_ref());
                    let needed = rows.stored.iter().map(|(xid, _)| xid).chain(column).collect();
                    let order = order_by(column.map(String::as_str), rows.sequence.is_some());
                    let condition = not_stored(rows.stored.as_ref(), rows.filter.as_deref());
                    let from = format!("FROM {}{condition}", rows.table.quoted());
                    let layout = read_layout(control, &rows.table, needed).await?;
                    queries.push(TableQuery::new(layout, &from, &order, "NULL"));
                }
            }
            Self::Replay(rows) => {
                for table in &rows.tables {
                    let (from, latest) = (rows.source(table)?, times::latest_sql(table));
                    let layout = read_layout(control, &table.table, table.needed().collect()).await?;
                    queries.push(TableQuery::new(layout, &from, &quote_ident(&table.order), &latest));
                }
            }
        }
        Ok(queries)
    }

    /// Keeps the rows. `first` runs before any other statement takes the snapshot. Returns `None` if a table was
    /// rewritten after the snapshot was taken, which leaves that snapshot without use.
    pub(super) async fn try_keep(self, control: &ControlConnection, first: &str) -> Result<Option<KeptRows>, Fault> {
        let tables = self.tables();
        loop {
            let all = self.queries(control).await?;
            // The wait for a migration or for the snapshot may have been long.
            control.check_policies().await?;
            let queries: Vec<String> = all.iter().map(|table| table.summary.clone()).collect();
            let cursors: Vec<String> = all.iter().map(|table| table.select.clone()).collect();
            let read =
                LongRead { context: "read the table", tables: &tables, first, queries: &queries, cursors: &cursors };
            let attempt = control.try_long_read(read).await.map_err(|fault| {
                let names: Vec<String> = tables.iter().map(|table| table.quoted()).collect();
                error::hint_grant(fault, "SELECT", &names.join(", "), &control.role)
            });
            let mut rows = match attempt? {
                Attempt::Read(rows) => rows,
                Attempt::Yielded => continue,
                Attempt::Rewritten => return Ok(None),
            };
            let summaries = rows.split_off(rows.len().saturating_sub(all.len()));
            return Ok(Some(KeptRows {
                remaining: all.into_iter().map(|table| table.layout).enumerate().collect(),
                count: summaries.iter().map(|row| parsed::<u64>(row, "rows")).sum::<Result<_, _>>()?,
                latest: summaries.iter().map(|row| optional(row, "latest")).collect(),
                first: rows,
            }));
        }
    }

    /// Like [`try_keep`](Self::try_keep), for a transaction that takes a snapshot of its own.
    pub(super) async fn keep(self, control: &ControlConnection, first: &str) -> Result<KeptRows, Fault> {
        loop {
            if let Some(rows) = self.try_keep(control, first).await? {
                return Ok(rows);
            }
        }
    }
}

impl TableQuery {
    fn new(layout: TableLayout, from: &str, order: &str, latest: &str) -> Self {
        let names: Vec<String> = layout.columns.iter().map(|column| layout::select("", column)).collect();
        let select = format!("SELECT {} {from} ORDER BY {order}", names.join(", "));
        Self { layout, select, summary: format!("SELECT count(*) AS rows, {latest} AS latest {from}") }
    }
}

impl KeptRows {
    /// Returns a column of the first row that the transaction has returned.
    pub(super) fn first_value<T: std::str::FromStr>(&self, column: &str) -> Result<T, Fault> {
        parsed(self.first.first().ok_or_else(|| error::protocol("it sent no snapshot"))?, column)
    }
}

/// Waits for a running migration, and then reads a table's columns from the catalog.
async fn read_layout(
    control: &ControlConnection,
    table: &TableName,
    needed: Vec<&String>,
) -> Result<TableLayout, Fault> {
    let waited = control.wait_for_migration(table).await;
    let name = quote_literal(&table.quoted());
    let sql = format!(
        "SELECT a.attrelid, a.attname, {} FROM pg_attribute a WHERE a.attrelid = to_regclass({name}) \
         AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated IN ('', 's') ORDER BY a.attnum",
        resolved_atttypid()
    );
    let rows = control.rows("read the table's columns", &sql).await?;
    let Some(first) = rows.first() else {
        return Err(Fault::new(TABLE_MISSING, format!("table {table} does not exist")));
    };
    let columns: Vec<ColumnLayout> = rows.iter().map(layout::column).collect();
    if let Some(column) = needed.into_iter().find(|column| !columns.iter().any(|found| found.name == **column)) {
        let what = format!("table {table} has no column {column:?}, which this command needs");
        return Err(Fault::new(error::COLUMN_MISSING, what).hint(
            "set outbox.columns.sequence to a column that increases with each insert, outbox.columns.xid to a column of \
             type xid8 with the transaction, and outbox.columns.created_at to a column with the time; use \"\" if \
             there is none",
        ));
    }
    // This fault comes last, because those above say more.
    waited.map_err(|fault| error::hint_grant(fault, "SELECT", &table.quoted(), &control.role))?;
    Ok(layout::table(Oid(text(first, "attrelid").parse().unwrap_or(0)), table, columns))
}
