//! Schema detection: which columns and functions the consumer tables have in a database, and which columns the role may
//! read.
//!
//! A version number is not enough. Monitoring roles have grants for single columns, and the `SCHEMA` script of an older
//! crate keeps newer columns but reinstalls its own functions.

use std::collections::BTreeMap;

use serde::Deserialize;

use crate::sql::{Connection, SqlError};

/// The expression for the version of the functions. It needs no privilege.
pub(super) const VERSION: &str = "coalesce((SELECT substring(prosrc FROM '[0-9]+')::integer FROM pg_proc
    WHERE proname = 'consumers_version' AND pronamespace = to_regnamespace('waljet') AND pronargs = 0), 0)";

/// The columns and the functions of one database.
#[derive(Clone, Debug, Deserialize)]
pub struct Layout {
    /// The version of the functions. Each migration changes it.
    pub(super) version: u32,
    /// Whether the role may read each column, by names such as `consumer_type.since`.
    columns: BTreeMap<String, bool>,
}

impl Layout {
    /// Returns the query that yields a `Layout` as JSON.
    pub fn query() -> String {
        format!(
            "SELECT jsonb_build_object('version', {VERSION}, 'columns', coalesce(jsonb_object_agg(
                relname || '.' || attname, has_column_privilege(attrelid, attnum, 'SELECT') IS TRUE), '{{}}'))::text
            FROM pg_class c JOIN pg_attribute ON attrelid = c.oid AND attnum > 0 AND NOT attisdropped
            WHERE relname LIKE 'consumer%' AND relnamespace = to_regnamespace('waljet') AND relkind <> 'i'"
        )
    }

    pub(super) async fn read(db: &mut dyn Connection) -> Result<Self, SqlError> {
        let row = db.rows(&Self::query(), &[]).await?.pop().ok_or_else(SqlError::unexpected)?;
        serde_json::from_str(row.text(0).unwrap_or_default()).map_err(SqlError::of)
    }

    /// Returns the layout without the columns that the role may not read. This is for monitoring, which shows as much
    /// as it can. Any other statement must fail instead, so that a missing privilege is not mistaken for missing data.
    #[must_use]
    pub fn readable(&self) -> Self {
        let columns = self.columns.clone().into_iter().filter(|(_, is_readable)| *is_readable).collect();
        Self { columns, ..*self }
    }

    /// Returns whether a table has all these columns.
    pub fn has(&self, table: &str, columns: &[&str]) -> bool {
        columns.iter().all(|column| self.columns.contains_key(&format!("{table}.{column}")))
    }

    /// Returns the name of a column, or the expression `otherwise` if the table lacks the column.
    pub fn column_or<'a>(&self, table: &str, column: &'a str, otherwise: &'a str) -> &'a str {
        if self.has(table, &[column]) { column } else { otherwise }
    }

    /// Returns whether there are the columns for limits, pauses and `retry_for`.
    pub fn has_limits(&self) -> bool {
        self.has("consumer_event", &["retried_for"])
    }

    /// Returns whether the columns for named streams, bound roles and restores exist.
    pub fn has_streams(&self) -> bool {
        self.has("consumer_type", &["counts_after"])
    }
}
