//! The layout of an outbox table whose rows are read with SQL.

use tokio_postgres::SimpleQueryRow;
use waljet_pgoutput::Oid;
use waljet_pipeline::{ColumnLayout, Moves, TableLayout};

use crate::connect::row::text;
use crate::options::TableName;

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
