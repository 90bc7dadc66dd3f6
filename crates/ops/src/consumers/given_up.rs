//! The events without which a consumer has continued after a gap. `status` and `trace` show them.
//!
//! Each note is a line of JSON among the consumer's `accepted_gaps`. A dispatcher only looks for the ids of its own gaps
//! there, so it ignores the notes.

use std::fmt;

use serde::{Deserialize, Serialize};
use waljet_dispatch::store::ConsumerTables;
use waljet_event::Timestamp;
use waljet_event::headers::commit_time;
use waljet_fault::Fault;
use waljet_job::now;
use waljet_postgres::{ConnectOptions, accepted_gaps};

use super::reading::database_name;
use crate::problem::events;

/// The first and the last time at which some rows were inserted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Span {
    pub(crate) first: Timestamp,
    pub(crate) last: Timestamp,
}

impl Span {
    pub(crate) fn contains(self, time: Timestamp) -> bool {
        (self.first..=self.last).contains(&time)
    }
}

/// A gap that was accepted and not filled. Scripts rely on the member names.
#[derive(Clone, Debug, Serialize)]
pub struct GivenUp {
    /// The consumer.
    pub consumer: String,
    /// Its database.
    pub database: String,
    /// The id of the gap.
    pub gap: String,
    /// When the gap was accepted.
    pub accepted_at: Timestamp,
    /// The most events that the consumer has missed, if that is known.
    pub events: Option<u64>,
    /// When the rows of these events were inserted, if the outbox still had any.
    #[serde(skip)]
    pub(crate) rows: Option<Span>,
}

impl fmt::Display for GivenUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = commit_time(self.accepted_at).unwrap_or_default();
        write!(f, "at {at}, it continued after a gap without {}", at_most(self.events))
    }
}

/// The stored form. Its times are microseconds since 1970.
#[derive(Serialize, Deserialize)]
struct Note {
    gave_up: String,
    at: i64,
    events: Option<u64>,
    rows: Option<(i64, i64)>,
}

/// Names an upper limit of events.
pub(super) fn at_most(count: Option<u64>) -> String {
    match count {
        None => "an unknown number of events".to_owned(),
        Some(0) => "no event".to_owned(),
        Some(count) => format!("up to {}", events(count)),
    }
}

/// Notes that a consumer misses events. Call it before the gap is accepted, so that no failure can hide them.
pub(crate) async fn note(
    tables: &ConsumerTables,
    consumer: &str,
    gap: &str,
    events: Option<u64>,
    rows: Option<Span>,
) -> Result<(), Fault> {
    let rows = rows.map(|Span { first, last }| (first.unix_micros(), last.unix_micros()));
    let note = Note { gave_up: gap.to_owned(), at: now().unix_micros(), events, rows };
    tables.accept_gap(consumer, &serde_json::json!(note).to_string(), &[]).await
}

/// Reads the notes of all consumers in a database.
pub(crate) async fn read(database: &ConnectOptions) -> Result<Vec<GivenUp>, Fault> {
    let mut all: Vec<GivenUp> = Vec::new();
    for (consumer, entry) in accepted_gaps(database).await? {
        let Ok(Note { gave_up: gap, at, events, rows }) = serde_json::from_str(&entry) else { continue };
        // A command that failed after its note was repeated.
        all.retain(|earlier| earlier.consumer != consumer || earlier.gap != gap);
        let time = Timestamp::from_unix_micros;
        let rows = rows.map(|(first, last)| Span { first: time(first), last: time(last) });
        all.push(GivenUp { consumer, database: database_name(database), gap, accepted_at: time(at), events, rows });
    }
    Ok(all)
}
