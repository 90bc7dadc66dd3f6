//! The SQL that changes which events a consumer's declared types cover: it records dropped types and runs backfills. A
//! *backfill* delivers events of a type that the consumer passed over before that type was declared.
//!
//! The *owner*, the one process that runs the consumer, applies each change. A *cleanup round* is a run of the relay's
//! removal of old events.

use std::sync::Arc;

use serde::Serialize;
use serde_json::{Value, json};
use waljet_event::headers;
use waljet_stream::{Event, StoredHead};

use super::clean_up::is_between_rounds;
use super::{Backfill, BackfilledRows, OwnerToken, SkippedEvents, list};
use crate::rules::Arrived;
use crate::sql::{Connection, SqlError, base64};

/// The sentinel in `recorded_since` while the owner is a Rust service that reads the stream itself. The next takeover
/// by a dispatcher replaces it with the current time.
const NOT_RECORDED: &str = "timestamptz '9999-01-01 00:00+00'";

/// A conditional change to the events that the declared types cover. The declaration is read afterwards, and shows
/// whether the change was applied.
#[derive(Debug)]
pub enum CoverageChange<M> {
    /// The owner has noticed that types were dropped.
    NoticeDrops {
        /// The `dropped_at` times of the former types, which identify the drops.
        drops: Vec<i64>,
        /// The sequence up to which the owner had read the stream.
        read_to: u64,
    },
    /// Backfills start, advance or end. No backfill may end after the consumer's stored position. None may start during
    /// a cleanup round, because the round may not have seen the request.
    Backfills {
        /// The expected current backfills (compare-and-swap): nothing happens if the database has others.
        old: Vec<Backfill>,
        /// The backfills that replace `old`.
        new: Vec<Backfill>,
        /// The events that the backfills found between `old` and `new`. They are added to the stored events.
        events: Vec<Arrived<M>>,
    },
    /// The owner has looked for the skipped events of these types.
    Checked(Vec<CheckedType>),
    /// The owner must check these types for skipped events again, because older events of these types have arrived.
    CheckAgain(Vec<String>),
    /// Shelve these rows (give them a separate key): they have no handler, and must not block their aggregates. All
    /// other rows are unshelved.
    Shelve(BackfilledRows),
}

/// What the owner has found among the events before the declaration of a type.
#[derive(Debug, Default, PartialEq, Eq, Serialize)]
pub struct CheckedType {
    /// The type or pattern.
    pub pattern: String,
    /// The skipped events, if an operator has to decide about them.
    pub skipped: Option<SkippedEvents>,
    /// The request for a backfill, if the skipped events need no decision.
    pub backfill: Option<Backfill>,
}

impl OwnerToken {
    /// Applies a change. Returns the keys that have gained or lost rows by [`CoverageChange::Shelve`].
    pub(crate) async fn change_coverage(
        self,
        tx: &mut dyn Connection,
        change: &CoverageChange<Event>,
    ) -> Result<Vec<Arc<str>>, SqlError> {
        let is_own = self.consumer_name_condition();
        match change {
            CoverageChange::NoticeDrops { drops, read_to } => self.notice_drops(tx, drops, *read_to).await?,
            CoverageChange::Shelve(rows) => return self.shelve(tx, rows).await,
            CoverageChange::Backfills { old, new, events } => {
                if self.may_replace(tx, old, new).await? {
                    self.replace_backfills(tx, old, new).await?;
                    self.store_backfilled(tx, events).await?;
                }
            }
            CoverageChange::Checked(found) => {
                let statement = format!(
                    "UPDATE waljet.consumer_type t
                    SET needs_check = false, skipped = found.skipped, backfill = coalesce(t.backfill, found.backfill)
                    FROM jsonb_to_recordset($1::jsonb) found (pattern text, skipped jsonb, backfill jsonb)
                    WHERE {is_own} AND t.pattern = found.pattern AND needs_check"
                );
                tx.rows(&statement, &[json!(found).to_string()]).await?;
            }
            CoverageChange::CheckAgain(patterns) => {
                let statement = format!(
                    "UPDATE waljet.consumer_type SET needs_check = true
                    WHERE {is_own} AND $1::jsonb ? pattern AND skipped IS NULL"
                );
                tx.rows(&statement, &[json!(patterns).to_string()]).await?;
            }
        }
        Ok(Vec::new())
    }

    /// Maintains `recorded_since`, the time since which it is known which types covered each event. A Rust service that
    /// reads the stream itself ignores the declared types, so its takeover sets the sentinel `NOT_RECORDED`. The next
    /// takeover by a dispatcher replaces the sentinel with the current time.
    pub(super) async fn note_takeover(self, tx: &mut dyn Connection, is_dispatcher: bool) -> Result<(), SqlError> {
        let column_is_writable = "SELECT '' WHERE has_table_privilege('waljet.consumer_declaration', 'SELECT')
            AND has_column_privilege('waljet.consumer_declaration', 'recorded_since', 'UPDATE')";
        if tx.rows(column_is_writable, &[]).await?.is_empty() {
            return Ok(());
        }
        let (since, comparison) =
            if is_dispatcher { ("clock_timestamp()", "=") } else { (NOT_RECORDED, "IS DISTINCT FROM") };
        let statement = format!(
            "UPDATE waljet.consumer_declaration SET recorded_since = {since}
            WHERE {} AND recorded_since {comparison} {NOT_RECORDED}",
            self.consumer_name_condition()
        );
        tx.rows(&statement, &[]).await.map(drop)
    }

    /// Returns an SQL condition that selects this consumer's rows in the tables that are keyed by name.
    fn consumer_name_condition(self) -> String {
        format!("name = (SELECT name FROM waljet.consumer WHERE id = {})", self.consumer)
    }

    /// Stamps the dropped types with the current time and the last sequence read, which ends their ranges.
    async fn notice_drops(self, tx: &mut dyn Connection, drops: &[i64], read_to: u64) -> Result<(), SqlError> {
        // The statement rebuilds the `former_types` array, and sets `noticed` to [time, sequence] in each entry of
        // `drops` that does not have it yet.
        //
        // A former owner may have read further than this one, which its rows in `consumer_done` show. If a worker that
        // is declaring its types has locked the declaration, nothing changes, and the drops stay unnoticed for now.
        let statement = format!(
            "UPDATE waljet.consumer_declaration SET former_types = to_jsonb(ARRAY(
                SELECT CASE WHEN former -> 'noticed' = 'null'
                        AND (former ->> 'dropped_at')::bigint = ANY ('{{{drops}}}')
                    THEN former || jsonb_build_object('noticed', jsonb_build_array(
                        (extract(epoch FROM clock_timestamp() - '2000-01-01 00:00+00') * 1e6)::bigint,
                        (SELECT greatest(max(sequence), {read_to}) FROM waljet.consumer_done WHERE consumer = {id})))
                    ELSE former END
                FROM jsonb_array_elements(former_types) former))
            WHERE name IN (SELECT name FROM waljet.consumer_declaration WHERE {is_own} FOR NO KEY UPDATE SKIP LOCKED)",
            drops = list(drops.iter()),
            id = self.consumer,
            is_own = self.consumer_name_condition()
        );
        tx.rows(&statement, &[]).await.map(drop)
    }

    /// Locks the rows of the backfills, and returns whether `new` may replace `old`. The query leaves out rows if a
    /// condition of [`CoverageChange::Backfills`] fails or a row is locked, so that the result differs from `old`.
    async fn may_replace(self, tx: &mut dyn Connection, old: &[Backfill], new: &[Backfill]) -> Result<bool, SqlError> {
        // A backfill without `to` is only requested. Fewer requests afterwards mean that one is starting.
        let count_requests = |all: &[Backfill]| all.iter().filter(|backfill| backfill.to.is_none()).count();
        let stream = format!("(SELECT stream FROM waljet.consumer WHERE id = {})", self.consumer);
        let may_start =
            if count_requests(new) < count_requests(old) { is_between_rounds(&stream) } else { "true".to_owned() };
        let statement = format!(
            "SELECT backfill::text FROM waljet.consumer_type WHERE {is_own} AND backfill IS NOT NULL AND {may_start}
                AND (SELECT done_to FROM waljet.consumer_position WHERE consumer = {consumer}) >= {last_sequence}
            ORDER BY pattern FOR NO KEY UPDATE SKIP LOCKED",
            is_own = self.consumer_name_condition(),
            consumer = self.consumer,
            last_sequence = new.iter().filter_map(|backfill| backfill.to).max().unwrap_or_default()
        );
        let rows = tx.rows(&statement, &[]).await?;
        let stored = rows.iter().map(|row| serde_json::from_str(row.text(0).unwrap_or_default()));
        let stored = stored.collect::<Result<Vec<Backfill>, _>>().map_err(SqlError::of)?;
        Ok(stored == old)
    }

    /// Stores the new backfills. A backfill that has started moves its type's `since` back, as
    /// `Subscription::start_backfill` does.
    async fn replace_backfills(
        self,
        tx: &mut dyn Connection,
        old: &[Backfill],
        new: &[Backfill],
    ) -> Result<(), SqlError> {
        let is_own = self.consumer_name_condition();
        let successor = |pattern: &String| new.iter().find(|backfill| backfill.wanted.pattern == *pattern);
        let patterns = old.iter().map(|backfill| &backfill.wanted.pattern);
        let rows: Value = patterns.map(|pattern| json!([pattern, successor(pattern)])).collect();
        // Each `given` is [pattern, new backfill], with null if the backfill has ended. `wanted` is the time from which
        // the backfill delivers events. A backfill without `to` has not started, and leaves `since` unchanged.
        let statement = format!(
            "UPDATE waljet.consumer_type SET backfill = nullif(given -> 1, 'null'),
                original_since = coalesce(original_since, since),
                since = CASE WHEN given -> 1 ->> 'to' IS NULL OR since IS NULL OR since < wanted THEN since ELSE wanted END
            FROM jsonb_array_elements($1::jsonb) given, LATERAL (
                SELECT timestamptz '2000-01-01 00:00+00' + (given -> 1 ->> 'since')::bigint * interval '1 us') w (wanted)
            WHERE {is_own} AND pattern = given ->> 0"
        );
        tx.rows(&statement, &[rows.to_string()]).await?;
        if new.len() < old.len() {
            // A backfill has ended. It may have delivered events that are recorded as skipped for an overlapping
            // pattern, so those records must be checked again.
            let statement =
                format!("UPDATE waljet.consumer_type SET needs_check = true WHERE {is_own} AND skipped IS NOT NULL");
            tx.rows(&statement, &[]).await?;
        }
        Ok(())
    }

    /// Stores the events that a backfill found. The consumer's position has already passed them, so they need no rows
    /// in `consumer_done`. Their waiting time begins now.
    async fn store_backfilled(self, tx: &mut dyn Connection, events: &[Arrived<Event>]) -> Result<(), SqlError> {
        if events.is_empty() {
            return Ok(());
        }
        let row = |Arrived { position, key, kind, message, .. }: &Arrived<Event>| {
            json!({
                "sequence": position.sequence, "key": &**key, "event_id": headers::encoded(message.id()),
                "event_type": base64(&**kind), "head": base64(StoredHead::column_of(message)),
                "payload": base64(message.payload()),
            })
        };
        let statement = format!(
            "INSERT INTO waljet.consumer_event (consumer, sequence, key, event_id, event_type, head, payload, published_at)
            SELECT {}, sequence, key, event_id, decode(event_type, 'base64'), decode(head, 'base64'),
                decode(payload, 'base64'), now()
            FROM json_to_recordset($1::json)
                t(sequence bigint, key text, event_id text, event_type text, head text, payload text)
            ORDER BY sequence",
            self.consumer
        );
        tx.rows(&statement, &[events.iter().map(row).collect::<Value>().to_string()]).await.map(drop)
    }
}
