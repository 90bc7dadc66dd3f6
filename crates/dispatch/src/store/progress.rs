//! Finds out what a consumer has done with particular events, for commands that trace an event by its id.
//!
//! An event that has failed or waits has a row in `waljet.consumer_event`, and a discarded one has a row in
//! `waljet.consumer_discarded`. A processed event leaves no such row. So success is inferred: the event is at or before
//! the consumer's position (`done_to`), or `waljet.consumer_done` lists it among the finished events after that
//! position.

use tokio_postgres::Row;
use waljet_event::{Timestamp, headers, pasted};
use waljet_fault::Fault;
use waljet_postgres::consumers::{EventProgress, OpenRow};
use waljet_schema::waiting::shown_reason;

use super::waiting::history;
use super::{ConsumerRow, ConsumerTables};

impl ConsumerTables {
    /// Reads a consumer's progress with each of these events, given by id and sequence. An event that the stream has
    /// lost has no sequence, but may still wait in the database.
    pub async fn progress(
        &self,
        consumer: &ConsumerRow,
        events: &[(&str, Option<u64>)],
    ) -> Result<Vec<EventProgress>, Fault> {
        let reason = shown_reason();
        // One statement, so that an event which moves from one table to another is not missed. It returns one row for
        // each `wanted` event, in the caller's order:
        // - `e.*` is the event's stored row, or NULLs. If several rows match, it prefers one that is not discarded, and
        //   then one with the same sequence.
        // - `passed` says whether the consumer has finished the event's sequence.
        // - `behind` is the id of the oldest earlier event of the same aggregate (`key`), for which this one waits.
        let sql = format!(
            "WITH stored AS MATERIALIZED (
                SELECT number, sequence, event_id, key, dead, is_discarded, history, attempts,
                    is_postponed, {reason} AS reason,
                    (extract(epoch FROM due) * 1e6)::bigint AS due
                FROM (SELECT *, false AS is_discarded FROM waljet.consumer_event
                    UNION ALL SELECT *, true FROM waljet.consumer_discarded) e
                WHERE consumer = $1 AND (event_id = ANY ($2::text[]) OR sequence = ANY ($3::bigint[])))
            SELECT e.*, p.done_to >= wanted.sequence IS TRUE
                    OR EXISTS (SELECT FROM waljet.consumer_done WHERE consumer = $1 AND sequence = wanted.sequence)
                    AS passed,
                (SELECT event_id FROM waljet.consumer_event WHERE consumer = $1 AND key = e.key AND number < e.number
                    ORDER BY number LIMIT 1) AS behind
            FROM unnest($2::text[], $3::bigint[]) WITH ORDINALITY wanted (id, sequence, place)
                LEFT JOIN waljet.consumer_position p ON p.consumer = $1
                LEFT JOIN LATERAL (
                    SELECT * FROM stored WHERE event_id = wanted.id OR sequence = wanted.sequence
                    ORDER BY is_discarded, sequence IS DISTINCT FROM wanted.sequence LIMIT 1) e ON true
            ORDER BY wanted.place"
        );
        let as_stored =
            |&(id, sequence): &(&str, Option<u64>)| (headers::encoded(id).into_owned(), sequence.map(u64::cast_signed));
        let (ids, sequences): (Vec<_>, Vec<_>) = events.iter().map(as_stored).unzip();
        self.query("look for the events", &sql, &[&consumer.id, &ids, &sequences], progress).await
    }

    /// Finds an event that waits for any consumer, or was discarded. Returns that consumer's stream, and the event's
    /// id, subject and headers as JSON.
    pub async fn kept_event(&self, id: &str) -> Result<Option<(String, Vec<u8>)>, Fault> {
        let sql = "SELECT c.stream, e.head FROM waljet.consumer c JOIN (
                SELECT consumer, head FROM waljet.consumer_event WHERE event_id = ANY ($1)
                UNION ALL SELECT consumer, head FROM waljet.consumer_discarded WHERE event_id = ANY ($1)
            ) e ON e.consumer = c.id LIMIT 1";
        let ids: Vec<_> = pasted::spellings(id).iter().map(|id| headers::encoded(id).into_owned()).collect();
        Ok(self.query("look for the event", sql, &[&ids], |row| Ok((row.try_get(0)?, row.try_get(1)?))).await?.pop())
    }
}

/// Converts a result row. An event without a stored row is done if the consumer has passed it, and otherwise unread.
fn progress(row: &Row) -> Result<EventProgress, tokio_postgres::Error> {
    let Some(number) = row.try_get::<_, Option<i64>>("number")? else {
        return Ok(if row.try_get("passed")? { EventProgress::Done } else { EventProgress::Ahead });
    };
    Ok(EventProgress::Open(OpenRow {
        number: number.cast_unsigned(),
        is_dead: row.try_get("dead")?,
        is_discarded: row.try_get("is_discarded")?,
        last_change: history(row)?.pop(),
        is_postponed: row.try_get("is_postponed")?,
        is_being_sent: false,
        attempts: row.try_get::<_, i32>("attempts")?.cast_unsigned(),
        error: row.try_get("reason")?,
        due: row.try_get::<_, Option<i64>>("due")?.map(Timestamp::from_unix_micros),
        behind: row.try_get::<_, Option<&str>>("behind")?.map(|id| headers::decoded(id).into_owned()),
    }))
}
