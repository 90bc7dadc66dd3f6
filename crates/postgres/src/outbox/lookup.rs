//! Reads the outbox rows of many events by their ids, in a given order. The ids come from the journal (the relay's
//! index of published events), for a replay or for a refill, which rebuilds a stream that NATS has lost.
//!
//! One query joins the list of ids with the outbox tables. So each row of its result has the columns of every table,
//! and those of the tables that lack the event are NULL. [`RowLookup::begin`] has the server keep that result, and
//! [`RowLookup::row`] reads it one event at a time, without a lock on the tables. With many tables, the table of each
//! event is found first, and the events are read in several queries.
//!
//! An event's id may differ from its row's id, for example by a prefix for the table. An *id rule* describes that
//! mapping. The settings can change it, so the journal records which rule applied from which stream sequence on.

use std::collections::{BTreeSet, VecDeque};
use std::ops::Range;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow, SimpleQueryStream};
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_pgoutput::{ColumnValue, Oid, Tuple};
use waljet_pipeline::journal::{IdRule, JournalEntry, TableIds};
use waljet_pipeline::{Columns, EventIds, OutboxOptions, TableLayout};

use super::layout;
use crate::connect::control_connection::ControlConnection;
use crate::connect::control_connection::long_read::LongRead;
use crate::connect::row::{flag, parsed, text};
use crate::domains::resolved_atttypid;
use crate::error::{self, COLUMN_MISSING, TABLE_MISSING};
use crate::options::{SourceOptions, SourceTable, TableName};
use crate::sql::{array_literal, quote_ident, quote_literal, timestamptz};

const CONTEXT: &str = "read the rows of the events";

const BYTEA: Oid = Oid(17);

/// How long the search for ids may take. Without an index, the whole table is read.
const SCAN_TIMEOUT: Duration = Duration::from_secs(600);

/// No timeouts, because the server waits while publishing is slow, and for a migration. Force an index scan, whatever
/// the statistics say.
const SETTINGS: &[(&str, &str)] =
    &[("statement_timeout", "0"), ("lock_timeout", "0"), ("enable_seqscan", "off"), ("jit", "off")];

/// The usual maximum difference between a row's time and its commit time: ten minutes, in microseconds.
const COMMIT_TIME_MARGIN_MICROS: i64 = 600_000_000;

/// How many tables one query joins. The server allows 1,664 columns, and plans long joins slowly.
const MAX_JOINED_TABLES: usize = 16;

/// A query for consecutive events.
struct Join {
    /// The indexes of the events.
    entries: Range<usize>,
    /// The indexes of the tables, in the order of their columns in the result.
    tables: BTreeSet<usize>,
}

/// A session that reads outbox rows by their ids.
pub struct RowLookup {
    /// If this is `false`, each row has `{}` in place of its payload, unless that is NULL.
    pub reads_payloads: bool,
    control: Arc<ControlConnection>,
    tables: Vec<LookupTable>,
    /// The recorded rules for making event ids from row ids, each with the stream sequence from which it applies.
    recorded_id_rules: Vec<(u64, TableIds)>,
    /// The rules to try for an id that matches no recorded rule: the current settings, and no prefix.
    fallback_id_rules: Vec<TableIds>,
    /// The events that are being read.
    entries: Vec<JournalEntry>,
    /// The running query, and those that follow it.
    joins: VecDeque<Join>,
    /// The result of the running query.
    rows: Option<Pin<Box<SimpleQueryStream>>>,
    /// The row that was last read from `rows`, with the index of its id. It may belong to a later call of `row`.
    next: Option<(usize, SimpleQueryRow)>,
}

impl std::fmt::Debug for RowLookup {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RowLookup").finish_non_exhaustive()
    }
}

/// Which columns a lookup reads: all that messages need, or only the id.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Reads {
    Rows,
    Ids,
}

/// An outbox table.
struct LookupTable {
    name: TableName,
    layout: TableLayout,
    id: IdColumn,
    /// The payload column as SQL, and the placeholder that replaces it if payloads are not read. `None` if the column
    /// is also mapped to something else, and so must always be read.
    payload: Option<(String, &'static str)>,
    /// The time column by which the table is partitioned, as SQL, if any.
    partitioned_by: Option<String>,
}

struct IdColumn {
    /// The column's index in the layout.
    index: usize,
    form: IdForm,
    is_indexed: bool,
}

/// The type in which ids are compared with a column.
enum IdForm {
    Uuid,
    Integer,
    /// The column's own type, which takes any text.
    Text(String),
    /// The column is converted to text, so its index is of no use.
    Other,
}

impl RowLookup {
    /// Connects, and reads the columns of the tables.
    ///
    /// # Errors
    ///
    /// A table or its column of the id does not exist, or any fault of the connection.
    pub async fn open(source: &SourceOptions, outbox: &OutboxOptions) -> Result<Self, Fault> {
        Self::open_for(source, outbox, Reads::Rows).await
    }

    /// Like [`open`](Self::open), but only for [`exist`](Self::exist). The role need not read other columns than the
    /// id.
    ///
    /// # Errors
    ///
    /// As for [`open`](Self::open).
    pub async fn open_for_ids(source: &SourceOptions, outbox: &OutboxOptions) -> Result<Self, Fault> {
        Self::open_for(source, outbox, Reads::Ids).await
    }

    async fn open_for(source: &SourceOptions, outbox: &OutboxOptions, reads: Reads) -> Result<Self, Fault> {
        let lookup =
            Self::on(Arc::new(ControlConnection::connect(&source.connect).await?), source, outbox, reads).await?;
        lookup.control.set(SETTINGS).await?;
        Ok(lookup)
    }

    /// Reads the columns of the tables over an existing connection.
    pub(super) async fn on(
        control: Arc<ControlConnection>,
        source: &SourceOptions,
        outbox: &OutboxOptions,
        reads: Reads,
    ) -> Result<Self, Fault> {
        let mut tables: Vec<LookupTable> = Vec::new();
        let columns = LookupTable::read_columns(&control, source).await?;
        for ((table, options), rows) in source.tables.iter().zip(&outbox.tables).zip(columns) {
            tables.push(LookupTable::new(&control, (table, &options.columns), rows, reads)?);
        }
        let mut fallback_id_rules = vec![IdRule::of(outbox).for_tables(outbox)];
        // Among several tables, a number without its prefix could find the wrong row.
        fallback_id_rules.extend((tables.len() == 1).then(|| vec![Some(EventIds::Plain)]));
        Ok(Self {
            reads_payloads: true,
            control,
            tables,
            recorded_id_rules: Vec::new(),
            fallback_id_rules,
            entries: Vec::new(),
            joins: VecDeque::new(),
            rows: None,
            next: None,
        })
    }

    /// Adds the id rules of earlier settings, so that the rows of older events can be found.
    #[must_use]
    pub fn with_id_rules(self, rules: &[IdRule], outbox: &OutboxOptions) -> Self {
        Self { recorded_id_rules: rules.iter().map(|rule| (rule.from, rule.for_tables(outbox))).collect(), ..self }
    }

    /// Returns the rule by which a row of the table with this index could have produced an entry's event id.
    #[must_use]
    pub fn ids_of(&self, entry: &JournalEntry, table: usize) -> Option<&EventIds> {
        self.fitting_ids(entry)?.get(table)?.as_ref()
    }

    /// Returns the first rule that can have produced an entry's id: the one recorded for its sequence, or a fallback.
    fn fitting_ids(&self, entry: &JournalEntry) -> Option<&TableIds> {
        let recorded_rule =
            self.recorded_id_rules.iter().rfind(|(from, _)| *from <= entry.sequence).or(self.recorded_id_rules.first());
        let fits = |(table, ids): (&LookupTable, &Option<EventIds>)| table.row_id(ids.as_ref(), entry).is_some();
        let mut candidates = recorded_rule.map(|(_, ids)| ids).into_iter().chain(&self.fallback_id_rules);
        candidates.find(|ids| self.tables.iter().zip(*ids).any(fits))
    }

    /// Returns the array of the ids that the rows of these events have in a table. It has NULL where no row can have
    /// the event.
    fn array(&self, (index, table): (usize, &LookupTable), entries: &[JournalEntry]) -> String {
        let ids = entries.iter().map(|entry| {
            // Finding the rule takes a pass over all tables, and most events cannot be in this one by any rule.
            let mut rules = self.recorded_id_rules.iter().map(|(_, ids)| ids).chain(&self.fallback_id_rules);
            rules.find_map(|ids| table.row_id(ids.get(index)?.as_ref(), entry))?;
            table.row_id(self.ids_of(entry, index), entry)
        });
        format!("{}::{}[]", array_literal(ids), table.id.form.name())
    }

    /// Returns the condition that a row has the id of one of these events, if the table is one of the outbox.
    #[must_use]
    pub fn has_id_of(&self, name: &TableName, entries: &[JournalEntry]) -> Option<String> {
        let (index, table) = self.tables.iter().enumerate().find(|(_, table)| table.name == *name)?;
        Some(format!("{} = ANY ({})", table.id_column(), self.array((index, table), entries)))
    }

    /// Returns whether this looks in exactly the tables of a source.
    #[must_use]
    pub fn has_tables(&self, source: &SourceOptions) -> bool {
        self.tables.iter().map(|table| &table.name).eq(source.tables.iter().map(|table| &table.name))
    }

    /// Returns the layout of each table's rows.
    #[must_use]
    pub fn layouts(&self) -> Vec<TableLayout> {
        self.tables.iter().map(|table| table.layout.clone()).collect()
    }

    /// Returns each table whose rows cannot be found by an index, with the statement that creates one. It is `None` if
    /// the type of the id rules that out.
    pub fn without_index(&self) -> impl Iterator<Item = (&TableName, Option<String>)> {
        self.tables.iter().filter(|table| !table.id.is_indexed).map(|table| {
            let create = || format!("CREATE INDEX ON {} ({});", table.name.quoted(), table.id_column());
            (&table.name, (!matches!(table.id.form, IdForm::Other)).then(create))
        })
    }

    /// Begins to read the rows of these events.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn begin(&mut self, entries: &[JournalEntry]) -> Result<(), Fault> {
        (self.rows, self.next) = (None, None);
        self.joins = if self.tables.len() <= MAX_JOINED_TABLES {
            [Join { entries: 0..entries.len(), tables: (0..self.tables.len()).collect() }].into()
        } else {
            joins_for(&self.locate(entries).await?)
        };
        self.entries = entries.to_vec();
        self.start_join().await
    }

    async fn start_join(&mut self) -> Result<(), Fault> {
        (self.rows, self.next) = (None, None);
        if let Some(join) = self.joins.front().filter(|join| !join.tables.is_empty()) {
            let tables: Vec<&TableName> = join.tables.iter().map(|number| &self.tables[*number].name).collect();
            let cursors = [self.query(join)];
            let read = LongRead { context: CONTEXT, tables: &tables, cursors: &cursors, ..LongRead::default() };
            self.control.long_read(read).await?;
            self.rows = Some(Box::pin(self.control.fetch_all(CONTEXT).await?));
        }
        Ok(())
    }

    /// Returns for each of these events whether a table has its row. No payload is read.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn exist(&mut self, entries: &[JournalEntry]) -> Result<Vec<bool>, Fault> {
        (self.rows, self.next) = (None, None);
        Ok(self.locate(entries).await?.iter().map(Option::is_some).collect())
    }

    /// Returns for each event the index of the first table that has its row.
    async fn locate(&mut self, entries: &[JournalEntry]) -> Result<Vec<Option<usize>>, Fault> {
        let rules: Vec<_> = entries.iter().map(|entry| self.fitting_ids(entry)).collect();
        let mut located = vec![None; entries.len()];
        for (number, table) in self.tables.iter().enumerate() {
            let wanted = (0..entries.len()).filter(|index| located[*index].is_none());
            let row_id = |index: usize| table.row_id(rules[index]?.get(number)?.as_ref(), &entries[index]);
            let (indexes, ids): (Vec<_>, Vec<_>) =
                wanted.filter_map(|index| Some((index, Some(row_id(index)?)))).unzip();
            if ids.is_empty() {
                continue;
            }
            let sql = format!(
                "SELECT wanted.number - 1 AS index FROM unnest({}::{}[]) WITH ORDINALITY wanted (id, number) {} \
                 WHERE t.{} IS NOT NULL",
                array_literal(ids),
                table.id.form.name(),
                table.join("t", "wanted.id", entries),
                table.id_column()
            );
            let (context, queries) = ("look for the rows of events", [sql]);
            // Without an index, the whole table is read. A shared session may be in a transaction of its own.
            let rows = if table.id.is_indexed || Arc::strong_count(&self.control) > 1 {
                self.control.rows_within(context, &queries[0], SCAN_TIMEOUT).await?
            } else {
                let read = LongRead { context, tables: &[&table.name], queries: &queries, ..LongRead::default() };
                self.control.long_read(read).await?
            };
            for row in rows {
                let index = indexes.get(parsed::<usize>(&row, "index")?);
                located[*index.ok_or_else(|| error::protocol("it sent an unknown row"))?] = Some(number);
            }
        }
        Ok(located)
    }

    /// Returns whether an event's row cannot be looked up, because the rule that made its id is unknown: the event is
    /// older than the first recorded rule, and its id fits none of the known ones.
    #[must_use]
    pub fn has_unknown_prefix(&self, entry: &JournalEntry) -> bool {
        self.recorded_id_rules.first().is_none_or(|(from, _)| entry.sequence < *from)
            && self.fitting_ids(entry).is_none()
    }

    /// Returns the query that joins the ids with their tables, in the order of the entries.
    fn query(&self, join: &Join) -> String {
        let (entries, first) = (&self.entries[join.entries.clone()], join.entries.start);
        let (mut arrays, mut names, mut columns, mut joins) = (Vec::new(), Vec::new(), Vec::new(), Vec::new());
        for &number in &join.tables {
            let table = &self.tables[number];
            arrays.push(self.array((number, table), entries));
            names.push(format!("id{number}"));
            columns.extend(table.layout.columns.iter().map(|column| match &table.payload {
                Some((payload, empty)) if !self.reads_payloads && *payload == quote_ident(&column.name) => {
                    format!("CASE WHEN t{number}.{payload} IS NOT NULL THEN {} END", quote_literal(empty))
                }
                _ => layout::select(&format!("t{number}."), column),
            }));
            joins.push(table.join(&format!("t{number}"), &format!("wanted.id{number}"), entries));
        }
        let [arrays, names, columns] = [arrays, names, columns].map(|list| list.join(", "));
        format!(
            "SELECT wanted.number + {first}, {columns} FROM unnest({arrays}) WITH ORDINALITY wanted ({names}, number) {} \
             ORDER BY wanted.number",
            joins.join(" ")
        )
    }

    /// Returns the row of the id with this index, and the index of its table. The calls must come in the order of the
    /// ids.
    ///
    /// # Errors
    ///
    /// The role may not read a table, or any fault of the connection.
    pub async fn row(&mut self, index: usize) -> Result<Option<(usize, Tuple)>, Fault> {
        while self.joins.front().is_some_and(|join| join.entries.end <= index) {
            self.joins.pop_front();
            self.start_join().await?;
        }
        // Skip the rows of earlier ids. If ids repeat in a table, the result has several rows for one id.
        while self.next.as_ref().is_none_or(|(found, _)| *found < index) {
            let Some(rows) = &mut self.rows else { return Ok(None) };
            match rows.next().await.transpose().map_err(|error| self.control.failed(CONTEXT, error))? {
                Some(SimpleQueryMessage::Row(row)) => {
                    let number = row.get(0).and_then(|number| number.parse::<usize>().ok()?.checked_sub(1));
                    self.next = Some((number.ok_or_else(|| error::protocol("it sent a row without its number"))?, row));
                }
                Some(_) => {}
                None => self.rows = None,
            }
        }
        let Some((_, row)) = self.next.as_ref().filter(|(found, _)| *found == index) else { return Ok(None) };
        // The first column is the number of the id.
        let mut first = 1;
        for &number in self.joins.front().into_iter().flat_map(|join| &join.tables) {
            let table = &self.tables[number];
            if let Some(tuple) = table.tuple(row, first).map_err(error::protocol)? {
                return Ok(Some((number, tuple)));
            }
            first += table.layout.columns.len();
        }
        Ok(None)
    }
}

/// Divides events into queries. `located` has the table of each event.
fn joins_for(located: &[Option<usize>]) -> VecDeque<Join> {
    let mut joins: VecDeque<Join> = VecDeque::new();
    for (index, table) in located.iter().enumerate() {
        let fits = |join: &&mut Join| {
            join.tables.len() < MAX_JOINED_TABLES || table.is_none_or(|table| join.tables.contains(&table))
        };
        if let Some(join) = joins.back_mut().filter(fits) {
            join.entries.end = index + 1;
            join.tables.extend(*table);
        } else {
            joins.push_back(Join { entries: index..index + 1, tables: table.iter().copied().collect() });
        }
    }
    joins
}

impl LookupTable {
    /// Reads the columns of each table from the catalog.
    async fn read_columns(
        control: &ControlConnection,
        source: &SourceOptions,
    ) -> Result<Vec<Vec<SimpleQueryRow>>, Fault> {
        // One row for each column. `base` is its type, or the base type of its domain. `is_indexed`: the column is the
        // first of a valid, non-partial index. `divides`: it is the timestamp by which the table is range-partitioned.
        let sql = format!(
            "SELECT attrelid, attname, {}, base.typname, base.typcategory, format_type(base.oid, -1) AS base, \
             (has_table_privilege(attrelid, 'SELECT') OR has_column_privilege(attrelid, attnum, 'SELECT')) \
               AND has_schema_privilege(listed.schema, 'USAGE') AS is_granted, \
             EXISTS (SELECT FROM pg_index WHERE indrelid = attrelid AND indkey[0] = attnum AND indisvalid \
               AND indpred IS NULL OFFSET 0) AS is_indexed, \
             base.typname IN ('timestamptz', 'timestamp') AND EXISTS (SELECT FROM pg_partitioned_table \
               WHERE partrelid = attrelid AND partattrs[0] = attnum AND partstrat = 'r') AS divides \
             FROM pg_attribute JOIN pg_type own ON own.oid = atttypid \
             JOIN pg_type base ON base.oid = coalesce(nullif(own.typbasetype, 0), own.oid) \
             WHERE attrelid = listed.oid AND attnum > 0 AND NOT attisdropped ORDER BY attnum",
            resolved_atttypid()
        );
        control.rows_of_each("read the columns of the outbox", [], source.each_table(), &sql).await
    }

    /// Describes a table with these rows of [`read_columns`](Self::read_columns).
    fn new(
        control: &ControlConnection,
        (table, names): (&SourceTable, &Columns),
        mut rows: Vec<SimpleQueryRow>,
        reads: Reads,
    ) -> Result<Self, Fault> {
        let name = &table.name;
        let missing = || Fault::new(TABLE_MISSING, format!("table {name} does not exist"));
        let oid = Oid(parsed(rows.first().ok_or_else(missing)?, "attrelid")?);
        let divides = rows.iter().find(|row| flag(row, "divides") && flag(row, "is_granted"));
        let partitioned_by = divides.map(|row| quote_ident(text(row, "attname")));
        // Besides the mapped columns, read the time and the transaction, which go into the message of a caught-up
        // event.
        let wanted = || {
            table.mapped().chain(&names.created_at).chain(&names.xid).chain(names.earlier.iter().map(|(_, name)| name))
        };
        rows.retain(|row| wanted().any(|column| column == text(row, "attname")));
        let is_id = |row: &SimpleQueryRow| text(row, "attname") == names.id;
        rows.retain(|row| reads == Reads::Rows || is_id(row));
        if !rows.iter().all(|row| flag(row, "is_granted")) {
            let fault = Fault::new(error::PRIVILEGE, format!("the role {:?} may not read table {name}", control.role));
            return Err(name.hint_select(fault, &control.role));
        }
        let no_id = || Fault::new(COLUMN_MISSING, format!("table {name} has no column for the id of an event"));
        let index = rows.iter().position(is_id).ok_or_else(no_id)?;
        let form = match (text(&rows[index], "typname"), text(&rows[index], "typcategory")) {
            ("uuid", _) => IdForm::Uuid,
            ("int2" | "int4" | "int8", _) => IdForm::Integer,
            (_, "S") => IdForm::Text(parsed(&rows[index], "base")?),
            _ => IdForm::Other,
        };
        let is_indexed = flag(&rows[index], "is_indexed") && !matches!(form, IdForm::Other);
        // The payload can be left out only if its column is not also used for another part of the message.
        let others = [&names.id, &names.aggregate_type, &names.aggregate_id, &names.event_type].into_iter();
        let is_only_payload = others
            .chain(&names.headers)
            .chain(&names.further)
            .chain(names.template_columns())
            .all(|other| *other != names.payload);
        let payload = rows.iter().find(|row| is_only_payload && text(row, "attname") == names.payload);
        // The placeholder is `{}`, in hex for `bytea`.
        let empty = |row| if layout::column(row).type_oid == BYTEA { "\\x7b7d" } else { "{}" };
        let payload = payload.map(|row| (quote_ident(&names.payload), empty(row)));
        let layout = layout::table(oid, name, rows.iter().map(layout::column).collect());
        Ok(Self { name: name.clone(), layout, id: IdColumn { index, form, is_indexed }, payload, partitioned_by })
    }

    /// Returns the id that the entry's row would have in this table, if the rule and the column's type allow one.
    fn row_id<'a>(&self, ids: Option<&EventIds>, entry: &'a JournalEntry) -> Option<&'a str> {
        ids?.row_id(&entry.id).filter(|id| self.id.form.takes(id))
    }

    fn id_column(&self) -> String {
        quote_ident(&self.layout.columns[self.id.index].name)
    }

    fn column_names(&self) -> impl Iterator<Item = String> {
        self.layout.columns.iter().map(|column| quote_ident(&column.name))
    }

    /// Returns the join of the table with the list of ids.
    fn join(&self, alias: &str, wanted: &str, entries: &[JournalEntry]) -> String {
        let (table, id) = (self.name.quoted(), self.id_column());
        if self.id.is_indexed {
            let columns = self.column_names().collect::<Vec<_>>().join(", ");
            let row = format!("SELECT {columns} FROM {table} own WHERE own.{id} = {wanted}");
            // LIMIT and OFFSET keep the subquery from being flattened, so the server looks up each id in order and
            // needs no sort. With partitions, it tries the likely ones first, and all of them only if that fails.
            let row = match self.likely_partitions(entries) {
                Some(likely) => format!("{row} AND {likely} UNION ALL {row} LIMIT 1"),
                None => format!("{row} OFFSET 0"),
            };
            return format!("LEFT JOIN LATERAL ({row}) {alias} ON true");
        }
        let cast = if matches!(self.id.form, IdForm::Other) { "::text" } else { "" };
        format!("LEFT JOIN {table} {alias} ON {alias}.{id}{cast} = {wanted}")
    }

    /// Returns the condition for the partitions that are likely to have the rows of these events.
    fn likely_partitions(&self, entries: &[JournalEntry]) -> Option<String> {
        let (time, commits) = (self.partitioned_by.as_ref()?, entries.iter().map(|entry| entry.commit_time.0));
        let limits = [
            commits.clone().min()?.saturating_sub(COMMIT_TIME_MARGIN_MICROS),
            commits.max()?.saturating_add(COMMIT_TIME_MARGIN_MICROS),
        ];
        let [from, to] = limits.map(|limit| timestamptz(Timestamp(limit)));
        // The subqueries hide the values from the planner. With outdated statistics, it could otherwise prefer an index
        // on the time to that on the id.
        Some(format!("own.{time} BETWEEN (SELECT {from}) AND (SELECT {to})"))
    }

    /// Extracts this table's columns from a result row, in which they begin at `first`. Returns `None` if the table does
    /// not have that event.
    fn tuple(&self, row: &SimpleQueryRow, first: usize) -> Result<Option<Tuple>, tokio_postgres::Error> {
        if row.try_get(first + self.id.index)?.is_none() {
            return Ok(None);
        }
        let value =
            |index| Ok(row.try_get(index)?.map_or(ColumnValue::Null, |text| ColumnValue::Text(text.as_bytes())));
        (first..first + self.layout.columns.len()).map(value).collect::<Result<_, _>>().map(Some)
    }
}

impl IdForm {
    fn name(&self) -> &str {
        match self {
            Self::Uuid => "uuid",
            Self::Integer => "bigint",
            Self::Text(name) => name,
            Self::Other => "text",
        }
    }

    /// Returns whether an id is a value of this type. Any other would make the whole query fail.
    fn takes(&self, id: &str) -> bool {
        let is_of_uuid = |(at, byte): (usize, u8)| match at {
            8 | 13 | 18 | 23 => byte == b'-',
            _ => byte.is_ascii_hexdigit(),
        };
        match self {
            Self::Uuid => id.len() == 36 && id.bytes().enumerate().all(is_of_uuid),
            Self::Integer => id.parse::<i64>().is_ok(),
            Self::Text(_) | Self::Other => !id.is_empty(),
        }
    }
}
