//! The SQL for stored events: events that wait in `waljet.consumer_event` for a retry, a worker or an earlier event,
//! and dead letters. The events of one *key* (an aggregate) are processed in the order of their row numbers.
//!
//! The statements are methods of [`OwnerToken`], which a process gets when it takes over a consumer.

use std::borrow::Cow;
use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use serde_json::Value;
use waljet_event::headers;
use waljet_schema::waiting::{IS_BLOCKED, KEPT_WHEN_DISCARDED, WAITS_AFTER_FAILURE, WAITS_FOR_HANDLER};
use waljet_stream::{Event, StoredHead};

use super::{BY_INDEX, OwnerToken, failed_attempts};
use crate::LOG;
use crate::rules::{EarlyRetry, EventToStore, IdHash, Loaded, MAX_REASON_CHARS, RetryRecord, RetryUpdate, StoredEvent};
use crate::sql::{Connection, Row, SqlError, base64, like_pattern};

/// A load reads no further event after this many bytes.
const LOADED_BYTES: usize = 2 << 20;

/// The SQL expression for a failure reason. A database that is not in UTF-8 may lack some characters, so it gets an
/// ASCII version.
const REASON: &str =
    "CASE WHEN getdatabaseencoding() = 'UTF8' THEN convert_from(decode(t.utf8, 'base64'), 'UTF8') ELSE t.plain END";
/// The column definitions for the fields of [`RetryStateJson`].
const RETRY_STATE_COLUMNS: &str = "attempts integer, pause float8, dead boolean, utf8 text, plain text, history text,
    own_key text,
    retried_for float8, is_postponed boolean, is_early boolean, was_early_after_outage boolean";
/// The columns of a [`RetryRecord`], besides `attempts`.
const RECORD_COLUMNS: &str = "retried_for, is_postponed, is_early, was_early_after_outage";

/// The retry state of an event, as a JSON parameter.
#[derive(Serialize)]
struct RetryStateJson {
    attempts: u32,
    /// How many seconds of `retry_for` the event has used.
    retried_for: f64,
    /// Whether the handler has chosen the time of the next try. `retry_early` leaves such an event alone.
    is_postponed: bool,
    /// Whether the next try was brought forward, and so uses neither an attempt nor `retry_for`.
    is_early: bool,
    /// Whether the event has had an early retry because its handler's circuit breaker closed. Each event gets only one.
    was_early_after_outage: bool,
    /// The seconds until the next try.
    pause: Option<f64>,
    dead: bool,
    /// The new lines for the `history` column, in Base64.
    history: String,
    /// The separate key of a dead letter that later events may pass.
    own_key: Option<String>,
    /// The reason for [`REASON`]: as UTF-8 in Base64, and reduced to ASCII.
    utf8: Option<String>,
    plain: Option<String>,
}

impl RetryStateJson {
    /// `tried` is `None` for an event that only waits for an earlier one.
    fn of(tried: Option<&RetryUpdate>) -> Self {
        let RetryRecord { attempts, retried_for, is_postponed, is_early, was_early_after_outage } =
            tried.map(|tried| tried.record).unwrap_or_default();
        let reason = tried.and_then(|tried| tried.reason.as_ref());
        let reason: Option<String> =
            reason.map(|reason| reason.chars().filter(|c| *c != '\0').take(MAX_REASON_CHARS).collect());
        let last_tries = tried.and_then(|tried| tried.last_tries.as_deref());
        Self {
            attempts,
            retried_for: retried_for.as_secs_f64(),
            is_postponed,
            is_early,
            was_early_after_outage,
            pause: tried.and_then(|tried| tried.next).map(|pause| pause.as_secs_f64()),
            dead: tried.is_some_and(|tried| tried.next.is_none()),
            history: base64(last_tries.map(failed_attempts::lines).unwrap_or_default()),
            own_key: tried.and_then(|tried| tried.own_key.as_deref()).map(str::to_owned),
            utf8: reason.as_ref().map(base64),
            plain: reason.map(|reason| reason.replace(|c: char| !c.is_ascii(), "?")),
        }
    }
}

/// An event to store, as JSON for a statement.
#[derive(Serialize)]
struct EventJson<'a> {
    sequence: u64,
    stored_at: i64,
    /// A hash of the event's sequence, id and WAL position, or 0 if it is unknown. It identifies the event even after
    /// the relay has rebuilt the stream.
    fingerprint: i64,
    id_hash: i64,
    key: &'a str,
    event_id: Cow<'a, str>,
    event_type: String,
    head: String,
    payload: String,
    /// Whether this is the first event of its key in the statement, and waits behind an event that was stored earlier.
    follows_row: bool,
    #[serde(flatten)]
    retry_state: RetryStateJson,
}

impl<'a> EventJson<'a> {
    /// `keys` has the keys of the earlier events in the same statement. This event's key is added to it.
    fn of(event: &'a EventToStore<Event>, keys: &mut HashSet<&'a str>) -> Self {
        let mut retry_state = RetryStateJson::of(event.tried.as_ref());
        if let Some(line) = event.skipped.as_deref() {
            retry_state.history = base64(line);
        }
        let is_first_of_key = event.skipped.is_none() && keys.insert(&event.key);
        Self {
            sequence: event.position.sequence,
            stored_at: event.position.stored_at,
            fingerprint: event.position.fingerprint,
            id_hash: IdHash::of(event.message.id()).0,
            key: &event.key,
            event_id: headers::encoded(event.message.id()),
            event_type: base64(&*event.message.full_type()),
            head: base64(StoredHead::column_of(&event.message)),
            payload: base64(if event.skipped.is_some() { &[] } else { event.message.payload() }),
            follows_row: is_first_of_key && event.tried.is_none(),
            retry_state,
        }
    }
}

/// Writes a parameter for `$1::json`.
fn json(value: &impl Serialize) -> Result<String, SqlError> {
    serde_json::to_string(value).map_err(SqlError::of)
}

impl OwnerToken {
    /// Stores events to be tried later, except those that are finished. Skipped ones are stored as discarded.
    pub(crate) async fn store(self, tx: &mut dyn Connection, events: &[EventToStore<Event>]) -> Result<(), SqlError> {
        let consumer = self.consumer;
        // An event that only waits behind an earlier row of its key normally gets no `due` time (`pause` is NULL). But
        // an operator may just have discarded that row. The event is then due now, because otherwise only the
        // occasional full scan would find it.
        let due = format!(
            "CASE WHEN follows_row AND (SELECT number FROM waljet.consumer_event e
                WHERE e.consumer = {consumer} AND e.key BETWEEN t.key AND t.key ORDER BY e.key, number LIMIT 1) IS NULL
            THEN now() ELSE now() + pause * interval '1 s' END"
        );
        // Only events whose row in `consumer_done` is new (`fresh`) are stored. If that row exists, the event's handler
        // has committed, or an earlier run of this statement stored the event and only its response was lost.
        let statement = format!(
            "WITH t AS (
                SELECT * FROM json_to_recordset($1::json) t(
                    sequence bigint, stored_at bigint, key text, event_id text, event_type text, head text, payload text,
                    fingerprint bigint, id_hash bigint, follows_row boolean, {RETRY_STATE_COLUMNS})),
            fresh AS (
                INSERT INTO waljet.consumer_done (consumer, sequence, stored_at, fingerprint, id_hash)
                SELECT {consumer}, sequence, stored_at, fingerprint, id_hash FROM t ORDER BY sequence
                ON CONFLICT DO NOTHING RETURNING sequence)
            INSERT INTO waljet.consumer_event
                (consumer, sequence, key, event_id, head, payload, attempts, due, dead, reason, history,
                    event_type, published_at, {RECORD_COLUMNS})
            SELECT {consumer}, sequence, coalesce(own_key, key), event_id, decode(head, 'base64'),
                decode(payload, 'base64'), attempts, {due}, dead, {REASON}, decode(history, 'base64'),
                decode(event_type, 'base64'), timestamptz '2000-01-01 00:00+00' + stored_at * interval '1 us',
                {RECORD_COLUMNS}
            FROM t JOIN fresh USING (sequence) ORDER BY sequence RETURNING number::text, sequence::text"
        );
        let mut keys = HashSet::new();
        let rows = json(&events.iter().map(|event| EventJson::of(event, &mut keys)).collect::<Vec<_>>())?;
        let to_discard: HashSet<u64> =
            events.iter().filter(|event| event.skipped.is_some()).map(|event| event.position.sequence).collect();
        let mut skipped = Vec::new();
        for row in tx.rows(&statement, &[rows]).await? {
            let sequence: u64 = row.get(1)?;
            if to_discard.contains(&sequence) {
                let number: i64 = row.get(0)?;
                skipped.push(number.to_string());
            }
        }
        if skipped.is_empty() {
            return Ok(());
        }
        // Skipped events were inserted into `consumer_event` only to get their numbers.
        let statement = format!(
            "WITH gone AS (DELETE FROM waljet.consumer_event WHERE number = ANY ('{{{}}}') RETURNING *)
            INSERT INTO waljet.consumer_discarded ({KEPT_WHEN_DISCARDED}, payload, history, changed_at)
            SELECT {KEPT_WHEN_DISCARDED}, '', history, now() FROM gone",
            skipped.join(", ")
        );
        tx.rows(&statement, &[]).await.map(drop)
    }

    /// Records that a stored event failed again. This applies to any failure, not only to one that sets `is_postponed`.
    pub(crate) async fn postpone(
        self,
        tx: &mut dyn Connection,
        number: i64,
        tried: &RetryUpdate,
    ) -> Result<(), SqlError> {
        let mut more_assignments = format!(", ({RECORD_COLUMNS}) = (t.{})", RECORD_COLUMNS.replace(", ", ", t."));
        if tried.last_tries.is_some() {
            more_assignments +=
                &format!(", history = {}", failed_attempts::shortened("e.history || decode(t.history, 'base64')"));
        }
        let statement = format!(
            "UPDATE waljet.consumer_event e
            SET attempts = t.attempts, due = now() + t.pause * interval '1 s', dead = t.dead,
                key = coalesce(t.own_key, e.key), reason = {REASON}, changed_at = now() {more_assignments}
            FROM json_to_record($1::json) t({RETRY_STATE_COLUMNS}) WHERE e.number = {number}"
        );
        tx.rows(&statement, &[json(&RetryStateJson::of(Some(tried)))?]).await.map(drop)
    }

    /// Deletes a stored event.
    pub(crate) async fn delete(self, tx: &mut dyn Connection, number: i64) -> Result<(), SqlError> {
        tx.rows(&format!("DELETE FROM waljet.consumer_event WHERE number = {number}"), &[]).await.map(drop)
    }

    /// Makes the events that wait for a worker due now.
    pub(crate) async fn wake_unserved(self, tx: &mut dyn Connection) -> Result<(), SqlError> {
        let statement = format!(
            "UPDATE waljet.consumer_event SET due = clock_timestamp()
            WHERE consumer = {} AND {WAITS_FOR_HANDLER}",
            self.consumer
        );
        tx.rows(&statement, &[]).await.map(drop)
    }

    /// Makes failed events due now.
    pub(crate) async fn retry_early(self, tx: &mut dyn Connection, early_retry: &EarlyRetry) -> Result<(), SqlError> {
        let consumer = self.consumer;
        let is_after_outage = early_retry.is_after_outage;
        let [is_selected, is_excepted] = ["$1", "$2"].map(|list| {
            format!("event_type LIKE ANY (ARRAY(SELECT decode(one, 'base64') FROM json_array_elements_text({list}::json) one))")
        });
        // `WAITS_AFTER_FAILURE` excludes postponed events. `was_early_after_outage` excludes an event only from a
        // second early retry after an outage, not from other early retries.
        //
        // A row from before release 0.3.0 has no `event_type`. It is retried whichever types are selected.
        let statement = format!(
            "UPDATE waljet.consumer_event
            SET due = clock_timestamp(), is_early = true,
                was_early_after_outage = was_early_after_outage OR {is_after_outage}
            WHERE consumer = {consumer} AND {WAITS_AFTER_FAILURE}
                AND NOT (was_early_after_outage AND {is_after_outage})
                AND (event_type IS NULL OR {is_selected}) AND NOT {is_excepted}"
        );
        let patterns = [&early_retry.types, &early_retry.except]
            .map(|list| list.iter().map(|pattern| base64(like_pattern(pattern))).collect::<Value>().to_string());
        tx.rows(&statement, &patterns).await.map(drop)
    }

    /// Reads up to `depth` of the first stored events of each key. The result covers as many of the first keys as fit
    /// into the byte limit.
    pub(crate) async fn load(
        self,
        tx: &mut dyn Connection,
        keys: &[Arc<str>],
        depth: usize,
    ) -> Result<Vec<Loaded<Event>>, SqlError> {
        let consumer = self.consumer;
        let keys = base64(keys.iter().map(|key| &**key).collect::<Value>().to_string());
        // With "=" instead of BETWEEN, the planner may use the index on `number`, and scan the rows of all keys.
        // `wanted` numbers the keys, and `first` reads the oldest rows of each. The LEFT JOIN gives each key at least
        // one result row. `before` is the size of all earlier result rows, and cuts the result off at the byte limit.
        let statements = format!(
            "{BY_INDEX};
            SELECT key_index, coalesce(number, 0), is_blocked::text, attempts, retried_for, is_postponed::text,
                is_early::text, was_early_after_outage::text, encode(head, 'base64'), encode(payload, 'base64')
            FROM (
                SELECT *, sum(length(head) + length(payload))
                    OVER (ORDER BY key_index, number ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING) AS before
                FROM json_array_elements_text(convert_from(decode('{keys}', 'base64'), 'UTF8')::json)
                    WITH ORDINALITY AS wanted (wanted_key, key_index)
                LEFT JOIN LATERAL (
                    SELECT number, {IS_BLOCKED} AS is_blocked, attempts, {RECORD_COLUMNS}, head, payload
                    FROM waljet.consumer_event
                    WHERE consumer = {consumer} AND key BETWEEN wanted_key AND wanted_key
                    ORDER BY key, number LIMIT {depth}) first ON true
            ) e WHERE coalesce(before, 0) < {LOADED_BYTES} ORDER BY e.key_index, e.number"
        );
        let rows = tx.rows(&statements, &[]).await?;
        // Group the rows by their first column, `key_index`.
        rows.chunk_by(|one, next| one.text(0) == next.text(0)).map(parse_loaded).collect()
    }
}

/// Reads the rows of one key. The columns are those that [`OwnerToken::load`] selects.
fn parse_loaded(rows: &[Row]) -> Result<Loaded<Event>, SqlError> {
    let mut events = Vec::new();
    for row in rows {
        // Number 0 stands for the NULL of the outer join: the key has no rows.
        let number: i64 = row.get(1)?;
        if number == 0 {
            return Ok(Loaded::Nothing);
        }
        let is_blocked: bool = row.get(2)?;
        if is_blocked {
            // This row is blocked (a dead letter, or not due yet), so the later rows cannot start either.
            break;
        }
        // An unreadable row was edited by hand. It stays in the table, and blocks the later events of its key.
        let head = row.bytes(8)?;
        let payload = row.bytes(9)?;
        let Ok(event) = StoredHead::parse_event(&head, payload) else {
            tracing::error!(
                target: LOG,
                code = %crate::error::DATABASE,
                number,
                "this row of waljet.consumer_event cannot be read; the later events of its aggregate wait behind it"
            );
            break;
        };
        let record = RetryRecord {
            attempts: row.get(3)?,
            retried_for: Duration::try_from_secs_f64(row.get(4)?).unwrap_or_default(),
            is_postponed: row.get(5)?,
            is_early: row.get(6)?,
            was_early_after_outage: row.get(7)?,
        };
        let kind = event.full_type().into();
        let tenant = event.tenant_id().map(Arc::from);
        let size = event.size();
        events.push(StoredEvent { row: number, record, kind, tenant, size, message: Arc::new(event) });
    }
    Ok(if events.is_empty() { Loaded::Blocked } else { Loaded::Events(events) })
}
