//! The queries behind `waljet dead-letters --consumer`: they list, retry, edit and discard a consumer's dead letters,
//! its events that wait for a retry, and the later events of their aggregates.
//!
//! These events are rows of `waljet.consumer_event`. The rows of one aggregate share a `key`, and are processed in the
//! order of their `number`, so a failed one holds up the later ones. The table also has events that merely wait to be
//! scheduled, which nothing here lists or changes. A discarded event moves to `waljet.consumer_discarded`, without its
//! payload.

use std::collections::BTreeMap;
use std::time::Duration;

use tokio_postgres::Row;
use waljet_engine::database::StoredTry;
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_pipeline::DeadLetterState;
use waljet_pipeline::dead_letter::{Decision, HistoryEntry, Scope};
use waljet_postgres::consumers::WaitingEvent;
use waljet_schema::waiting::{IS_BLOCKED, IS_HELD_UP, listed_state, shown_reason};

use super::{ConsumerRow, ConsumerTables};

/// How many rows are read at once.
const PAGE: usize = 1000;

impl ConsumerTables {
    /// Reads the events of the aggregates that a failed event blocks, in the order of their numbers.
    pub async fn waiting(
        &self,
        consumer: &ConsumerRow,
        scope: &Scope,
        mut each: impl FnMut(WaitingEvent),
    ) -> Result<(), Fault> {
        let state = listed_state();
        let reason = shown_reason();
        let sql = format!(
            "SELECT number, state, sequence, head, bytes, attempts, {reason} AS reason,
                history, (extract(epoch FROM stored_at) * 1e6)::bigint AS stored_at,
                (extract(epoch FROM changed_at) * 1e6)::bigint AS changed_at
            FROM (SELECT *, {state} AS state,
                    length(payload)::bigint AS bytes FROM waljet.consumer_event
                UNION ALL SELECT *, 'discarded', NULL FROM waljet.consumer_discarded) e
            WHERE number = ANY ($1) ORDER BY number"
        );
        for page in self.numbers(consumer, scope).await?.chunks(PAGE) {
            let events = self.query("read the dead letters", &sql, &[&page], event).await?;
            // An operator may have discarded one since its number was read.
            let is_wanted = |event: &WaitingEvent| *scope != Scope::Open || event.state != DeadLetterState::Discarded;
            events.into_iter().filter(is_wanted).for_each(&mut each);
        }
        Ok(())
    }

    /// Finds the rows of the blocked aggregates, and the discarded rows if the scope includes them.
    async fn numbers(&self, consumer: &ConsumerRow, scope: &Scope) -> Result<Vec<i64>, Fault> {
        // `held` has the keys of the blocked aggregates. `$2` is NULL, or restricts the result to these row numbers.
        // Each key's rows are read by a subquery and not by a join, so that the planner uses the index even if the
        // statistics are from a time when the table was empty.
        let sql = format!(
            "SELECT number FROM (
                SELECT unnest(ARRAY(SELECT number FROM waljet.consumer_event WHERE consumer = $1 AND key = held.key))
                FROM (SELECT DISTINCT key FROM waljet.consumer_event WHERE consumer = $1 AND {IS_HELD_UP}
                    AND ($2::bigint[] IS NULL OR key IN (SELECT key FROM waljet.consumer_event WHERE number = ANY ($2)))
                ) held
                UNION ALL SELECT number FROM waljet.consumer_discarded WHERE consumer = $1 AND $3
            ) e (number) WHERE $2 IS NULL OR number = ANY ($2) ORDER BY number"
        );
        let named = match scope {
            Scope::These(numbers) => Some(to_bigints(numbers)),
            Scope::Open | Scope::All => None,
        };
        let with_discarded = *scope != Scope::Open;
        self.query("find the dead letters", &sql, &[&consumer.id, &named, &with_discarded], |row| row.try_get(0)).await
    }

    /// Reads the time until the next attempt, for those of the events that have not taken effect yet.
    pub async fn next_attempts(
        &self,
        consumer: &ConsumerRow,
        numbers: &[u64],
    ) -> Result<BTreeMap<u64, Duration>, Fault> {
        let sql = "SELECT number, greatest(extract(epoch FROM due - now()) * 1e3, 0)::bigint FROM waljet.consumer_event
            WHERE consumer = $1 AND number = ANY ($2)";
        let read = |row: &Row| {
            let number = |column| row.try_get::<usize, i64>(column).map(i64::cast_unsigned);
            Ok((number(0)?, Duration::from_millis(number(1)?)))
        };
        let found =
            self.query("read the times of the next attempts", sql, &[&consumer.id, &to_bigints(numbers)], read).await?;
        Ok(found.into_iter().collect())
    }

    /// Reads the payload of an event.
    pub async fn payload(&self, consumer: &ConsumerRow, number: u64) -> Result<Option<Vec<u8>>, Fault> {
        let sql = "SELECT payload FROM waljet.consumer_event WHERE consumer = $1 AND number = $2";
        Ok(self
            .query("read the payload", sql, &[&consumer.id, &number.cast_signed()], |row| row.try_get(0))
            .await?
            .pop())
    }

    /// Reads the last failed attempts of an event, oldest first.
    pub async fn last_attempts(&self, consumer: &ConsumerRow, number: u64) -> Result<Vec<StoredTry>, Fault> {
        let sql = "SELECT history FROM waljet.consumer_event WHERE consumer = $1 AND number = $2
            UNION ALL SELECT history FROM waljet.consumer_discarded WHERE consumer = $1 AND number = $2";
        let read = |row: &Row| Ok(StoredTry::among(&String::from_utf8_lossy(row.try_get(0)?)));
        Ok(self.query("read the last attempts", sql, &[&consumer.id, &number.cast_signed()], read).await?.concat())
    }

    /// Retries or discards an event. `false` if its state does not allow that any more.
    pub async fn decide(
        &self,
        consumer: &ConsumerRow,
        number: u64,
        decision: Decision,
        entry: &HistoryEntry,
    ) -> Result<bool, Fault> {
        let sql = &if decision == Decision::Retry { retry() } else { discard() };
        let context = format!("{} dead letter {number}", decision.name());
        let changed =
            self.query(&context, sql, &[&consumer.id, &number.cast_signed(), &history_line(entry)], |_| Ok(())).await?;
        if let Some(keep) = self.keep.filter(|_| decision == Decision::Discard && !changed.is_empty()) {
            self.forget_discarded(keep).await?;
        }
        Ok(!changed.is_empty())
    }

    /// Deletes the events that were discarded more than `keep` ago. For the others, sets `due` to the time at which the
    /// consumer deletes them. Does nothing on a standby server, or for a role that may only read.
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
        self.session.execute("delete old discarded events", &sql).await
    }

    /// Replaces the metadata (`head`) of a dead letter, and its payload if one is given. Returns `false` if the dead
    /// letter has changed since it was read.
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
        let context = format!("edit dead letter {}", before.number);
        let number = before.number.cast_signed();
        let changed = self
            .query(&context, sql, &[&number, &before.head, &head, &payload, &history_line(entry)], |_| Ok(()))
            .await?;
        Ok(!changed.is_empty())
    }
}

/// Builds the statement that makes a dead letter, or an event that waits for a retry, due now.
///
/// The retry of a dead letter counts as an attempt, so it becomes a dead letter again if its attempts or its time are
/// used up. The retry of any other event is only brought forward. An event that is already due is left alone, because a
/// handler may hold its row lock.
fn retry() -> String {
    format!(
        "UPDATE waljet.consumer_event
        SET is_early = NOT dead, is_postponed = false, dead = false, due = now(), changed_at = now(),
            history = history || $3
        WHERE consumer = $1 AND number = $2 AND {IS_BLOCKED} RETURNING 1"
    )
}

/// Builds the statement that discards an event.
///
/// `gone` deletes the row, and the `INSERT` copies it to the discarded events. A handler that is processing the event
/// holds its row lock, so an event is either processed or discarded.
///
/// `woken` makes the next event of the aggregate due. It uses `clock_timestamp()`, because `now()` is in the past if
/// the statement has waited for that lock. A dispatcher searches by increasing `due`, and would miss an earlier time.
fn discard() -> String {
    format!(
        "WITH gone AS (DELETE FROM waljet.consumer_event WHERE consumer = $1 AND number = $2 RETURNING *),
        woken AS (
            UPDATE waljet.consumer_event SET due = clock_timestamp()
            WHERE NOT {IS_BLOCKED} AND number > $2 AND number = (
                SELECT min(number) FROM waljet.consumer_event
                WHERE consumer = $1 AND key = (SELECT key FROM gone) AND number <> $2))
        INSERT INTO waljet.consumer_discarded (number, consumer, sequence, key, event_id, head, payload, attempts, dead,
            reason, history, stored_at, changed_at)
        SELECT number, consumer, sequence, key, event_id, head, '', attempts, dead, reason, history || $3, stored_at, now()
        FROM gone RETURNING 1"
    )
}

fn to_bigints(numbers: &[u64]) -> Vec<i64> {
    numbers.iter().map(|number| number.cast_signed()).collect()
}

/// Encodes an entry as a line of an event's history. That is stored as bytes, since the encoding of the database may
/// lack characters.
fn history_line(entry: &HistoryEntry) -> Vec<u8> {
    format!("{}\n", entry.to_json()).into_bytes()
}

/// Reads the history of operators' actions on an event.
pub(super) fn history(row: &Row) -> Result<Vec<HistoryEntry>, tokio_postgres::Error> {
    let lines = String::from_utf8_lossy(row.try_get("history")?);
    let entries: Vec<_> = lines.lines().filter(|line| !StoredTry::is_line(line)).collect();
    Ok(HistoryEntry::history(&format!("[{}]", entries.join(","))))
}

fn event(row: &Row) -> Result<WaitingEvent, tokio_postgres::Error> {
    let number = |column| row.try_get(column).map(|number: Option<i64>| number.map(i64::cast_unsigned));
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
        history: history(row)?,
    })
}
