//! Builds the statement that moves due timers (scheduled events) into an outbox with any names and types of columns.
//!
//! It maps each field of a timer to a column, and fills in the PL/pgSQL template `move.sql`. Two variables of that
//! template appear in the SQL here. `portion` is the number of timers to move in one subtransaction. `aside` lists the
//! *kinds* (type and tenant) that the outbox keeps rejecting, whose timers go last so that they delay no others.
//!
//! A *misfit* is a timer with a value that this outbox cannot store, such as a tenant without a tenant column.

use waljet_pipeline::{Columns, constant};
use waljet_schema::dollar_quoted;

use super::floor::FLOOR;
use super::queues::{self, KIND, PAUSED};
use crate::options::TableName;
use crate::sql::{quote_ident, quote_literal};

/// The settings of the transaction that moves timers.
///
/// - `lock_timeout`: while the transaction waits, it keeps timers locked that a service may want to cancel.
/// - `synchronous_commit`: if a failover lost the commit, the timers would come back and fire again.
/// - Index scans only: the statistics may be outdated, and with any other plan each portion would read all timers.
/// - Immediate constraints: a violation must reject only its own timer, instead of failing the whole commit.
const SETTINGS: &str = "SET LOCAL lock_timeout = '200ms'; SET LOCAL synchronous_commit = on; \
    SET LOCAL enable_seqscan = off; SET LOCAL enable_bitmapscan = off; SET LOCAL jit = off; \
    SET CONSTRAINTS ALL IMMEDIATE;";

/// A block of PL/pgSQL returns nothing, so it leaves its counts in a setting.
const RESULT: &str = "SELECT counts[1] AS moved, counts[2] AS refused, counts[3] AS is_full \
    FROM string_to_array(current_setting('waljet.batch'), ' ') counts";

/// The condition that no other timer of the same aggregate is due before the timer `t`. Only then may `t` overtake the
/// timers that were put aside, without changing the order within its aggregate.
const IS_FIRST: &str = "NOT EXISTS (SELECT FROM waljet.timer earlier \
    WHERE (earlier.aggregate_type, earlier.aggregate_id) = (t.aggregate_type, t.aggregate_id) \
    AND earlier.refusal IS NULL AND (earlier.due_at, earlier.set_at) < (t.due_at, t.set_at) OFFSET 0)";

/// The SQL that moves due timers into one table, as that table is now.
#[derive(Clone, Debug)]
pub struct MoveStatement {
    pub(super) sql: String,
}

/// A column of the outbox.
#[derive(Debug)]
pub(super) struct Column {
    pub(super) name: String,
    /// The column's type as SQL, without a length.
    pub(super) data_type: String,
    /// Whether the type is `text` or a similar one.
    pub(super) is_text: bool,
    /// The column's default as SQL.
    pub(super) default: Option<String>,
    /// Whether the server computes its value, and takes none.
    pub(super) is_generated: bool,
    /// Whether the column is an integer that gets its value from a default or an identity.
    pub(super) is_numbered: bool,
    /// Whether an insert fails without a value for it.
    pub(super) needs_value: bool,
}

impl MoveStatement {
    /// Returns the statement for a table with the columns `found`, or the reason why no timer can be inserted into it.
    pub(super) fn new(table: &TableName, names: &Columns, found: &[Column]) -> Result<Self, String> {
        let mut insert = Insert { found, values: Vec::new(), misfits: Vec::new() };
        insert.id(&names.id)?;
        if names.has_whole_type() {
            insert.required("event_type", "(t.aggregate_type || '.' || t.event_type)", &names.event_type)?;
        } else {
            insert.required("aggregate_type", "t.aggregate_type", &names.aggregate_type)?;
            insert.required("event_type", "t.event_type", &names.event_type)?;
        }
        insert.required("aggregate_id", "t.aggregate_id", &names.aggregate_id)?;
        insert.payload(&names.payload)?;
        insert.optional_field("tenant_id", names.tenant_id.as_deref(), "NULL")?;
        insert.optional_field("schema_version", names.schema_version.as_deref(), "1")?;
        insert.headers(names.headers.as_deref())?;
        insert.created_at(names.created_at.as_deref());
        let is_set = |column: &Column| insert.values.iter().any(|(set, _)| set.name == column.name);
        if let Some(Column { name, .. }) = found.iter().find(|column| column.needs_value && !is_set(column)) {
            return Err(format!("its column {name:?} is NOT NULL and has no default, and a timer has no value for it"));
        }
        let (columns, values): (Vec<_>, Vec<_>) =
            insert.values.into_iter().map(|(column, value)| (quote_ident(&column.name), value)).unzip();
        let lock = "FOR UPDATE SKIP LOCKED";
        let next_portion =
            |timers: String| format!("ARRAY(SELECT id FROM ({timers}) due ORDER BY due_at, set_at LIMIT portion)");
        // The template takes its next portion from the first of three sets that is not empty: `others` (the kinds that
        // are not put aside), `untried` (all kinds), and `refused` (retries of rejected timers).
        let block = format!(
            include_str!("move.sql"),
            table = table.quoted(),
            others = next_portion(queues::untried(&format!("{KIND} <> ALL (aside) AND {IS_FIRST}"), "portion", lock)),
            untried = next_portion(queues::untried("true", "portion", lock)),
            refused = next_portion(queues::refused("now()", "portion", lock)),
            kind = KIND,
            floor = FLOOR,
            paused = PAUSED,
            columns = columns.join(", "),
            values = values.join(", "),
            misfit = format_args!("CASE WHEN false THEN NULL {} END", insert.misfits.join(" ")),
        );
        Ok(Self { sql: format!("{SETTINGS} DO {}; {RESULT}", dollar_quoted(&block)) })
    }
}

/// The parts of an `INSERT` from the timer `t`. A *field* is a column of the timer.
struct Insert<'a> {
    /// The columns of the outbox.
    found: &'a [Column],
    /// The columns to set, each with its value as SQL.
    values: Vec<(&'a Column, String)>,
    /// Branches `WHEN condition THEN reason` of an SQL `CASE`. They reject timers with a value that the outbox cannot
    /// store.
    misfits: Vec<String>,
}

impl<'a> Insert<'a> {
    /// Sets the id that `waljet.schedule` has returned, unless the table numbers its rows.
    fn id(&mut self, name: &str) -> Result<(), String> {
        let column = self.existing(name)?;
        if column.is_numbered {
            return Ok(());
        }
        if !column.is_text && column.data_type != "uuid" {
            let found = &column.data_type;
            return Err(format!(
                "its column {name:?} has type {found}, expected uuid or text, or a number with a default"
            ));
        }
        self.set(column, column.converted("t.id"))
    }

    /// Sets the payload. A timer need not have one, so a column that demands a value gets JSON's `null`.
    fn payload(&mut self, name: &str) -> Result<(), String> {
        let is_demanded = self.column(Some(name)).is_some_and(|column| column.needs_value);
        self.required("payload", if is_demanded { "coalesce(t.payload, 'null')" } else { "t.payload" }, name)
    }

    /// Sets a field that every event has. `source` is its value as SQL, and `name` its column or a constant.
    fn required(&mut self, field: &str, source: &str, name: &str) -> Result<(), String> {
        if let Some(value) = constant(name) {
            self.require_constant(field, source, value);
            return Ok(());
        }
        let column = self.existing(name)?;
        self.set(column, column.converted(source))
    }

    /// Sets an optional field. `implied_value` is the value, as SQL, that an event has if its table has no such column.
    fn optional_field(&mut self, field: &str, name: Option<&str>, implied_value: &str) -> Result<(), String> {
        if let Some(value) = name.and_then(constant) {
            self.require_constant(field, &format!("t.{field}"), value);
        } else if let Some(column) = self.column(name) {
            self.set(column, column.or_default(&format!("t.{field}"), implied_value))?;
        } else {
            let reason = quote_literal(&format!("the outbox has no column for {field}"));
            self.misfits.push(format!(
                "WHEN coalesce(t.{field}, {implied_value}) IS DISTINCT FROM {implied_value} THEN {reason}"
            ));
        }
        Ok(())
    }

    /// Sets the headers. The libraries add trace headers automatically, so a table without a headers column must not
    /// reject those.
    fn headers(&mut self, name: Option<&str>) -> Result<(), String> {
        let Some(column) = self.column(name) else {
            let own = "t.headers - 'traceparent'::text - 'tracestate'::text <> '{}'::jsonb";
            self.misfits.push(format!("WHEN {own} THEN 'the outbox has no column for headers'"));
            return Ok(());
        };
        self.set(column, column.or_default("t.headers", "'{}'"))
    }

    /// Sets the time of the insert if that column has no default, as in the table of an ORM.
    fn created_at(&mut self, name: Option<&str>) {
        self.values.extend(self.column(name).filter(|column| column.needs_value).map(|at| (at, "now()".to_owned())));
    }

    /// Rejects timers whose field differs from the constant that the configuration gives all events.
    fn require_constant(&mut self, field: &str, source: &str, value: &str) {
        let reason = quote_literal(&format!("[outbox.columns] gives every event the {field} {value:?}"));
        self.misfits.push(format!("WHEN {source}::text <> {} THEN {reason}", quote_literal(value)));
    }

    fn set(&mut self, column: &'a Column, value: String) -> Result<(), String> {
        let name = &column.name;
        if column.is_generated {
            return Err(format!("its column {name:?} is generated, so a timer cannot set it"));
        }
        if self.values.iter().any(|(set, _)| set.name == *name) {
            return Err(format!("its column {name:?} is mapped to two fields of an event"));
        }
        self.values.push((column, value));
        Ok(())
    }

    fn existing(&self, name: &str) -> Result<&'a Column, String> {
        self.column(Some(name)).ok_or_else(|| format!("it has no column {name:?}"))
    }

    fn column(&self, name: Option<&str>) -> Option<&'a Column> {
        self.found.iter().find(|column| Some(&*column.name) == name)
    }
}

impl Column {
    /// Converts a value to the column's type. A cast would truncate a text that is too long, whereas the insert rejects
    /// it.
    fn converted(&self, value: &str) -> String {
        match &*self.data_type {
            _ if self.is_text => format!("({value})::text"),
            "bytea" => format!("convert_to(({value})::text, 'UTF8')"),
            "jsonb" => format!("({value})::jsonb"),
            other => format!("({value})::text::{other}"),
        }
    }

    /// Like [`Self::converted`], but replaces NULL with the column's default, or with `implied_value` if the column
    /// needs a value.
    fn or_default(&self, value: &str, implied_value: &str) -> String {
        match &self.default {
            Some(default) => format!("coalesce({}, {default})", self.converted(value)),
            None if self.needs_value => self.converted(&format!("coalesce({value}, {implied_value})")),
            None => self.converted(value),
        }
    }
}
