//! How far a consumer is with one event. A success leaves no row, so it follows from the position.

use tokio_postgres::Row;
use waljet_event::{Timestamp, headers};
use waljet_fault::Fault;

use super::waiting::IS_HELD_UP;
use super::{ConsumerRow, ConsumerTables, WITH_LIMITS};

/// What the tables of a consumer say about an event.
#[derive(Clone, Debug)]
pub enum EventProgress {
    /// The consumer has not finished it, and has stored nothing about it.
    Ahead,
    /// It waits in the database, or was discarded there.
    Open(OpenRow),
    /// It has had its effect.
    Done,
}

/// The row of an event that has not had its effect.
#[derive(Clone, Debug)]
pub struct OpenRow {
    /// Its number, for `waljet dead-letters`.
    pub number: u64,
    /// Whether it is not tried any more.
    pub is_dead: bool,
    /// Whether an operator has discarded it.
    pub is_discarded: bool,
    /// Whether the handler has chosen the time of its next try.
    pub is_postponed: bool,
    /// How often it has failed.
    pub attempts: u32,
    /// Why it failed the last time.
    pub error: Option<String>,
    /// When it is tried again.
    pub due: Option<Timestamp>,
    /// The id of the earlier event of its aggregate for which it waits.
    pub behind: Option<String>,
}

impl ConsumerTables {
    /// Reads how far a consumer is with the message at a sequence.
    pub async fn progress(&self, consumer: &ConsumerRow, sequence: u64) -> Result<EventProgress, Fault> {
        let is_postponed = if consumer.version >= WITH_LIMITS { "e.is_postponed" } else { "false" };
        // One statement, so that an event which moves from one table to another is not missed.
        let sql = format!(
            "SELECT p.done_to >= $2
                    OR EXISTS (SELECT FROM waljet.consumer_done WHERE consumer = $1 AND sequence = $2) AS passed,
                e.number, e.dead, e.is_discarded, e.attempts, {is_postponed} AS is_postponed,
                CASE WHEN {IS_HELD_UP} THEN e.reason END AS reason, (extract(epoch FROM e.due) * 1e6)::bigint AS due,
                (SELECT event_id FROM waljet.consumer_event WHERE consumer = $1 AND key = e.key AND number < e.number
                    ORDER BY number LIMIT 1) AS behind
            FROM waljet.consumer_position p LEFT JOIN (
                SELECT *, false AS is_discarded FROM waljet.consumer_event
                UNION ALL SELECT *, true FROM waljet.consumer_discarded
            ) e ON e.consumer = $1 AND e.sequence = $2
            WHERE p.consumer = $1 ORDER BY e.is_discarded LIMIT 1"
        );
        let found = self.query("look for the event", &sql, &[&consumer.id, &sequence.cast_signed()], progress).await;
        Ok(found?.pop().unwrap_or(EventProgress::Ahead))
    }

    /// Reads the types and patterns that a consumer of workers takes of the events that were stored at a time.
    pub async fn types_at(&self, name: &str, stored_at: Timestamp) -> Result<Vec<String>, Fault> {
        let sql = "SELECT pattern FROM waljet.consumer_type
            WHERE name = $1 AND coalesce(extract(epoch FROM since) * 1e6 <= $2::bigint, true)";
        self.query("read the declared types", sql, &[&name, &stored_at.unix_micros()], |row| row.try_get(0)).await
    }
}

fn progress(row: &Row) -> Result<EventProgress, tokio_postgres::Error> {
    let Some(number) = row.try_get::<_, Option<i64>>("number")? else {
        return Ok(if row.try_get("passed")? { EventProgress::Done } else { EventProgress::Ahead });
    };
    Ok(EventProgress::Open(OpenRow {
        number: number.cast_unsigned(),
        is_dead: row.try_get("dead")?,
        is_discarded: row.try_get("is_discarded")?,
        is_postponed: row.try_get("is_postponed")?,
        attempts: row.try_get::<_, i32>("attempts")?.cast_unsigned(),
        error: row.try_get("reason")?,
        due: row.try_get::<_, Option<i64>>("due")?.map(Timestamp::from_unix_micros),
        behind: row.try_get::<_, Option<&str>>("behind")?.map(|id| headers::decoded(id).into_owned()),
    }))
}
