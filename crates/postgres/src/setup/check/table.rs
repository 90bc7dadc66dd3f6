//! Checks that each outbox table exists and is an ordinary or a partitioned table, and that its configured columns
//! exist and are sent by the publication.
//!
//! The configuration names three kinds of columns. *Wanted* columns must exist. *Assumed* columns come from the preset
//! (a known table layout), and are used if they exist. Both are *mapped* to parts of the event, such as its id or
//! payload. *Further* columns are only named by routing rules and headers.

use std::collections::BTreeSet;

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use waljet_fault::{Check, Fault, Finding, Remedy, hint};
use waljet_pipeline::error::SAME_ID;

use super::ids;
use crate::connect::control_connection::ControlConnection;
use crate::connect::row::text;
use crate::error::{COLUMN_MISSING, COLUMN_UNPUBLISHED, TABLE_KIND};
use crate::options::{Messages, SourceOptions, SourceTable, TableName};
use crate::setup::publication::{Membership, Published};

/// The first version whose publications can send generated columns.
pub(super) const GENERATED_SENT: u32 = 180_000;

/// The name of the checks of the columns.
const COLUMNS: &str = "columns";

const CORRECT_COLUMNS: &str = "correct [outbox.columns] as waljet check proposes, or choose another outbox.preset";

pub(super) async fn check(control: &ControlConnection, options: &SourceOptions) -> Result<Vec<Check>, Fault> {
    let mut checks = Vec::new();
    let published = Published::read(control, options).await?;
    let (hypertables, all_columns) = (hypertables(control, options).await?, read_columns(control, options).await?);
    let mut id_checks = ids::check(control, &options.tables).await?;
    for (index, (state, table)) in published.of(options).enumerate() {
        let name = format!("table {}", table.name);
        if let Some(fault) = state.table_fault(&table.name) {
            checks.push(Check::fault(name, fault));
            continue;
        }
        if !hypertables[index].is_empty() {
            checks.push(Check::fault(name, hypertable_fault(&table.name)));
            continue;
        }
        let partitioned = state.kind == Some('p');
        checks.push(Check::good(&name, if partitioned { "partitioned table" } else { "table" }));
        match columns(control, options, (table, state), &all_columns[index]) {
            Ok(found) => checks.extend(found.into_iter().chain(id_checks[index].take())),
            Err(fault) => checks.push(Check::fault(COLUMNS, fault)),
        }
    }
    let plain: Vec<_> = options.tables.iter().zip(&all_columns).filter(|(table, _)| table.plain_ids).collect();
    if plain.len() > 1 {
        let mut numbered = Vec::new();
        for (table, rows) in plain {
            let (name, id) = (&table.name, table.id());
            if rows.iter().any(|row| text(row, "name") == id && is_number(text(row, "type"))) {
                numbered.push((name, id));
            }
        }
        checks.extend(ids::check_distinct(control, &numbered).await?);
    }
    // Rules and headers can also name fields of logical messages, so a name without a column may be correct.
    if options.messages == Messages::Off && !checks.iter().any(|check| matches!(check.finding, Finding::Fault(_))) {
        checks.extend(unknown_columns(control, options).await?);
    }
    Ok(checks)
}

/// Warns of column names in routing rules and headers that no outbox table has, and so are probably misspelled.
async fn unknown_columns(control: &ControlConnection, options: &SourceOptions) -> Result<Vec<Check>, Fault> {
    let mut unknown: BTreeSet<&str> =
        options.tables.iter().flat_map(|table| &*table.further).map(String::as_str).collect();
    if unknown.is_empty() {
        return Ok(Vec::new());
    }
    let sql =
        format!("SELECT DISTINCT attname FROM pg_attribute WHERE attrelid = ANY ({}) AND attnum > 0", options.oids());
    for row in control.rows("read the columns of the outbox tables", &sql).await? {
        unknown.remove(text(&row, "attname"));
    }
    let warning = |column| {
        let what =
            format!("no outbox table has column {column:?}: a rule for it never matches, and its header is left out");
        Check::warning("columns", what, "correct the name in [[route.rules]], [headers] or cloudevents.extensions")
    };
    Ok(unknown.into_iter().map(warning).collect())
}

/// Returns a row for each table that is a hypertable of TimescaleDB.
async fn hypertables(control: &ControlConnection, options: &SourceOptions) -> Result<Vec<Vec<SimpleQueryRow>>, Fault> {
    let sql = "SELECT FROM pg_trigger WHERE tgrelid = listed.oid AND tgname = 'ts_insert_blocker'";
    control.rows_of_each("look for triggers of the outbox", [], options.each_table(), sql).await
}

/// The rows of a hypertable are in other tables (chunks), and are sent under their names.
fn hypertable_fault(table: &TableName) -> Fault {
    let what = format!("{table} is a hypertable: its rows are in chunks, which are separate tables and not published");
    Fault::new(TABLE_KIND, what).hint("use an ordinary or a partitioned table for the outbox")
}

/// Returns a fault for each outbox table that exists, but lacks a configured column. The role needs no privilege.
///
/// # Errors
///
/// Any fault of the connection.
pub fn missing_columns(options: &SourceOptions) -> BoxFuture<'_, Result<Vec<Fault>, Fault>> {
    Box::pin(async move {
        let (control, mut faults) = (options.connect.acquire().await?, Vec::new());
        for (table, rows) in options.tables.iter().zip(read_columns(&control, options).await?) {
            faults.extend(missing_column_fault(&table.name, &table.columns, &rows).filter(|_| !rows.is_empty()));
        }
        control.keep_open();
        Ok(faults)
    })
}

/// Returns a fault of the tables or their columns for which a relay would not start.
///
/// # Errors
///
/// Any fault of the connection.
pub fn first_table_fault(options: &SourceOptions) -> BoxFuture<'_, Result<Option<Fault>, Fault>> {
    Box::pin(async move {
        let control = options.connect.acquire().await?;
        let checks = check(&control, options).await?;
        control.keep_open();
        // Ids can be unique without a unique index.
        Ok(checks.into_iter().find_map(|check| match check.finding {
            Finding::Fault(fault) if fault.code != SAME_ID => Some(fault),
            _ => None,
        }))
    })
}

async fn read_columns(control: &ControlConnection, options: &SourceOptions) -> Result<Vec<Vec<SimpleQueryRow>>, Fault> {
    let sql = "SELECT a.attname AS name, a.attgenerated AS generated, a.atttypid::regtype::text AS type \
               FROM pg_attribute a WHERE a.attrelid = listed.oid AND a.attnum > 0 AND NOT a.attisdropped ORDER BY a.attnum";
    control.rows_of_each("read the columns of the outbox", [], options.each_table(), sql).await
}

fn missing_column_fault(table: &TableName, wanted: &[String], rows: &[SimpleQueryRow]) -> Option<Fault> {
    let existing: Vec<&str> = rows.iter().map(|row| text(row, "name")).collect();
    let missing: Vec<&str> = wanted.iter().map(String::as_str).filter(|column| !existing.contains(column)).collect();
    (!missing.is_empty()).then(|| {
        let message = format!("table {table} lacks {}; it has {}", missing.join(", "), existing.join(", "));
        Fault::new(COLUMN_MISSING, message).hint(CORRECT_COLUMNS)
    })
}

/// Checks the columns of one table. A mapped column that is missing or cannot be sent ends the check with a fault.
fn columns(
    control: &ControlConnection,
    options: &SourceOptions,
    (table, state): (&SourceTable, &Membership),
    rows: &[SimpleQueryRow],
) -> Result<Vec<Check>, Fault> {
    let SourceTable { name: table, columns: wanted, assumed, further, earlier: _, plain_ids } = table;
    let find = |column: &String| rows.iter().find(|row| text(row, "name") == column);
    if let Some(fault) = missing_column_fault(table, wanted, rows) {
        return Err(fault);
    }
    let (existing, absent): (Vec<&String>, Vec<&String>) = assumed.iter().partition(|column| find(column).is_some());
    // The catalog rows of the mapped columns.
    let mapped = || wanted.iter().chain(existing.iter().copied()).filter_map(find);
    let is_sent =
        |row: &SimpleQueryRow| options.polled.is_some() || !state.omitted.iter().any(|name| name == text(row, "name"));
    if let Some(row) = mapped().find(|row| !text(row, "generated").is_empty() && !is_sent(row)) {
        return Err(generated(control, options, table, row));
    }
    if let Some(row) = mapped().find(|row| matches!(text(row, "type"), "oid" | "lo")) {
        let message = format!(
            "column {:?} refers to a large object; only its number is sent, not its content",
            text(row, "name")
        );
        let fault = Fault::new(COLUMN_UNPUBLISHED, message);
        return Err(fault.hint("store the content in a bytea or jsonb column"));
    }
    let mut checks = vec![Check::good(COLUMNS, format!("{} mapped, all exist", wanted.len() + existing.len()))];
    if !absent.is_empty() {
        let names = absent.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(", ");
        let what =
            format!("{table} has no {names}, which the preset uses: its events are published without these values");
        checks.push(Check::warning(
            COLUMNS,
            what,
            "set the names of these columns in [outbox.columns], or set them to \"\" there",
        ));
    }
    for row in further.iter().filter_map(find).filter(|row| !is_sent(row)) {
        let what = format!(
            "the publication does not send column {:?} of {table}: rules and headers see NULL in live events, but its \
             value in a backfill, a repair or a replay from the table",
            text(row, "name")
        );
        checks.push(Check::warning(
            COLUMNS,
            what,
            "use a column that is neither generated nor left out of a column list",
        ));
    }
    // The first wanted column is the event id. `plain_ids` means that the relay adds no prefix to it.
    if let Some(row) = wanted.first().and_then(find).filter(|row| *plain_ids && is_number(text(row, "type"))) {
        let message = format!(
            "ids are numbers (column {:?} is {}) and only unique in this table: if another relay publishes to the \
             stream, or the numbers start again, the stream rejects an event with the same number as a duplicate",
            text(row, "name"),
            text(row, "type")
        );
        checks.push(Check::warning("id", message, "set outbox.id_prefix, or use uuid for the ids"));
    }
    Ok(checks)
}

fn is_number(column_type: &str) -> bool {
    matches!(column_type, "smallint" | "integer" | "bigint")
}

/// Returns the fault for a generated column that the publication does not send.
fn generated(control: &ControlConnection, options: &SourceOptions, table: &TableName, row: &SimpleQueryRow) -> Fault {
    let column = text(row, "name");
    let message = format!("column {column:?} of {table} is generated; the publication does not send generated columns");
    let hint = if control.version >= GENERATED_SENT && text(row, "generated") == "s" {
        let publication = crate::sql::quote_ident(&options.publication);
        hint!(
            "ALTER PUBLICATION {publication} SET (publish_generated_columns = stored); rows that the slot already has \
             lack the column: if the relay has run before, {} publishes them from the table; otherwise use another \
             column until the slot has passed them",
            Remedy::CatchUp
        )
    } else {
        "use an ordinary column, which a trigger can fill".into()
    };
    Fault::new(COLUMN_UNPUBLISHED, message).hint(hint)
}
