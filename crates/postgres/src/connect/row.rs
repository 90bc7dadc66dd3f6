//! Reads the columns of a row that the server has sent as text.

use std::str::FromStr;

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;

use crate::error;

/// Returns a column's text, empty for NULL.
pub(crate) fn text<'a>(row: &'a SimpleQueryRow, column: &str) -> &'a str {
    value(row, column).unwrap_or_default()
}

/// Returns a column's text, or `None` for NULL.
pub(crate) fn optional(row: &SimpleQueryRow, column: &str) -> Option<String> {
    value(row, column).map(str::to_owned)
}

/// Like [`optional`], without a copy. A misspelt name would look like NULL, so it fails the tests.
pub(crate) fn value<'a>(row: &'a SimpleQueryRow, column: &str) -> Option<&'a str> {
    debug_assert!(row.columns().iter().any(|found| found.name() == column), "the query has no column {column:?}");
    row.try_get(column).ok().flatten()
}

/// Like [`optional`], for a column that the row may lack.
pub(crate) fn if_present(row: &SimpleQueryRow, column: &str) -> Option<String> {
    row.try_get(column).ok().flatten().map(str::to_owned)
}

/// Returns a column's value. It is a fault if the column does not exist.
pub(crate) fn parsed<T: FromStr>(row: &SimpleQueryRow, column: &str) -> Result<T, Fault> {
    let found = text(row, column);
    row.try_get(column).map_err(error::protocol)?;
    found.parse().map_err(|_| error::protocol(format_args!("it sent {found:?} for {column}")))
}

/// Returns whether a boolean column is true.
pub(crate) fn flag(row: &SimpleQueryRow, column: &str) -> bool {
    text(row, column) == "t"
}
