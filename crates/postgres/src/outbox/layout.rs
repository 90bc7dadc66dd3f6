//! The layout of an outbox table whose rows are read with SQL.

use tokio_postgres::SimpleQueryRow;
use waljet_pgoutput::Oid;
use waljet_pipeline::omitted::{MAX_VALUE_BYTES, PREFIX, SUFFIX};
use waljet_pipeline::{ColumnLayout, Moves, TableLayout};

use crate::connect::row::text;
use crate::options::TableName;
use crate::sql::quote_ident;

/// A value that is stored in fewer bytes is not measured. Neither of PostgreSQL's methods compresses more than this.
const MAX_UNMEASURED_BYTES: usize = MAX_VALUE_BYTES / 256;

/// Returns the layout of a table with its present columns.
pub(crate) fn table(oid: Oid, name: &TableName, columns: Vec<ColumnLayout>) -> TableLayout {
    TableLayout { table: oid, outbox: Some(name.to_string()), moves: Moves::Never, columns, unclear: Vec::new() }
}

/// Reads `attname` and `atttypid` of a row of `pg_attribute`. The query must [resolve
/// domains](crate::domains::resolved_atttypid).
pub(crate) fn column(row: &SimpleQueryRow) -> ColumnLayout {
    let type_oid = Oid(text(row, "atttypid").parse().unwrap_or(0));
    ColumnLayout { name: text(row, "attname").to_owned(), now: None, type_oid }
}

/// Returns the expression that reads a column, with a [placeholder](waljet_pipeline::omitted) for a value that is too
/// large. `table` is empty, or an alias and a dot.
pub(crate) fn select(table: &str, column: &ColumnLayout) -> String {
    let name = format!("{table}{}", quote_ident(&column.name));
    let (measured, convert) = match column.type_oid.0 {
        17 => ("bytea", "::bytea"),
        25 | 1043 => ("text", ""),
        114 => ("text", "::json"),
        3802 => ("text", "::jsonb"),
        _ => return name,
    };
    let size = format!("octet_length({name}::{measured})");
    format!(
        "CASE WHEN pg_column_size({name}) > {MAX_UNMEASURED_BYTES} AND {size} > {MAX_VALUE_BYTES} \
         THEN concat('{PREFIX}', {size}, '{SUFFIX}'){convert} ELSE {name} END"
    )
}
