//! The events without which a consumer, the relay or the deliverer has continued after a gap. `status` and `trace` show them.
//!
//! The note of a consumer is a line of JSON among its `accepted_gaps`. A dispatcher only looks for the ids of its own gaps
//! there, so it ignores the notes.

use std::fmt;

use serde::{Deserialize, Serialize};
use waljet_dispatch::store::ConsumerTables;
use waljet_event::Timestamp;
use waljet_event::headers::commit_time;
use waljet_fault::Fault;
use waljet_job::now;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::{ConnectOptions, accepted_gaps, notes_of_given_up};

use super::reading::database_name;
use crate::problem::{Part, events};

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
    /// Who has continued: a consumer, the relay, or the webhooks.
    pub part: Part,
    /// The consumer, if it was one.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub consumer: String,
    /// Its database.
    pub database: String,
    /// The id of the gap.
    pub gap: String,
    /// When the gap was accepted.
    pub accepted_at: Timestamp,
    /// The most events that it has missed, if that is known.
    pub events: Option<u64>,
    /// When the rows of these events were inserted, if the outbox still had any.
    #[serde(skip)]
    pub(crate) rows: Option<Span>,
}

impl GivenUp {
    /// Names who has continued, such as `consumer billing`.
    #[must_use]
    pub fn who(&self) -> String {
        match self.part {
            Part::Relay => "the relay".to_owned(),
            Part::Webhooks => "the deliverer".to_owned(),
            _ => format!("consumer {}", self.consumer),
        }
    }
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
    Ok(parse(database, Part::Consumer, accepted_gaps(database).await?))
}

/// Reads the notes of the relays, of the deliverer, or else of the consumers.
pub(crate) async fn read_of(database: &ConnectOptions, part: Part) -> Result<Vec<GivenUp>, Fault> {
    let notes = match part {
        Part::Relay => notes_of_given_up(database, "journal").await?,
        Part::Webhooks => notes_of_given_up(database, "delivery").await?,
        _ => return read(database).await,
    };
    Ok(parse(database, part, notes.into_iter().map(|note| (String::new(), note))))
}

/// Reads the notes of the relays and of the deliverer in the database of the outbox, as far as the role may.
pub(crate) async fn read_of_relay_and_deliverer(database: &ConnectOptions) -> Result<Vec<GivenUp>, Fault> {
    let mut all = Vec::new();
    for part in [Part::Relay, Part::Webhooks] {
        match read_of(database, part).await {
            Err(fault) if fault.code == PRIVILEGE => {}
            notes => all.extend(notes?),
        }
    }
    Ok(all)
}

/// Parses notes, each with the name of its consumer.
fn parse(database: &ConnectOptions, part: Part, notes: impl IntoIterator<Item = (String, String)>) -> Vec<GivenUp> {
    let mut all: Vec<GivenUp> = Vec::new();
    for (consumer, entry) in notes {
        let Ok(Note { gave_up: gap, at, events, rows }) = serde_json::from_str(&entry) else { continue };
        // A command that failed after its note was repeated.
        all.retain(|earlier| earlier.consumer != consumer || earlier.gap != gap);
        let time = Timestamp::from_unix_micros;
        let rows = rows.map(|(first, last)| Span { first: time(first), last: time(last) });
        all.push(GivenUp {
            part,
            consumer,
            database: database_name(database),
            gap,
            accepted_at: time(at),
            events,
            rows,
        });
    }
    all
}
