//! Reads `waljet.inbox`, in which workers with the inbox option record the ids of the events that they have processed.

use waljet_event::Timestamp;
use waljet_event::headers::commit_time;
use waljet_fault::Fault;
use waljet_postgres::sql::quote_literal;
use waljet_schema::INBOX;

use super::ConsumerTables;

impl ConsumerTables {
    /// Returns whether a consumer's workers have recorded an id within the last day.
    pub async fn uses_inbox(&self, name: &str) -> Result<bool, Fault> {
        self.has_ids(name, "now() - interval '1 day'").await
    }

    /// Returns whether the inbox has an id that a consumer's workers have recorded since a time.
    pub async fn has_inbox_ids_since(&self, name: &str, since: Timestamp) -> Result<bool, Fault> {
        let Some(since) = commit_time(since) else { return Ok(false) };
        self.has_ids(name, &quote_literal(&since)).await
    }

    /// Looks for an id that was recorded at or after `since`, which is an SQL expression.
    async fn has_ids(&self, name: &str, since: &str) -> Result<bool, Fault> {
        if !self.session.is_installed(INBOX).await? {
            return Ok(false);
        }
        let sql = format!("SELECT FROM waljet.inbox WHERE consumer = waljet.inbox_name($1) AND at >= {since} LIMIT 1");
        Ok(!self.query("read the inbox", &sql, &[&name], |_| Ok(())).await?.is_empty())
    }
}
