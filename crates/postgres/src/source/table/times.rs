//! Checks the timestamps of the rows to replay. Producers may write any timestamp, even one in the future.

use waljet_fault::Fault;

use super::{COUNT_TIMEOUT, ReplayTable, TableSource};
use crate::outbox::time_zone::instant_sql;
use crate::sql::quote_literal;

impl TableSource {
    /// Returns whether all rows to replay have a timestamp before `time`. Call this before reading any row.
    pub async fn is_before(&self, tables: &[ReplayTable], time: &str) -> Result<bool, Fault> {
        for (part, table) in self.remaining.iter().zip(tables) {
            let Some(column) = table.created_at.as_deref().map(|column| instant_sql(column, &table.zone)) else {
                return Ok(false);
            };
            let sql = format!(
                "SELECT FROM (SELECT {column} AS written {}) selected WHERE (written < {}) IS NOT TRUE LIMIT 1",
                part.from,
                quote_literal(time)
            );
            if !self.control.rows_within("look for rows with a later time", &sql, COUNT_TIMEOUT).await?.is_empty() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}
