//! Stores a record of the stream's durable NATS consumers, so that they can be created again if the stream is rebuilt.
//!
//! The record is in the row of the journal (the relay's index of published events), so it is discarded together with
//! the journal whose sequences it refers to.

use waljet_fault::Fault;

use super::JournalTable;
use crate::connect::row::optional;
use crate::sql::{ascii_json_literal, quote_literal};

impl JournalTable {
    /// Reads the record as JSON. Returns `None` if nothing was recorded.
    ///
    /// # Errors
    ///
    /// The table or a privilege is missing, or any fault of the connection.
    pub async fn durable_consumers(&self) -> Result<Option<String>, Fault> {
        self.check_access().await?;
        let sql = format!("SELECT durable_consumers FROM waljet.journal WHERE slot = {}", self.slot);
        let rows = self.rows("read the recorded consumers", &sql).await?;
        Ok(rows.first().and_then(|row| optional(row, "durable_consumers")))
    }

    /// Returns for how many seconds after the record was written the relay went on storing events. `None` if the record
    /// has no time. The checkpoint's own time would not do: it also advances while no event is stored.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn durable_consumers_lag(&self) -> Result<Option<i64>, Fault> {
        let sql = format!(
            "SELECT extract(epoch FROM (SELECT p.stored_at FROM waljet.journal_page p \
                 WHERE p.slot = j.slot AND p.stored_at IS NOT NULL ORDER BY p.last_sequence DESC LIMIT 1) \
             - j.durable_consumers_at)::bigint AS lag FROM waljet.journal j WHERE j.slot = {}",
            self.slot
        );
        let rows = self.rows("read the age of the recorded consumers", &sql).await?;
        Ok(rows.first().and_then(|row| optional(row, "lag")?.parse().ok()))
    }

    /// Replaces the record with the consumers of the stream that was created at `stream_created`.
    ///
    /// Returns `false`, and keeps the old record, if the relay's checkpoint says that events are missing, or belongs to
    /// another stream. A rebuild is then pending, and needs the old record.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn store_durable_consumers(&self, json: &str, stream_created: &str) -> Result<bool, Fault> {
        let sql = format!(
            "UPDATE waljet.journal j SET durable_consumers = {}, durable_consumers_at = now() \
             FROM waljet.checkpoint c \
             WHERE j.slot = {} AND c.slot = j.slot AND c.gap IS NULL AND c.stream_created = {} RETURNING true",
            ascii_json_literal(json),
            self.slot,
            quote_literal(stream_created)
        );
        Ok(!self.rows("record the durable consumers", &sql).await?.is_empty())
    }
}
