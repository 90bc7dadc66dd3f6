//! The dead letters of a consumer, and the events that wait in its database.

use std::time::Duration;

use tokio_postgres::Row;
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{Decision, HistoryEntry, Scope};

use super::{ConsumerRow, ConsumerTables};

/// How many rows are read at once.
const PAGE: usize = 1000;

const RETRY: &str = "
    UPDATE waljet.consumer_event SET dead = false, due = now(), changed_at = now(), history = history || $3
    WHERE consumer = $1 AND number = $2 AND dead RETURNING 1";

/// A handler that has the event holds the lock of its row. So an event is either processed or discarded. The next one
/// of its aggregate becomes due.
const DISCARD: &str = "
    WITH gone AS (DELETE FROM waljet.consumer_event WHERE consumer = $1 AND number = $2 RETURNING *),
    woken AS (
        UPDATE waljet.consumer_event SET due = now() WHERE due IS NULL AND NOT dead AND number > $2 AND number = (
            SELECT min(number) FROM waljet.consumer_event WHERE consumer = $1 AND key = (SELECT key FROM gone) AND number <> $2))
    INSERT INTO waljet.consumer_discarded
        (number, consumer, sequence, key, event_id, head, payload, attempts, dead, reason, history, stored_at, changed_at)
    SELECT number, consumer, sequence, key, event_id, head, '', attempts, dead, reason, history || $3, stored_at, now() FROM gone
    RETURNING 1";

/// An event that a consumer has not processed, without its payload.
#[derive(Clone, Debug)]
pub struct WaitingEvent {
    /// The number of its row.
    pub number: u64,
    /// Never `Stored`: a processed event has no row.
    pub state: DeadLetterState,
    /// Its sequence in the stream.
    pub sequence: Option<u64>,
    /// Id, subject and headers, as JSON.
    pub head: Vec<u8>,
    /// The size of its payload, unless it was discarded.
    pub payload_bytes: Option<u64>,
    /// How often the handler has failed.
    pub attempts: u32,
    /// The handler's last error.
    pub error: Option<String>,
    /// When it was stored in the database.
    pub stored_at: Timestamp,
    /// When it was last changed.
    pub changed_at: Timestamp,
    /// What operators did.
    pub history: Vec<HistoryEntry>,
}

impl ConsumerTables {
    /// Reads events in the order of their numbers.
    pub async fn waiting(
        &self,
        consumer: &ConsumerRow,
        scope: &Scope,
        mut each: impl FnMut(WaitingEvent),
    ) -> Result<(), Fault> {
        let sql = format!(
            "SELECT number, state, sequence, head, bytes, attempts, reason, history,
                (extract(epoch FROM stored_at) * 1e6)::bigint AS stored_at, (extract(epoch FROM changed_at) * 1e6)::bigint AS changed_at
            FROM (SELECT *, CASE WHEN dead THEN 'dead' WHEN due IS NULL THEN 'parked' ELSE 'retry' END AS state,
                    length(payload)::bigint AS bytes FROM waljet.consumer_event
                UNION ALL SELECT *, 'discarded', NULL FROM waljet.consumer_discarded) e
            WHERE consumer = $1 AND number > $2 AND ($3::bigint[] IS NULL OR number = ANY ($3)) AND ($4 OR state <> 'discarded')
            ORDER BY number LIMIT {PAGE}"
        );
        let numbers: Option<Vec<i64>> = match scope {
            Scope::These(numbers) => Some(numbers.iter().map(|number| number.cast_signed()).collect()),
            Scope::Open | Scope::All => None,
        };
        let (mut after, discarded) = (0_i64, *scope != Scope::Open);
        loop {
            let page =
                self.query("read the dead letters", &sql, &[&consumer.id, &after, &numbers, &discarded], event).await?;
            let last = page.get(PAGE - 1).map(|event| event.number);
            page.into_iter().for_each(&mut each);
            let Some(last) = last else { return Ok(()) };
            after = last.cast_signed();
        }
    }

    /// Reads the payload of an event.
    pub async fn payload(&self, consumer: &ConsumerRow, number: u64) -> Result<Option<Vec<u8>>, Fault> {
        let sql = "SELECT payload FROM waljet.consumer_event WHERE consumer = $1 AND number = $2";
        Ok(self
            .query("read the payload", sql, &[&consumer.id, &number.cast_signed()], |row| row.try_get(0))
            .await?
            .pop())
    }

    /// Retries or discards an event. `false` if its state does not allow that any more.
    pub async fn decide(
        &self,
        consumer: &ConsumerRow,
        number: u64,
        decision: Decision,
        entry: &HistoryEntry,
    ) -> Result<bool, Fault> {
        let sql = if decision == Decision::Retry { RETRY } else { DISCARD };
        let context = format!("{} dead letter {number}", decision.name());
        let changed =
            self.query(&context, sql, &[&consumer.id, &number.cast_signed(), &line(entry)], |_| Ok(())).await?;
        if let Some(keep) = self.1.filter(|_| decision == Decision::Discard && !changed.is_empty()) {
            self.forget_discarded(keep).await?;
        }
        Ok(!changed.is_empty())
    }

    /// Deletes the events that were discarded more than `keep` ago, and tells the consumers when to delete the others.
    /// Does nothing for a role that may only watch.
    pub async fn forget_discarded(&self, keep: Duration) -> Result<(), Fault> {
        let end = format!("changed_at + interval '{} s'", keep.as_secs());
        let sql = format!(
            "DO $$ BEGIN
                IF NOT pg_is_in_recovery() AND (
                    SELECT bool_and(has_table_privilege(c.oid, privilege))
                    FROM pg_class c, unnest(ARRAY['SELECT', 'UPDATE', 'DELETE']) privilege
                    WHERE c.relname = 'consumer_discarded' AND c.relnamespace = to_regnamespace('waljet'))
                THEN
                    DELETE FROM waljet.consumer_discarded WHERE {end} < now();
                    UPDATE waljet.consumer_discarded SET due = {end} WHERE due IS DISTINCT FROM {end};
                END IF;
            END $$"
        );
        self.0.lock().await.rows("delete old discarded events", &sql).await.map(drop)
    }

    /// Gives a dead letter another head, and another payload if there is one. `false` if it has changed since it was
    /// read.
    pub async fn edit(
        &self,
        before: &WaitingEvent,
        head: &[u8],
        payload: Option<&[u8]>,
        entry: &HistoryEntry,
    ) -> Result<bool, Fault> {
        let sql = "
            UPDATE waljet.consumer_event SET head = $3, payload = coalesce($4, payload), changed_at = now(), history = history || $5
            WHERE number = $1 AND head = $2 AND dead RETURNING 1";
        let (context, number) = (format!("edit dead letter {}", before.number), before.number.cast_signed());
        let changed =
            self.query(&context, sql, &[&number, &before.head, &head, &payload, &line(entry)], |_| Ok(())).await?;
        Ok(!changed.is_empty())
    }
}

/// The history is stored as bytes, since the encoding of the database may lack characters.
fn line(entry: &HistoryEntry) -> Vec<u8> {
    format!("{}\n", entry.to_json()).into_bytes()
}

fn event(row: &Row) -> Result<WaitingEvent, tokio_postgres::Error> {
    let number = |column| row.try_get(column).map(|number: Option<i64>| number.map(i64::cast_unsigned));
    let history = String::from_utf8_lossy(row.try_get("history")?).trim_end().replace('\n', ",");
    Ok(WaitingEvent {
        number: number("number")?.unwrap_or_default(),
        state: DeadLetterState::named(row.try_get("state")?).unwrap_or(DeadLetterState::Dead),
        sequence: number("sequence")?,
        head: row.try_get("head")?,
        payload_bytes: number("bytes")?,
        attempts: row.try_get::<_, i32>("attempts")?.cast_unsigned(),
        error: row.try_get("reason")?,
        stored_at: Timestamp::from_unix_micros(row.try_get("stored_at")?),
        changed_at: Timestamp::from_unix_micros(row.try_get("changed_at")?),
        history: HistoryEntry::history(&format!("[{history}]")),
    })
}
