//! Checks the timestamps of the rows to replay. Producers may write any timestamp, even one in the future.

use waljet_fault::Fault;

use super::{ReplayTable, TableSource};
use crate::connect::row::flag;
use crate::outbox::time_zone::instant_sql;
use crate::sql::quote_literal;

/// Returns an aggregate for the latest time of a table's rows. Its result is a constant in SQL, or NULL if a row has no
/// time.
pub(super) fn latest_sql(table: &ReplayTable) -> String {
    let Some(time) = table.created_at.as_deref().map(|column| instant_sql(column, &table.zone)) else {
        return "NULL".to_owned();
    };
    format!(
        "CASE WHEN count(*) = 0 THEN format('%L::timestamptz', '-infinity') \
         WHEN count({time}) = count(*) THEN format('%L::%s', max({time}), pg_typeof(max({time}))) END"
    )
}

impl TableSource {
    /// Returns whether all rows to replay have a timestamp before `time`. Call this before reading any row.
    pub async fn is_before(&self, time: &str) -> Result<bool, Fault> {
        let mut condition = "true".to_owned();
        for latest in &self.rows.latest {
            let Some(latest) = latest else { return Ok(false) };
            condition = format!("{condition} AND {latest} < {}", quote_literal(time));
        }
        let sql = format!("SELECT {condition} AS is_before");
        Ok(flag(&self.control.row("look for rows with a later time", &sql).await?, "is_before"))
    }
}
