//! Events that wait in the database, and dead letters.

use std::sync::Arc;
use std::time::Duration;

use tokio_postgres::types::Type;
use tokio_postgres::{Client, Error, Row};
use waljet_event::headers;

use super::Owned;
use crate::event::Event;
use crate::rules::{Loaded, Stored, Tried, Waiting};

/// How many stored events of a key are read at once.
const LOADED_AT_ONCE: i64 = 20;
/// The longest reason that is kept, in characters.
const LONGEST_REASON: usize = 1000;

/// A reason as this database can store it: one that is not in UTF-8 may lack some characters.
const REASON: &str = "CASE WHEN getdatabaseencoding() = 'UTF8' THEN convert_from(utf8, 'UTF8') ELSE plain END";

fn reasons(tried: Option<&Tried>) -> (Option<Vec<u8>>, Option<String>) {
    let reason = |tried: &Tried| tried.reason.replace('\0', "").chars().take(LONGEST_REASON).collect::<String>();
    let reason = tried.map(reason);
    let plain = reason.as_ref().map(|reason| reason.replace(|c: char| !c.is_ascii(), "?"));
    (reason.map(String::into_bytes), plain)
}

fn pause(tried: Option<&Tried>) -> Option<f64> {
    tried.and_then(|tried| tried.next).map(|pause| pause.as_secs_f64())
}

impl Owned {
    /// Stores events to be tried later, except those that are finished. False if there is another owner.
    pub(crate) async fn store(self, client: &mut Client, events: &[Waiting<Event>]) -> Result<bool, Error> {
        let Some(tx) = self.begin(client).await? else { return Ok(false) };
        let column = |value: &dyn Fn(&Waiting<Event>) -> i64| events.iter().map(value).collect::<Vec<_>>();
        let sequences = column(&|event| event.position.sequence.cast_signed());
        let times = column(&|event| event.position.stored_at);
        let keys: Vec<&str> = events.iter().map(|event| &*event.key).collect();
        let ids: Vec<_> = events.iter().map(|event| headers::encoded(event.message.id()).into_owned()).collect();
        let heads: Vec<_> = events.iter().map(|event| event.message.head()).collect();
        let payloads: Vec<_> = events.iter().map(|event| event.message.body()).collect();
        let tried = || events.iter().map(|event| event.tried.as_ref());
        let attempts: Vec<_> = tried().map(|tried| tried.map_or(0, |tried| tried.attempts.cast_signed())).collect();
        let pauses: Vec<_> = tried().map(pause).collect();
        let dead: Vec<_> = tried().map(|tried| tried.is_some_and(|tried| tried.next.is_none())).collect();
        let (reasons, plain): (Vec<_>, Vec<_>) = tried().map(reasons).unzip();
        // What is finished has a row already: its effect is committed, or it was stored, and only the answer got lost.
        let statement = format!(
            "WITH fresh AS (
                INSERT INTO waljet.consumer_done (consumer, sequence, stored_at)
                SELECT $1, s, t FROM unnest($2::bigint[], $3::bigint[]) e(s, t) ORDER BY s
                ON CONFLICT DO NOTHING RETURNING sequence)
            INSERT INTO waljet.consumer_event (consumer, key, event_id, head, payload, attempts, due, dead, reason)
            SELECT $1, key, event_id, head, payload, attempts, now() + pause * interval '1 s', dead, {REASON}
            FROM unnest($2::bigint[], $4::text[], $5::text[], $6::bytea[], $7::bytea[], $8::integer[], $9::float8[], $10::boolean[],
                $11::bytea[], $12::text[])
                e(sequence, key, event_id, head, payload, attempts, pause, dead, utf8, plain)
            JOIN fresh USING (sequence) ORDER BY sequence"
        );
        tx.execute_typed(
            &statement,
            &[
                (&self.consumer, Type::INT4),
                (&sequences, Type::INT8_ARRAY),
                (&times, Type::INT8_ARRAY),
                (&keys, Type::TEXT_ARRAY),
                (&ids, Type::TEXT_ARRAY),
                (&heads, Type::BYTEA_ARRAY),
                (&payloads, Type::BYTEA_ARRAY),
                (&attempts, Type::INT4_ARRAY),
                (&pauses, Type::FLOAT8_ARRAY),
                (&dead, Type::BOOL_ARRAY),
                (&reasons, Type::BYTEA_ARRAY),
                (&plain, Type::TEXT_ARRAY),
            ],
        )
        .await?;
        tx.commit().await?;
        Ok(true)
    }

    /// Records that a stored event failed again. False if there is another owner.
    pub(crate) async fn postpone(self, client: &mut Client, number: i64, tried: &Tried) -> Result<bool, Error> {
        let Some(tx) = self.begin(client).await? else { return Ok(false) };
        let (reason, plain) = reasons(Some(tried));
        let statement = format!(
            "UPDATE waljet.consumer_event e SET attempts = $2, due = now() + $3 * interval '1 s', dead = $4, reason = {REASON}
            FROM (VALUES ($5::bytea, $6::text)) r(utf8, plain) WHERE e.number = $1"
        );
        tx.execute_typed(
            &statement,
            &[
                (&number, Type::INT8),
                (&tried.attempts.cast_signed(), Type::INT4),
                (&pause(Some(tried)), Type::FLOAT8),
                (&tried.next.is_none(), Type::BOOL),
                (&reason, Type::BYTEA),
                (&plain, Type::TEXT),
            ],
        )
        .await?;
        tx.commit().await?;
        Ok(true)
    }

    /// Reads the first stored events of a key.
    pub(crate) async fn load(self, client: &Client, key: &str) -> Result<Loaded<Event>, Error> {
        let statement = "
            SELECT number, attempts, head, payload, dead OR coalesce(due > now(), false) FROM waljet.consumer_event
            WHERE consumer = $1 AND key = $2 ORDER BY number LIMIT $3";
        let params = [(&self.consumer as _, Type::INT4), (&key as _, Type::TEXT), (&LOADED_AT_ONCE as _, Type::INT8)];
        let rows = client.query_typed(statement, &params).await?;
        if rows.is_empty() {
            return Ok(Loaded::Nothing);
        }
        let mut events = Vec::new();
        for row in &rows {
            if row.try_get(4)? {
                break;
            }
            // What cannot be read was changed by somebody. It stays where it is, and holds its key.
            let Ok(event) = Event::from_parts(row.try_get(2)?, row.try_get(3)?) else {
                tracing::error!(number = row.try_get::<_, i64>(0)?, "this row of waljet.consumer_event cannot be read");
                break;
            };
            let attempts = row.try_get::<_, i32>(1)?.cast_unsigned();
            events.push(Stored { row: row.try_get(0)?, attempts, size: event.size(), message: Arc::new(event) });
        }
        Ok(if events.is_empty() { Loaded::Blocked } else { Loaded::Events(events) })
    }

    /// Returns keys whose first event can be tried.
    pub(crate) async fn due(self, client: &Client) -> Result<Vec<Arc<str>>, Error> {
        let statement = "
            SELECT DISTINCT key FROM (
                SELECT key FROM waljet.consumer_event WHERE consumer = $1 AND due <= now() ORDER BY due LIMIT 200) e";
        let rows = client.query_typed(statement, &[(&self.consumer, Type::INT4)]).await?;
        rows.iter().map(|row: &Row| Ok(Arc::from(row.try_get::<_, &str>(0)?))).collect()
    }

    /// Wakes events whose predecessor is gone: a crash or an operator came between the two.
    pub(crate) async fn wake(self, client: &Client) -> Result<(), Error> {
        let statement = "
            UPDATE waljet.consumer_event e SET due = now()
            WHERE e.consumer = $1 AND e.due IS NULL AND NOT e.dead AND NOT EXISTS (
                SELECT FROM waljet.consumer_event h WHERE h.consumer = e.consumer AND h.key = e.key AND h.number < e.number)";
        client.execute_typed(statement, &[(&self.consumer, Type::INT4)]).await.map(drop)
    }
}

/// The pause between two calls of [`Owned::wake`].
pub(crate) const WAKE: Duration = Duration::from_secs(10);
