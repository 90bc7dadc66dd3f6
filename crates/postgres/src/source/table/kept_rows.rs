//! Has the server keep the selected rows of all tables, as one snapshot shows them. After that, no migration waits for
//! the reader, and none affects its rows.

use std::collections::VecDeque;

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;
use waljet_pgoutput::{ColumnValue, Oid, Tuple};
use waljet_pipeline::{ColumnLayout, SourceChange, TableLayout};

use super::{ReplayRows, TableRows, times};
use crate::connect::control_connection::ControlConnection;
use crate::connect::control_connection::long_read::{Attempt, Cursor, LongRead};
use crate::connect::row::{optional, parsed, text};
use crate::domains::resolved_atttypid;
use crate::error::{self, TABLE_MISSING};
use crate::options::TableName;
use crate::outbox::layout;
use crate::outbox::row::not_stored;
use crate::outbox::row::order::{PHYSICAL_ORDER, order_by};
use crate::sql::quote_ident;

/// How many tables with the same columns share a cursor. Each cursor takes memory, and so does planning a long union.
const TABLES_PER_CURSOR: usize = 100;

/// The rows to read.
#[derive(Clone, Copy)]
pub(crate) enum Selection<'a> {
    CatchUp(&'a [TableRows]),
    Replay(&'a ReplayRows),
}

/// The queries for one table.
pub(super) struct TableQuery {
    layout: TableLayout,
    /// The `FROM` clause, with the condition for the rows.
    from: String,
    /// The same for a union: the table's own clause, and a `WHERE` clause that other tables may share. The server needs
    /// far less memory if it sees that one only once.
    in_union: (String, String),
    /// What follows `ORDER BY`.
    order: String,
    /// Returns `rows`, their number, and [`latest`](KeptRows::latest).
    summary: String,
}

/// Rows that wait in the cursors of a session.
pub(crate) struct KeptRows {
    layouts: Vec<TableLayout>,
    /// The cursors that are not read to their end. The last column of a row is the index of its table.
    cursors: VecDeque<Cursor>,
    /// The index of the table that is being read.
    current: Option<usize>,
    /// The first row of that table, which follows its layout.
    waiting: Option<SimpleQueryRow>,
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
        let (tables, mut queries, mut waited) = (self.tables(), Vec::new(), Ok(()));
        for table in &tables {
            waited = control.wait_for_migration(table).await;
            if let Err(fault) = waited {
                waited = Err(error::hint_grant(fault, "SELECT", &table.quoted(), &control.role));
                break;
            }
        }
        let sql = format!(
            "SELECT a.attrelid, a.attname, {} FROM pg_attribute a WHERE a.attrelid = listed.oid \
             AND a.attnum > 0 AND NOT a.attisdropped AND a.attgenerated IN ('', 's') ORDER BY a.attnum",
            resolved_atttypid()
        );
        let listed: Vec<_> = tables.iter().map(|table| (*table, [])).collect();
        let columns = control.rows_of_each("read the table's columns", [], listed, &sql).await?;
        match self {
            Self::CatchUp(tables) => {
                for (rows, columns) in tables.iter().zip(&columns) {
                    let column = rows.sequence.as_ref().or(rows.created_at.as_ref());
                    let needed = rows.stored.iter().map(|(xid, _)| xid).chain(column).collect();
                    let order = order_by(column.map(String::as_str), rows.sequence.is_some());
                    let condition = not_stored(rows.stored.as_ref(), rows.filter.as_deref());
                    let from = format!("FROM {}{condition}", rows.table.quoted());
                    let layout = layout_of(&rows.table, columns, needed)?;
                    let own = format!("FROM {}{}", rows.table.quoted(), not_stored(None, rows.filter.as_deref()));
                    let in_union = (own, not_stored(rows.stored.as_ref(), None));
                    queries.push(TableQuery { in_union, ..TableQuery::new(layout, from, order, "NULL") });
                }
            }
            Self::Replay(rows) => {
                for (table, columns) in rows.tables.iter().zip(&columns) {
                    let (from, latest) = (rows.source(table)?, times::latest_sql(table));
                    let layout = layout_of(&table.table, columns, table.needed().collect())?;
                    queries.push(TableQuery::new(layout, from, quote_ident(&table.order), &latest));
                }
            }
        }
        // This fault comes last, because those above say more.
        waited.map(|()| queries)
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
            let cursors = cursor_queries(&all);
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
                layouts: all.into_iter().map(|table| table.layout).collect(),
                cursors: (0..cursors.len()).map(Cursor::new).collect(),
                current: None,
                waiting: None,
                count: summaries.iter().map(|row| parsed::<u64>(row, "rows")).sum::<Result<_, _>>()?,
                latest: summaries.iter().map(|row| optional(row, "latest")).collect(),
                first: rows,
            }));
        }
    }

    /// Like [`try_keep`](Self::try_keep), for a transaction that takes a snapshot of its own.
    pub(crate) async fn keep(self, control: &ControlConnection, first: &str) -> Result<KeptRows, Fault> {
        loop {
            if let Some(rows) = self.try_keep(control, first).await? {
                return Ok(rows);
            }
        }
    }
}

impl TableQuery {
    fn new(layout: TableLayout, from: String, order: String, latest: &str) -> Self {
        let summary = format!("SELECT count(*) AS rows, {latest} AS latest {from}");
        Self { layout, summary, in_union: (from.clone(), String::new()), from, order }
    }

    fn is_like(&self, other: &Self) -> bool {
        (&self.layout.columns, &self.order, &self.in_union.1)
            == (&other.layout.columns, &other.order, &other.in_union.1)
    }
}

/// Returns queries for the rows of all tables, one table after the other. Each row ends with the index of its table.
fn cursor_queries(all: &[TableQuery]) -> Vec<String> {
    let numbered: Vec<(usize, &TableQuery)> = all.iter().enumerate().collect();
    let alike = numbered.chunk_by(|(_, one), (_, next)| one.is_like(next));
    let query = |tables: &[(usize, &TableQuery)]| {
        let (index, TableQuery { layout, from, in_union: (_, shared), order, .. }) = tables[0];
        let values: String = layout.columns.iter().map(|column| layout::select("", column) + ", ").collect();
        if tables.len() == 1 {
            return format!("SELECT {values}{index} {from} ORDER BY {order}");
        }
        let mut names: String = layout.columns.iter().map(|column| quote_ident(&column.name) + ", ").collect();
        if order.ends_with(PHYSICAL_ORDER) {
            names.extend([PHYSICAL_ORDER, ", "]);
        }
        if !shared.is_empty() {
            names.push_str("xmin, ");
        }
        let each =
            tables.iter().map(|(index, table)| format!("SELECT {names}{index} AS waljet_index {}", table.in_union.0));
        let union = Vec::from_iter(each).join(" UNION ALL ");
        format!("SELECT {values}waljet_index FROM ({union}) tables{shared} ORDER BY waljet_index, {order}")
    };
    alike.flat_map(|tables| tables.chunks(TABLES_PER_CURSOR)).map(query).collect()
}

impl KeptRows {
    /// Returns the next row, or first the layout of its table. Returns `None` after the last row. Cancel safe.
    pub(crate) async fn next(&mut self, control: &ControlConnection) -> Result<Option<SourceChange>, Fault> {
        let row = loop {
            if let Some(row) = self.waiting.take() {
                break row;
            }
            let Some(cursor) = self.cursors.front_mut() else { return Ok(None) };
            self.waiting = cursor.next(control, "read the table").await?;
            if self.waiting.is_none() {
                self.cursors.pop_front();
            }
        };
        let width = row.len().saturating_sub(1);
        let index: Option<usize> = row.get(width).and_then(|index| index.parse().ok());
        let layout = index.and_then(|index| self.layouts.get(index));
        let layout = layout.ok_or_else(|| error::protocol("it sent a row of an unknown table"))?;
        if self.current != index {
            (self.current, self.waiting) = (index, Some(row));
            return Ok(Some(SourceChange::Layout(Box::new(layout.clone()))));
        }
        let read = |index| row.get(index).map_or(ColumnValue::Null, |text| ColumnValue::Text(text.as_bytes()));
        let row: Tuple = (0..width).map(read).collect();
        Ok(Some(SourceChange::Insert { table: layout.table, row }))
    }

    /// Returns the tables that the names have led to.
    pub(crate) fn tables(&self) -> impl Iterator<Item = Oid> {
        self.layouts.iter().map(|layout| layout.table)
    }

    /// Returns a column of the first row that the transaction has returned.
    pub(super) fn first_value<T: std::str::FromStr>(&self, column: &str) -> Result<T, Fault> {
        parsed(self.first.first().ok_or_else(|| error::protocol("it sent no snapshot"))?, column)
    }
}

/// Returns the layout of a table with these rows of `pg_attribute`.
fn layout_of(table: &TableName, rows: &[SimpleQueryRow], needed: Vec<&String>) -> Result<TableLayout, Fault> {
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
    Ok(layout::table(Oid(text(first, "attrelid").parse().unwrap_or(0)), table, columns))
}
