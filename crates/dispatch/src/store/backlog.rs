//! Counts the events that wait in a consumer's table `waljet.consumer_event`, for status output and metrics.
//!
//! An event waits there if it has failed, or if it could not start yet. The events of one aggregate share a `key` and
//! are processed in order, so a dead letter normally blocks the later ones. If the handler lets them continue instead,
//! the dead letter is *passed*.
//!
//! A monitoring role may have grants for only some columns. So the query is assembled from the readable columns, and
//! never reads an event's content.

use tokio_postgres::Row;
use waljet_schema::waiting::{Counted, IS_PASSED};

use super::readable::ReadableColumns;

/// The events of a consumer in its database. A role that may not read a column gets 0 or `None` for what needs it.
#[derive(Clone, Debug, Default)]
pub struct Backlog {
    /// Events that wait to be scheduled, for their next attempt, or for an earlier event of their aggregate.
    pub waiting: u64,
    /// The age of the oldest waiting event, in seconds.
    pub age: Option<f64>,
    /// Waiting events that have failed.
    pub failing: u64,
    /// The types of the failed events.
    pub failing_types: Vec<String>,
    /// Waiting events that their handler has postponed.
    pub postponed: u64,
    /// Waiting events whose aggregate has a dead letter.
    pub behind_dead_letters: u64,
    /// Dead letters: events that are no longer retried.
    pub dead_letters: u64,
    /// Dead letters that do not block the later events of their aggregate.
    pub passed: u64,
    /// Non-blocking dead letters that have not changed for a day.
    pub passed_long_ago: u64,
}

/// Builds the query for the backlog of consumer `c`, from the columns that the role may read.
///
/// There can be a million rows. So the conditions are those of the indexes `consumer_event_age` and
/// `consumer_event_failed`, and only the rows that have failed are read from the table.
pub(super) fn query(readable: &ReadableColumns) -> String {
    let has = |column| readable.has("consumer_event", &[column]);
    let counted = Counted { has_attempts: has("attempts"), has_is_postponed: has("is_postponed") };
    let is_counted = counted.is_any();
    let is_failing = counted.is_failing();
    let is_postponed = counted.is_postponed();
    let since = match (has("published_at"), has("stored_at")) {
        (true, true) => "coalesce(published_at, stored_at)",
        (false, true) => "stored_at",
        (_, false) => "NULL::timestamptz",
    };
    let event_type = if has("event_type") { "event_type" } else { "NULL::bytea" };
    let events = "waljet.consumer_event WHERE consumer = c.id";
    // Counts the waiting events of all aggregates that have a dead letter.
    let behind = if has("key") {
        format!(
            "SELECT coalesce(sum((SELECT count(*) FROM {events} AND key = d.key AND NOT dead)), 0)
            FROM (SELECT DISTINCT key FROM {events} AND dead) d"
        )
    } else {
        "0".to_owned()
    };
    let (is_passed, is_old) = if has("key") && has("changed_at") {
        (IS_PASSED, "changed_at < now() - interval '24 h'")
    } else {
        ("false", "false")
    };
    format!(
        "SELECT (SELECT count(*) FROM {events} AND NOT dead) AS waiting,
            (SELECT extract(epoch FROM now() - min({since}))::float8 FROM {events} AND NOT dead) AS age,
            count(*) FILTER (WHERE {is_failing}) AS failing,
            coalesce(array_agg(DISTINCT {event_type}) FILTER (WHERE {is_failing}), '{{}}') AS failing_types,
            count(*) FILTER (WHERE {is_postponed}) AS postponed,
            ({behind})::bigint AS behind_dead_letters,
            count(*) FILTER (WHERE dead) AS dead_letters,
            count(*) FILTER (WHERE {is_passed}) AS passed,
            count(*) FILTER (WHERE {is_passed} AND {is_old}) AS passed_long_ago
        FROM {events} AND {is_counted}"
    )
}

impl Backlog {
    pub(super) fn read(row: &Row) -> Result<Self, tokio_postgres::Error> {
        let number = |column| row.try_get(column).map(i64::cast_unsigned);
        let failing_types = row.try_get::<_, Vec<Option<&[u8]>>>("failing_types")?.into_iter().flatten();
        Ok(Self {
            waiting: number("waiting")?,
            // A row's time may come from the NATS server's clock, which can be ahead. So the age can be negative.
            age: row.try_get::<_, Option<f64>>("age")?.map(|age| age.max(0.0)),
            failing: number("failing")?,
            failing_types: failing_types.map(|name| String::from_utf8_lossy(name).into_owned()).collect(),
            postponed: number("postponed")?,
            behind_dead_letters: number("behind_dead_letters")?,
            dead_letters: number("dead_letters")?,
            passed: number("passed")?,
            passed_long_ago: number("passed_long_ago")?,
        })
    }
}
