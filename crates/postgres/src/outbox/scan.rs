//! Reads all rows of the outbox tables, one range of pages (`ctid`) at a time, and converts them to messages as the relay
//! would. `waljet verify`, for example, compares these messages with the stream.
//!
//! Each statement is a short transaction of its own. So no snapshot keeps VACUUM from working, no lock delays the
//! cleanup or producers, and no index is needed. The rows come in no particular order. A row that is updated meanwhile
//! may come twice, or not at all. A rewrite of the table moves all rows to other pages, so the scan then starts again.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use tokio::time::timeout;
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow};
use waljet_event::{Lsn, Timestamp};
use waljet_fault::Fault;
use waljet_fault::hint::command;
use waljet_pgoutput::{ColumnValue, Oid, Xid};
use waljet_pipeline::{Assembler, AssemblerStep, ColumnLayout, ColumnZone, Columns, MessageOptions, SourceChange};

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::text;
use crate::domains::resolved_atttypid;
use crate::error::{self, COLUMN_MISSING, TABLE_MISSING};
use crate::options::{SourceOptions, TableName, is_mapped};
use crate::outbox::layout;
use crate::outbox::time_zone::{TIMESTAMP, TIMESTAMPTZ, instant_sql, unknown_zone};
use crate::setup::publication::Published;
use crate::sql::{quote_ident, quote_literal};

/// The number of pages per statement adapts so that a statement takes at most about this long, whatever the size of the
/// payloads.
const SLOW_STATEMENT_THRESHOLD: Duration = Duration::from_millis(50);
/// The maximum number of pages per statement and partition. They take the server less than a millisecond, so no
/// producer waits long for a CPU core.
const MAX_PAGES: u64 = 16;
/// How long to wait for the next row. A migration may have locked the table.
const ROW_TIMEOUT: Duration = Duration::from_secs(3600);

/// Planner settings that force a TID range scan. Any other plan would read the whole table for each range of pages.
const SETTINGS: &[(&str, &str)] = &[
    ("statement_timeout", "1h"),
    ("lock_timeout", "0"),
    ("enable_tidscan", "on"),
    ("enable_seqscan", "off"),
    ("enable_indexscan", "off"),
    ("enable_bitmapscan", "off"),
    ("max_parallel_workers_per_gather", "0"),
    ("jit", "off"),
];

/// The rows that are selected. The publication's row filter applies, too.
#[derive(Clone, Copy, Debug, Default)]
pub struct ScanOptions {
    /// Rows that were written at or after this time.
    pub since: Option<Timestamp>,
    /// Rows that were written before this time.
    pub until: Option<Timestamp>,
    /// Whether the rows that are not selected are read, too.
    pub with_others: bool,
}

/// What a table knows about the time at which a row was written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RowTime {
    /// Nothing. All rows are selected.
    Unknown,
    /// A time in an unknown time zone, which is read as UTC. Rows cannot be selected by it.
    Local,
    /// The exact time.
    Exact,
}

/// One row.
#[derive(Debug)]
pub struct ScannedRow {
    /// The result of converting the row as the relay would. Position and commit time have no meaning.
    pub step: AssemblerStep,
    /// The value of the sequence column, if that is a number.
    pub sequence: Option<i64>,
    /// When the row was written.
    pub created_at: Option<Timestamp>,
    /// Whether the row matches the [`ScanOptions`].
    pub selected: bool,
}

/// The session in which the outbox tables are read, one after the other.
#[derive(Debug)]
pub struct OutboxScan {
    control: ControlConnection,
    assembler: Assembler,
    options: ScanOptions,
    /// The tables that are not read yet.
    remaining: VecDeque<RemainingTable>,
}

#[derive(Debug)]
struct RemainingTable {
    table: TableName,
    names: Arc<Columns>,
    columns: Vec<ColumnLayout>,
    /// The publication's row filter.
    filter: Option<String>,
}

/// Reads one table, with its partitions and the tables that inherit from it.
#[derive(Debug)]
pub struct TableScan<'a> {
    control: &'a ControlConnection,
    assembler: &'a mut Assembler,
    table: TableName,
    /// The query, up to the condition for the pages.
    select: String,
    /// The number of mapped columns (those that the configuration uses) at the start of `select`. Three more follow:
    /// the sequence, the time, and whether the row is selected.
    mapped: usize,
    time: RowTime,
    /// The next page to read.
    page: u64,
    /// The number of pages of the largest partition, or of the table itself.
    pages: u64,
    /// The files of the table when the scan began.
    files: String,
    /// The number of pages for the next statement.
    batch: u64,
}

impl OutboxScan {
    /// Connects, and reads the columns of the source's tables.
    ///
    /// # Errors
    ///
    /// A table or a required column does not exist, or any fault of the connection.
    pub fn open(
        source: &SourceOptions,
        message_options: MessageOptions,
        options: ScanOptions,
    ) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(async move {
            let control = ControlConnection::connect(&source.connect).await?;
            let sql = format!(
                "SELECT attname, {} FROM pg_attribute \
                 WHERE attrelid = listed.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum",
                resolved_atttypid()
            );
            let all = control.rows_of_each("read the columns of the outbox", [], source.each_table(), &sql).await?;
            let published = Published::read(&control, source).await?;
            let mut remaining = VecDeque::new();
            for (((state, table), own), rows) in published.of(source).zip(&message_options.outbox.tables).zip(all) {
                let columns = required_columns(&table.name, &own.columns, &rows)?;
                // The row filter does not apply to a polling relay.
                let filter = state.filters.clone().filter(|_| source.polled.is_none());
                remaining.push_back(RemainingTable {
                    table: table.name.clone(),
                    names: Arc::clone(&own.columns),
                    columns,
                    filter,
                });
            }
            control.set(SETTINGS).await?;
            Ok(Self { control, assembler: begun_assembler(message_options)?, options, remaining })
        })
    }

    /// Begins to read the next table.
    ///
    /// # Errors
    ///
    /// There is no further table, its rows cannot be selected by time, or any fault of the connection.
    pub fn next_table(&mut self) -> BoxFuture<'_, Result<TableScan<'_>, Fault>> {
        Box::pin(async move {
            let Self { control, assembler, options, remaining } = self;
            let next = remaining.pop_front().ok_or_else(|| Fault::new(TABLE_MISSING, "all outbox tables are read"));
            let RemainingTable { table, names, mut columns, filter } = next?;
            let (table, names) = (&table, &names);
            // The sequence and time columns are optional. The query selects NULL for one that is missing.
            let find = |name: &Option<String>| columns.iter().find(|column| Some(&column.name) == name.as_ref());
            let sequence = find(&names.sequence).map_or_else(|| "NULL".to_owned(), |column| quote_ident(&column.name));
            let (time, created_at) = match find(&names.created_at) {
                Some(column) if names.created_at_zone == ColumnZone::Unknown => {
                    if options.since.or(options.until).is_some() {
                        return Err(unknown_zone(table, &column.name));
                    }
                    (RowTime::Local, quote_ident(&column.name))
                }
                Some(column) if [TIMESTAMP, TIMESTAMPTZ].contains(&column.type_oid.0) => {
                    (RowTime::Exact, instant_sql(&column.name, &names.created_at_zone))
                }
                _ => (RowTime::Unknown, "NULL::timestamptz".to_owned()),
            };
            // A row is selected if it passes the publication's row filter, and lies between `since` and `until`.
            let mut condition = format!("({})", filter.as_deref().unwrap_or("true"));
            for (limit, operator) in [(options.since, ">="), (options.until, "<")] {
                if let Some(limit) = limit.filter(|_| time != RowTime::Unknown) {
                    let micros = limit.unix_micros().max(0);
                    condition.push_str(&format!(" AND {created_at} {operator} to_timestamp({micros} / 1e6)"));
                }
            }
            // The condition is either returned as a column, or filters the rows.
            let (selected, read) = if options.with_others { (&*condition, "true") } else { ("true", &*condition) };

            let (files, pages) = read_files(control, table).await?;
            columns.retain(|column| is_mapped(names, &column.name));
            let list: String = columns.iter().map(|column| layout::select("", column) + ", ").collect();
            let select = format!(
                "SELECT {list}{sequence}, date_part('epoch', {created_at}), {selected} FROM {} WHERE {read}",
                table.quoted()
            );
            let mapped = columns.len();
            set_layout(assembler, table, columns)?;
            Ok(TableScan {
                mapped,
                assembler,
                control,
                table: table.clone(),
                select,
                time,
                page: 0,
                pages,
                files,
                batch: 1,
            })
        })
    }
}

impl TableScan<'_> {
    /// Returns what the table knows about the time of its rows.
    #[must_use]
    pub fn time(&self) -> RowTime {
        self.time
    }

    /// Returns how many pages were read, and how many there are.
    #[must_use]
    pub fn progress(&self) -> (u64, u64) {
        (self.page.min(self.pages), self.pages)
    }

    /// Reads the next pages, and calls `take` with each row. Returns whether there are more.
    ///
    /// # Errors
    ///
    /// A fault of `take`, the role may not read all rows, or any fault of the connection.
    pub async fn read(&mut self, take: &mut dyn FnMut(ScannedRow) -> Result<(), Fault>) -> Result<bool, Fault> {
        let (began, context) = (Instant::now(), format!("read table {}", self.table));
        let sql =
            format!("{} AND ctid >= '({},0)' AND ctid < '({},0)'", self.select, self.page, self.page + self.batch);
        let mut rows = Box::pin(self.control.stream(&context, &sql).await?);
        loop {
            // Usually the next row is already buffered. Start a timer only if it is not.
            let next = match rows.next().now_or_never() {
                Some(next) => next,
                None => timeout(ROW_TIMEOUT, rows.next()).await.map_err(|_| error::timed_out(&context, ROW_TIMEOUT))?,
            };
            match next.transpose().map_err(|error| self.failed(&context, error))? {
                Some(SimpleQueryMessage::Row(row)) => take(self.row(&row)?)?,
                Some(_) => {}
                None => break,
            }
        }
        self.page += self.batch;
        // Adapt the batch size to keep statements short.
        self.batch = if began.elapsed() < SLOW_STATEMENT_THRESHOLD { self.batch * 2 } else { self.batch / 2 }
            .clamp(1, MAX_PAGES);
        if self.page >= self.pages {
            let (files, pages) = read_files(self.control, &self.table).await?;
            // A new partition has only new rows, and a dropped one has taken no others with it.
            let is_rewritten = |before: &str| {
                let table = before.split_inclusive(':').next().unwrap_or_default();
                files.split(' ').any(|now| now.starts_with(table) && now != before)
            };
            if self.files.split(' ').any(is_rewritten) {
                (self.files, self.pages, self.page) = (files, pages, 0);
            }
        }
        Ok(self.page < self.pages)
    }

    fn row(&mut self, row: &SimpleQueryRow) -> Result<ScannedRow, Fault> {
        let get = |index: usize| row.try_get(index).ok().flatten();
        let (sequence, created_at, selected) = (get(self.mapped), get(self.mapped + 1), get(self.mapped + 2));
        let values = (0..self.mapped)
            .map(|index| get(index).map_or(ColumnValue::Null, |text| ColumnValue::Text(text.as_bytes())));
        let seconds = created_at.and_then(|text| text.parse::<f64>().ok()).filter(|seconds| seconds.is_finite());
        Ok(ScannedRow {
            step: self.assembler.handle_change(SourceChange::Insert { table: Oid(0), row: values.collect() }, 0)?,
            sequence: sequence.and_then(|text| text.parse().ok()),
            created_at: seconds.map(|seconds| Timestamp::from_unix_micros((seconds * 1e6).round() as i64)),
            selected: selected == Some("t"),
        })
    }

    fn failed(&self, context: &str, error: tokio_postgres::Error) -> Fault {
        self.table.hint_select(self.control.failed(context, error), &self.control.role)
    }
}

/// Returns `OID:FILE` for the table and each of its partitions, separated by spaces, and the number of pages of the
/// largest. That is at least one, so that a missing privilege is reported even for an empty table.
async fn read_files(control: &ControlConnection, table: &TableName) -> Result<(String, u64), Fault> {
    let sql = format!(
        "WITH RECURSIVE tree AS (SELECT to_regclass({})::oid AS oid \
           UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid) \
         SELECT string_agg(concat(oid, ':', pg_relation_filenode(oid)), ' ') AS files, \
         max(pg_relation_size(oid)) / current_setting('block_size')::bigint AS pages FROM tree",
        quote_literal(&table.quoted())
    );
    let rows = control.rows_within(&format!("read the size of {table}"), &sql, ROW_TIMEOUT).await;
    let row = rows.map_err(|fault| table.hint_select(fault, &control.role))?.pop();
    let row = row.ok_or_else(|| error::protocol("it sent no size"))?;
    Ok((text(&row, "files").to_owned(), text(&row, "pages").parse::<u64>().unwrap_or(0).max(1)))
}

/// Returns the columns in these rows of `pg_attribute`, which must include the required ones.
fn required_columns(table: &TableName, names: &Columns, rows: &[SimpleQueryRow]) -> Result<Vec<ColumnLayout>, Fault> {
    let columns: Vec<ColumnLayout> = rows.iter().map(layout::column).collect();
    if columns.is_empty() {
        return Err(Fault::new(TABLE_MISSING, format!("table {table} does not exist")).hint(command("check")));
    }
    match names.required().find(|name| !columns.iter().any(|column| column.name == *name)) {
        Some(name) => {
            Err(Fault::new(COLUMN_MISSING, format!("table {table} has no column {name:?}")).hint(command("check")))
        }
        None => Ok(columns),
    }
}

/// Returns the relay's own code that turns rows into messages, ready for the rows of one table.
pub(super) fn assembler(
    message_options: MessageOptions,
    table: &TableName,
    columns: Vec<ColumnLayout>,
) -> Result<Assembler, Fault> {
    let mut assembler = begun_assembler(message_options)?;
    set_layout(&mut assembler, table, columns).map(|()| assembler)
}

/// Returns an assembler that is in a dummy transaction, because it expects a replication stream.
fn begun_assembler(message_options: MessageOptions) -> Result<Assembler, Fault> {
    // The rows have no commit time with which a due time could be compared.
    let outbox = message_options.outbox.without_due_times();
    let mut assembler = Assembler::new(&outbox, message_options.route, message_options.headers);
    assembler.handle_change(SourceChange::Begin { commit_lsn: Lsn(1), commit_time: Timestamp(0), xid: Xid(0) }, 0)?;
    Ok(assembler)
}

fn set_layout(assembler: &mut Assembler, table: &TableName, columns: Vec<ColumnLayout>) -> Result<(), Fault> {
    assembler.handle_change(SourceChange::Layout(Box::new(layout::table(Oid(0), table, columns))), 0).map(drop)
}
