//! Finds the columns of the consumer tables that the role may read.
//!
//! A monitoring role has grants for single columns, so that it cannot read events. Monitoring shows as much as it can.
//! Any other statement must fail instead, so that a missing privilege is not mistaken for missing data.

use waljet_fault::Fault;

use super::ConsumerTables;

const QUERY: &str = "SELECT ARRAY(
    SELECT relname || '.' || attname FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
    WHERE relname LIKE 'consumer%' AND relnamespace = to_regnamespace('waljet') AND relkind <> 'i'
        AND attnum > 0 AND has_column_privilege(attrelid, attnum, 'SELECT')
    ORDER BY 1) AS columns";

/// The readable columns, by names such as `consumer_type.since`.
pub(super) struct ReadableColumns(Vec<String>);

impl ReadableColumns {
    /// Returns whether the role may read all these columns of a table.
    pub(super) fn has(&self, table: &str, columns: &[&str]) -> bool {
        columns.iter().all(|column| self.0.contains(&format!("{table}.{column}")))
    }
}

impl ConsumerTables {
    pub(super) async fn readable_columns(&self) -> Result<ReadableColumns, Fault> {
        let context = "read the privileges on the consumers' tables";
        let rows = self.cached(context, QUERY, |row| row.try_get::<_, Vec<String>>("columns")).await?;
        Ok(ReadableColumns(rows.concat()))
    }
}
