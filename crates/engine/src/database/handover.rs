//! Stores the state that an owner (the one process that runs a consumer) hands over to its successor, so that a
//! takeover does not reset rate limits and pauses. The dispatcher builds the JSON, and this module only reads and
//! writes it.
//!
//! The state is a snapshot in the `handover` column of `waljet.consumer_dispatch`. It includes *waits*: the times until
//! a rate limit or a pause allows the next call. With many tenants, rewriting all waits after each call would be
//! expensive, so the owner appends only the changed ones to a log, the table `waljet.consumer_wait`. It replaces the
//! log when half of it is obsolete, when the workers' options change, and after a `resume`.
//!
//! No owner reads the log. At each takeover, the `pass_waits_on` trigger merges it into the snapshot.

use std::time::Duration;

use super::OwnerToken;
use crate::sql::{Connection, SqlError};

/// An SQL condition: the role may write the log. That privilege is optional.
const HAS_LOG: &str = "(SELECT bool_and(has_table_privilege('waljet.consumer_wait', privilege))
    FROM unnest('{SELECT,INSERT,DELETE}'::text[]) privilege)";

/// What an owner writes for its successor, in one transaction.
#[derive(Debug)]
pub struct HandoverChange {
    /// The new JSON of the `handover` column, if it has changed.
    pub handover: Option<String>,
    /// Whether the existing rows of the log are obsolete and must be deleted.
    pub clears_log: bool,
    /// A new row for the log: an increasing number that orders the rows, and the waits as JSON.
    pub waits: Option<(usize, String)>,
}

impl OwnerToken {
    /// Reads the JSON that the last owner has left for its successor, and how old it is.
    pub(crate) async fn handover(self, db: &mut dyn Connection) -> Result<Option<(String, Duration)>, SqlError> {
        let statement = format!(
            "SELECT handover, extract(epoch FROM now() - handover_at) FROM waljet.consumer_dispatch
            WHERE consumer = {} AND (handover, handover_at) IS NOT NULL",
            self.consumer
        );
        let Some(row) = db.rows(&statement, &[]).await?.pop() else { return Ok(None) };
        Ok(Some((row.get(0)?, Duration::try_from_secs_f64(row.get(1)?).unwrap_or_default())))
    }

    /// Writes a change. Returns whether the role may write the `consumer_wait` log. That is queried only when the
    /// `handover` column is written, so the result is otherwise `None`.
    pub(crate) async fn hand_over(
        self,
        tx: &mut dyn Connection,
        change: &HandoverChange,
    ) -> Result<Option<bool>, SqlError> {
        let consumer = self.consumer;
        if change.clears_log {
            tx.rows(&format!("DELETE FROM waljet.consumer_wait WHERE consumer = {consumer}"), &[]).await?;
        }
        if let Some((number, waits)) = &change.waits {
            let statement = format!(
                "INSERT INTO waljet.consumer_wait (consumer, number, waits) VALUES ({consumer}, {number}, $1::jsonb)"
            );
            tx.rows(&statement, std::slice::from_ref(waits)).await?;
        }
        let Some(handover) = &change.handover else { return Ok(None) };
        let statement = format!(
            "INSERT INTO waljet.consumer_dispatch (consumer, handover, handover_at) VALUES ({consumer}, $1::jsonb, now())
            ON CONFLICT (consumer) DO UPDATE SET handover = excluded.handover, handover_at = excluded.handover_at
            RETURNING {HAS_LOG}::text"
        );
        tx.rows(&statement, std::slice::from_ref(handover)).await?.pop().map(|row| row.get(0)).transpose()
    }
}
