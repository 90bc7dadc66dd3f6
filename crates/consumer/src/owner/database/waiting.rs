//! Events that wait in the database, and dead letters.

use std::sync::Arc;
use std::time::Duration;

use serde_json::{Value, json};
use waljet_event::headers;
use waljet_stream::{Event, StoredHead};

use super::Owned;
use crate::owner::rules::{Loaded, NO_HANDLER, StoredEvent, Tried, Waiting};
use crate::sql::{Connection, SqlError, base64};

/// How many stored events of a key are read at once, and after how many bytes no further one is.
const LOADED_AT_ONCE: usize = 20;
const LOADED_BYTES: usize = 1 << 20;
/// For how many stored events whose time has come is looked at once.
pub(crate) const DUE_AT_ONCE: usize = 200;
/// The longest reason that is kept, in characters.
const LONGEST_REASON: usize = 1000;

/// A reason as this database can store it: one that is not in UTF-8 may lack some characters.
const REASON: &str =
    "CASE WHEN getdatabaseencoding() = 'UTF8' THEN convert_from(decode(t.utf8, 'base64'), 'UTF8') ELSE t.plain END";
/// The members of [`attempts`].
const ATTEMPTS: &str = "attempts integer, pause float8, dead boolean, utf8 text, plain text";

/// Describes the attempts at an event; `None` if it only waits for an earlier one.
fn attempts(tried: Option<&Tried>) -> Value {
    let Some(tried) = tried else { return json!({ "attempts": 0, "dead": false }) };
    let reason: String = tried.reason.chars().filter(|c| *c != '\0').take(LONGEST_REASON).collect();
    json!({
        "attempts": tried.attempts,
        "pause": tried.next.map(|pause| pause.as_secs_f64()),
        "dead": tried.next.is_none(),
        "utf8": base64(&reason),
        "plain": reason.replace(|c: char| !c.is_ascii(), "?"),
    })
}

fn row(event: &Waiting<Event>) -> Value {
    let mut row = attempts(event.tried.as_ref());
    row["sequence"] = json!(event.position.sequence);
    row["stored_at"] = json!(event.position.stored_at);
    row["key"] = json!(*event.key);
    row["event_id"] = json!(headers::encoded(event.message.id()));
    row["head"] = base64(StoredHead::of(&event.message).to_bytes()).into();
    row["payload"] = base64(event.message.payload()).into();
    row
}

impl Owned {
    /// Stores events to be tried later, except those that are finished.
    pub(crate) async fn store(self, tx: &mut dyn Connection, events: &[Waiting<Event>]) -> Result<(), SqlError> {
        let consumer = self.consumer;
        // What is finished has a row already: its effect is committed, or it was stored, and only the answer got lost.
        let statement = format!(
            "WITH t AS (
                SELECT * FROM json_to_recordset($1::json)
                    t(sequence bigint, stored_at bigint, key text, event_id text, head text, payload text, {ATTEMPTS})),
            fresh AS (
                INSERT INTO waljet.consumer_done (consumer, sequence, stored_at)
                SELECT {consumer}, sequence, stored_at FROM t ORDER BY sequence
                ON CONFLICT DO NOTHING RETURNING sequence)
            INSERT INTO waljet.consumer_event
                (consumer, sequence, key, event_id, head, payload, attempts, due, dead, reason)
            SELECT {consumer}, sequence, key, event_id, decode(head, 'base64'), decode(payload, 'base64'), attempts,
                now() + pause * interval '1 s', dead, {REASON}
            FROM t JOIN fresh USING (sequence) ORDER BY sequence"
        );
        let rows = events.iter().map(row).collect::<Value>().to_string();
        tx.rows(&statement, &[rows]).await.map(drop)
    }

    /// Records that a stored event failed again.
    pub(crate) async fn postpone(self, tx: &mut dyn Connection, number: i64, tried: &Tried) -> Result<(), SqlError> {
        let statement = format!(
            "UPDATE waljet.consumer_event e
            SET attempts = t.attempts, due = now() + t.pause * interval '1 s', dead = t.dead,
                reason = {REASON}, changed_at = now()
            FROM json_to_record($1::json) t({ATTEMPTS}) WHERE e.number = {number}"
        );
        tx.rows(&statement, &[attempts(Some(tried)).to_string()]).await.map(drop)
    }

    /// Deletes a stored event.
    pub(crate) async fn delete(self, tx: &mut dyn Connection, number: i64) -> Result<(), SqlError> {
        tx.rows(&format!("DELETE FROM waljet.consumer_event WHERE number = {number}"), &[]).await.map(drop)
    }

    /// Lets the events that wait for a worker be due now.
    pub(crate) async fn wake_unserved(self, tx: &mut dyn Connection) -> Result<(), SqlError> {
        let statement = format!(
            "UPDATE waljet.consumer_event SET due = now()
            WHERE consumer = {} AND due > now() AND NOT dead AND starts_with(reason, '{NO_HANDLER}')",
            self.consumer
        );
        tx.rows(&statement, &[]).await.map(drop)
    }

    /// Reads the first stored events of a key.
    pub(crate) async fn load(self, tx: &mut dyn Connection, key: &str) -> Result<Loaded<Event>, SqlError> {
        let statement = format!(
            "SELECT number::text, attempts::text, encode(head, 'base64'), encode(payload, 'base64'),
                (dead OR coalesce(due > now(), false))::text
            FROM (
                SELECT *, sum(length(head) + length(payload))
                    OVER (ORDER BY number ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS before
                FROM (SELECT number, attempts, head, payload, dead, due FROM waljet.consumer_event
                    WHERE consumer = {} AND key = $1 ORDER BY number LIMIT {LOADED_AT_ONCE}) first
            ) e WHERE coalesce(before, 0) < {LOADED_BYTES} ORDER BY e.number",
            self.consumer
        );
        let rows = tx.rows(&statement, &[key.to_owned()]).await?;
        if rows.is_empty() {
            return Ok(Loaded::Nothing);
        }
        let mut events = Vec::new();
        for row in &rows {
            if row.get(4)? {
                break;
            }
            let number: i64 = row.get(0)?;
            // What cannot be read was changed by somebody. It stays where it is, and holds its key.
            let Ok(head) = StoredHead::parse(&row.bytes(2)?) else {
                tracing::error!(code = %crate::error::DATABASE, number, "this row of waljet.consumer_event cannot be read");
                break;
            };
            let event = head.with_payload(row.bytes(3)?);
            let (kind, size) = (event.full_type().into(), event.size());
            events.push(StoredEvent { row: number, attempts: row.get(1)?, kind, size, message: Arc::new(event) });
        }
        Ok(if events.is_empty() { Loaded::Blocked } else { Loaded::Events(events) })
    }

    /// Returns keys whose first event can be tried.
    pub(crate) async fn due(self, tx: &mut dyn Connection) -> Result<Vec<Arc<str>>, SqlError> {
        let statement = format!(
            "SELECT key FROM waljet.consumer_event WHERE consumer = {} AND due <= now()
            ORDER BY due LIMIT {DUE_AT_ONCE}",
            self.consumer
        );
        Ok(tx.rows(&statement, &[]).await?.into_iter().flat_map(|row| row.0).map(Arc::from).collect())
    }

    /// Wakes events whose predecessor is gone: a crash or an operator came between the two.
    pub(crate) async fn wake(self, tx: &mut dyn Connection) -> Result<(), SqlError> {
        // A locked row is with a handler. Waiting for it would hold back the heartbeat.
        let statement = format!(
            "UPDATE waljet.consumer_event SET due = now() WHERE number IN (
                SELECT number FROM waljet.consumer_event WHERE due IS NULL AND NOT dead AND number IN (
                    SELECT min(number) FROM waljet.consumer_event WHERE consumer = {} GROUP BY key)
                FOR UPDATE SKIP LOCKED)",
            self.consumer
        );
        tx.rows(&statement, &[]).await.map(drop)
    }
}

/// The pause between two calls of [`Owned::wake`].
pub(crate) const WAKE: Duration = Duration::from_secs(10);
