//! Finds rows of the outbox tables for `waljet trace`, which tells an operator what has become of an event.
//!
//! The operator gives an event id or an aggregate (the entity that events belong to, such as one order). That text is
//! usually pasted from a log, so the module `pasted` supplies its possible spellings. Each search has a time limit,
//! because the table may have no suitable index. A row's event is "certainly stored" in the stream if the row is
//! visible in the snapshot that the relay has recorded with its position.

use std::time::Duration;

use tokio_postgres::SimpleQueryRow;
use waljet_event::{Timestamp, pasted};
use waljet_fault::{Fault, QUERY_CANCELED};
use waljet_pipeline::{Columns, Visible, constant};

use crate::connect::control_connection::ControlConnection;
use crate::connect::lazy_connection::LazyConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{optional, text};
use crate::connect::server_error::ServerError;
use crate::options::TableName;
use crate::outbox::row::{created_at, instant_micros};
use crate::outbox::writer;
use crate::sql::{quote_ident, quote_literal};

/// The maximum number of characters read from a row's type, aggregate and tenant.
const MAX_NAME_CHARS: usize = 2000;

/// A session that searches outbox tables. Closed when dropped.
#[derive(Debug)]
pub struct RowSearch {
    options: ConnectOptions,
    connection: LazyConnection,
    /// The `statement_timeout` of each search.
    limit: Duration,
}

/// An outbox table, with those of its optional columns that exist.
#[derive(Debug)]
pub struct SearchedTable {
    /// The table's name.
    pub name: TableName,
    columns: Columns,
    /// The condition that a row's event is certainly stored, as SQL.
    is_stored: Option<String>,
}

/// A committed row.
#[derive(Clone, Debug)]
pub struct EventRow {
    /// The id, type, aggregate and tenant of the row's event.
    pub names: RowNames,
    /// The time of the insert.
    pub created_at: Option<Timestamp>,
    /// Whether the row's event is certainly stored.
    pub stored: Option<bool>,
    /// The row's value in the column that increases with each insert.
    rank: Option<String>,
}

/// The columns that name an event, in PostgreSQL's text form.
#[derive(Clone, Debug, Default)]
#[allow(missing_docs, reason = "the columns of the outbox table")]
pub struct RowNames {
    pub id: String,
    pub aggregate_type: Option<String>,
    pub aggregate_id: Option<String>,
    pub event_type: Option<String>,
    pub tenant_id: Option<String>,
}

/// Each method fails if the role may not read the table, and with any fault of the connection. A text that does not fit
/// the type of its column finds no row.
impl RowSearch {
    /// Connects. The server ends each search after `limit`.
    pub async fn connect(options: &ConnectOptions, limit: Duration) -> Result<Self, Fault> {
        let connection = LazyConnection::common_for_reading(options);
        connection.acquire(ControlConnection::connect(options)).await?.keep_open();
        Ok(Self { options: options.clone(), connection, limit })
    }

    /// Looks at the columns of a table. `stored` has the transactions whose events are certainly stored.
    pub async fn table(
        &self,
        name: &TableName,
        columns: &Columns,
        stored: Option<&Visible>,
    ) -> Result<SearchedTable, Fault> {
        let sql = format!("SELECT attname FROM pg_attribute WHERE attrelid = {} AND NOT attisdropped", name.oid());
        let found = self.query(&format!("read the columns of {name}"), &sql).await?;
        // Forget the optional columns that the table lacks. The tenant may also be a constant instead of a column.
        let exists = |column: &mut String| found.iter().any(|row| text(row, "attname") == column);
        let mut columns = columns.clone();
        for column in [&mut columns.sequence, &mut columns.xid, &mut columns.created_at] {
            column.take_if(|column| !exists(column));
        }
        columns.tenant_id.take_if(|column| constant(column).is_none() && !exists(column));
        let is_stored = columns.xid.as_deref().zip(stored).map(|(xid, stored)| writer::is_stored(xid, stored));
        Ok(SearchedTable { name: name.clone(), columns, is_stored })
    }

    /// Reads the row with an id that an operator has entered, trying each spelling of that id.
    pub async fn with_id(&self, table: &SearchedTable, id: &str) -> Result<Option<EventRow>, Fault> {
        for spelling in pasted::spellings(id) {
            let sql = format!("{} WHERE {} LIMIT 1", table.select(), table.has_id(&spelling));
            if let Some(row) = self.rows(table, &sql).await?.first() {
                return Ok(Some(EventRow::read(row)));
            }
        }
        Ok(None)
    }

    /// Reads the last rows of an aggregate, the oldest first. `None` if the table is too large for the time limit.
    pub async fn of_aggregate(
        &self,
        table: &SearchedTable,
        aggregate: &str,
        limit: usize,
    ) -> Result<Option<Vec<EventRow>>, Fault> {
        let Columns { aggregate_type, aggregate_id, event_type, .. } = &table.columns;
        // The relay derives an aggregate id (starting with `waljet:`) for some rows. Only such a search needs the
        // derived expression. Otherwise compare the column itself, which may be indexed.
        let key = if aggregate.contains("waljet:") { table.key() } else { as_text(aggregate_id) };
        let condition = has_aggregate([as_text(aggregate_type), key, as_text(event_type)], aggregate);
        let sql = format!("{} WHERE {condition} ORDER BY t.{} DESC LIMIT {limit}", table.select(), table.rank());
        match self.rows(table, &sql).await {
            Err(fault) if ServerError::has_sqlstate(&fault, QUERY_CANCELED) => Ok(None),
            rows => Ok(Some(rows?.iter().rev().map(EventRow::read).collect())),
        }
    }

    /// Returns whether the row with this id was inserted before another one. `None` if the table does not say.
    pub async fn is_before(&self, table: &SearchedTable, id: &str, other: &EventRow) -> Result<Option<bool>, Fault> {
        let Some(rank) = other.rank.as_deref().map(quote_literal) else { return Ok(None) };
        let value = self.value(table, id, &format!("{} < {rank}", table.rank())).await?;
        Ok(value.map(|is_before| is_before == "t"))
    }

    /// Reads the first `max_bytes` of the payload of the row with this id.
    pub async fn payload(&self, table: &SearchedTable, id: &str, max_bytes: usize) -> Result<Option<Vec<u8>>, Fault> {
        let column = &table.columns.payload;
        if let Some(value) = constant(column) {
            return Ok(Some(value.into()));
        }
        // Fetch the payload as hexadecimal bytes: a `bytea` unchanged, and any other type as its text. `coalesce` makes
        // `pg_typeof` return the base type of a domain.
        let bytes = format!(
            "CASE WHEN pg_typeof(coalesce({0}, NULL)) = 'bytea'::regtype THEN {0}::text::bytea \
             ELSE convert_to({0}::text, CASE getdatabaseencoding() WHEN 'SQL_ASCII' THEN 'SQL_ASCII' ELSE 'UTF8' END) END",
            quote_ident(column)
        );
        let hex = self.value(table, id, &format!("encode(substr({bytes}, 1, {max_bytes}), 'hex')")).await?;
        let byte = |digits| u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok();
        Ok(hex.as_ref().and_then(|hex| hex.as_bytes().chunks(2).map(byte).collect()))
    }

    /// Evaluates the SQL expression `value` for the row with this id.
    async fn value(&self, table: &SearchedTable, id: &str, value: &str) -> Result<Option<String>, Fault> {
        let sql = format!("SELECT {value} AS value FROM {} WHERE {} LIMIT 1", table.name.quoted(), table.has_id(id));
        Ok(self.rows(table, &sql).await?.first().and_then(|row| optional(row, "value")))
    }

    async fn rows(&self, table: &SearchedTable, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        match self.query(&format!("look for events in {}", table.name), sql).await {
            Err(fault) if ServerError::is_no_such_value(&fault) => Ok(Vec::new()),
            rows => rows.map_err(|fault| table.name.hint_select(fault, self.options.user())),
        }
    }

    async fn query(&self, context: &str, query: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        // A search must not take several cores from the services.
        let one_core = "SET LOCAL max_parallel_workers_per_gather = 0; SET LOCAL jit = off";
        let sql = format!("{one_core}; SET LOCAL statement_timeout = {}; {query}", self.limit.as_millis());
        self.connection.acquire(ControlConnection::connect(&self.options)).await?.finish(context, &sql).await
    }
}

impl SearchedTable {
    /// Returns the statement for the index with which the rows of an aggregate are found at once.
    #[must_use]
    pub fn index(&self) -> String {
        format!("CREATE INDEX ON {} (({}))", self.name.quoted(), as_text(&self.columns.aggregate_id))
    }

    /// Returns the query for [`EventRow`], without a condition.
    fn select(&self) -> String {
        let Columns { id, aggregate_type, event_type, tenant_id, created_at, created_at_zone, .. } = &self.columns;
        let name = |column: &str| format!("left({}, {MAX_NAME_CHARS})", as_text(column));
        format!(
            "SELECT {} AS id, {} AS aggregate_type, left({}, {MAX_NAME_CHARS}) AS aggregate_id, {} AS event_type, \
             {} AS tenant_id, {} AS created, {} AS stored, {}::text AS rank FROM {} t",
            as_text(id),
            name(aggregate_type),
            self.key(),
            name(event_type),
            tenant_id.as_deref().map_or_else(|| "NULL".to_owned(), name),
            instant_micros(created_at.as_deref(), created_at_zone),
            self.is_stored.as_deref().unwrap_or("NULL"),
            self.rank(),
            self.name.quoted()
        )
    }

    /// Returns the expression for the aggregate id that the relay gives to the event of a row. If empty ids are
    /// allowed, the relay replaces an empty one with `waljet:event:<event id>`. To avoid collisions with these, it
    /// prefixes an id that already starts with `waljet:`.
    fn key(&self) -> String {
        let (key, id) = (as_text(&self.columns.aggregate_id), as_text(&self.columns.id));
        if !self.columns.allows_null_key {
            return key;
        }
        format!(
            r"CASE WHEN btrim(coalesce({key}, ''), E' \t\n\f\r') = '' THEN 'waljet:event:' || {id}
                WHEN left({key}, 7) = 'waljet:' THEN 'waljet:key:' || {key} ELSE {key} END"
        )
    }

    fn has_id(&self, id: &str) -> String {
        format!("{} = {}", quote_ident(&self.columns.id), quote_literal(id))
    }

    /// Returns the column that best shows the insert order. The physical position (`ctid`) shows it until rows are
    /// deleted.
    fn rank(&self) -> String {
        quote_ident(self.columns.sequence.as_deref().or(self.columns.created_at.as_deref()).unwrap_or("ctid"))
    }
}

impl EventRow {
    fn read(row: &SimpleQueryRow) -> Self {
        let (stored, rank) = (optional(row, "stored").map(|stored| stored == "t"), optional(row, "rank"));
        Self { names: RowNames::read(row), created_at: created_at(row), stored, rank }
    }
}

impl RowNames {
    pub(crate) fn read(row: &SimpleQueryRow) -> Self {
        let [aggregate_type, aggregate_id, event_type, tenant_id] =
            ["aggregate_type", "aggregate_id", "event_type", "tenant_id"].map(|column| optional(row, column));
        Self { id: text(row, "id").to_owned(), aggregate_type, aggregate_id, event_type, tenant_id }
    }
}

/// Returns a mapped column, or the value that every row has, as SQL of type `text`.
fn as_text(column: &str) -> String {
    constant(column).map_or_else(|| quote_ident(column), quote_literal) + "::text"
}

/// Returns the condition that an expression is a pasted id.
pub(crate) fn is_id(expression: &str, id: &str) -> String {
    let spellings: Vec<_> = pasted::spellings(id).iter().map(|spelling| quote_literal(spelling)).collect();
    format!("{expression} IN ({})", spellings.join(", "))
}

/// Returns the condition of [`pasted::is_aggregate`] for the columns of aggregate type, aggregate id and event type.
pub(crate) fn is_aggregate(columns: [&str; 3], aggregate: &str) -> String {
    has_aggregate(columns.map(as_text), aggregate)
}

/// Like [`is_aggregate`], for SQL expressions instead of columns.
fn has_aggregate([aggregate_type, aggregate_id, event_type]: [String; 3], aggregate: &str) -> String {
    // For `order/42`, a row matches if its id is `42` and its aggregate type is `order`. A row without an aggregate
    // type matches if its event type contains that word. So split the event type as `pasted::words` does: `OrderPlaced`
    // becomes `.order.placed.`.
    let words = format!(
        "'.' || translate(lower(regexp_replace({event_type} COLLATE \"C\", '(?<=[a-z0-9])(?=[A-Z])', '.', 'g')), {}, '{}') || '.'",
        quote_literal(pasted::SEPARATORS),
        ".".repeat(pasted::SEPARATORS.len())
    );
    let condition = |(kind, id): (Option<&str>, &str)| match kind {
        None => is_id(&aggregate_id, id),
        Some(kind) => format!(
            "{} AND ({aggregate_type} = {} OR {aggregate_type} = '' AND strpos({words}, {}) > 0)",
            is_id(&aggregate_id, id),
            quote_literal(kind),
            quote_literal(&pasted::words(kind))
        ),
    };
    pasted::interpretations(aggregate).map(condition).collect::<Vec<_>>().join(" OR ")
}
