//! Stores the last attempts of each target (webhook endpoint) in `waljet.target_attempt`, in one ring buffer for
//! successes and one for failures. This is for the built-in NATS server, whose data ends with its process.

use std::time::Duration;

use base64::prelude::{BASE64_STANDARD, Engine};
use serde::Serialize;
use waljet_fault::Fault;

use super::database::{WebhookDatabase, decoded, json};
use super::{TargetRow, TargetStore};
use crate::attempt::Attempt;
use crate::attempts::{Cursor, Logged, RING};
use crate::rules::TargetId;

/// The columns that map directly to fields of an [`Attempt`].
const COLUMNS: &str = "at, event_id, event_type, sequence, attempt, status, reason, latency_ms";

/// An attempt whose response is in Base64, since the database's encoding may lack its characters.
#[derive(Serialize)]
struct AttemptRow {
    target: TargetId,
    /// The attempt's index in the batch.
    number: usize,
    has_failed: bool,
    key: String,
    #[serde(flatten)]
    attempt: Attempt,
}

impl WebhookDatabase {
    /// Returns whether this role may change the table. That privilege is optional.
    pub(crate) async fn can_keep_attempts(&self) -> Result<bool, Fault> {
        let sql = "SELECT 1 WHERE has_table_privilege('waljet.target_attempt', 'UPDATE')";
        self.run("read the privileges on the table of attempts", sql).await
    }

    /// Writes attempts over the oldest ones in their ring buffers. Attempts of a removed target are skipped.
    pub(crate) async fn keep_attempts(&self, batch: Vec<Logged>) -> Result<(), Fault> {
        let to_row = |(number, Logged { target, key, mut attempt })| {
            attempt.response = attempt.response.map(|text| BASE64_STANDARD.encode(&*text).into());
            AttemptRow { target, number, has_failed: attempt.reason.is_some(), key: key.to_string(), attempt }
        };
        let rows = json(&batch.into_iter().enumerate().map(to_row).collect::<Vec<_>>());
        let changing = format!("number, key, response, {COLUMNS}");
        let new_values = changing.replace(", ", ", excluded.");
        // - `new` is the batch as rows, in which `number` is still the index in the batch.
        // - `ring` has the highest stored `number` of each buffer. Its join drops the attempts of removed targets.
        // - The INSERT continues each buffer's numbering. `place` is the number modulo `RING`, so a conflict on it
        //   overwrites the oldest attempt. `response` is a `bytea` that still holds Base64 text, and is decoded here.
        let sql = format!(
            "WITH new AS (SELECT * FROM json_populate_recordset(NULL::waljet.target_attempt, {rows})),
            ring AS MATERIALIZED (
                SELECT target, has_failed, (SELECT coalesce(max(number), 0) FROM waljet.target_attempt
                    WHERE target = new.target AND has_failed = new.has_failed) AS last
                FROM new JOIN waljet.target t ON t.id = target GROUP BY target, has_failed)
            INSERT INTO waljet.target_attempt (target, has_failed, place, {changing})
            SELECT target, has_failed, (last + row_number() OVER own) % {RING}, last + row_number() OVER own, key,
                decode(encode(response, 'escape'), 'base64'), {COLUMNS}
            FROM new JOIN ring USING (target, has_failed)
            WINDOW own AS (PARTITION BY target, has_failed ORDER BY number)
            ON CONFLICT (target, has_failed, place) DO UPDATE SET ({changing}) = (excluded.{new_values})"
        );
        self.run("store the last attempts", &sql).await.map(drop)
    }

    /// Removes old attempts, and those of removed targets. Returns whether the table had any rows.
    pub(crate) async fn forget_attempts(&self, keep: Duration) -> Result<bool, Fault> {
        let sql = format!(
            "WITH old AS (DELETE FROM waljet.target_attempt
                WHERE at < now() - interval '{} s' OR NOT EXISTS (SELECT FROM waljet.target t WHERE t.id = target))
            SELECT 1 FROM waljet.target_attempt LIMIT 1",
            keep.as_secs()
        );
        self.run("remove old attempts", &sql).await
    }
}

impl TargetStore {
    /// Reads the attempts of a target that the database has, the oldest one first.
    pub async fn attempts(&self, target: &TargetRow) -> Result<Vec<Attempt>, Fault> {
        let query = format!(
            "SELECT {COLUMNS}, encode(response, 'base64') AS response FROM waljet.target_attempt WHERE target = {}",
            target.id
        );
        let mut attempts: Vec<Attempt> = self.database().select("read the last attempts", &query).await?;
        for response in attempts.iter_mut().filter_map(|attempt| attempt.response.as_mut()) {
            *response = String::from_utf8_lossy(&decoded(response)).into();
        }
        attempts.sort_by_key(Cursor::of);
        Ok(attempts)
    }
}
