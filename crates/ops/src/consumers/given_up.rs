//! Records the events that a consumer, the relay or the deliverer gave up when an operator accepted a gap.
//! A gap means that events may be missing from the stream; accepting it means continuing without them.
//!
//! `waljet status` and `waljet trace` show these records. For a consumer, the record is a JSON entry in its
//! `accepted_gaps`. A dispatcher searches that list only for gap ids, so it ignores the JSON entries.

use std::fmt;

use serde::{Deserialize, Serialize};
use waljet_dispatch::store::ConsumerTables;
use waljet_event::Timestamp;
use waljet_event::headers::commit_time;
use waljet_fault::Fault;
use waljet_job::now;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::{ConnectOptions, accepted_gaps, notes_of_given_up};

use super::reader::database_name;
use crate::problem::{SystemPart, events};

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
    /// The part that continued: a consumer, the relay, or the deliverer.
    pub part: SystemPart,
    /// The name of the consumer; empty for other parts.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub consumer: String,
    /// The database that holds the record.
    pub database: String,
    /// The id of the gap.
    pub gap: String,
    /// When the gap was accepted.
    pub accepted_at: Timestamp,
    /// The maximum number of missed events, if known.
    pub events: Option<u64>,
    /// When the rows of these events were inserted, if the outbox still had any.
    #[serde(skip)]
    pub(crate) rows: Option<Span>,
}

impl GivenUp {
    /// Names the part that continued, such as `consumer billing`.
    #[must_use]
    pub fn who(&self) -> String {
        match self.part {
            SystemPart::Relay => "the relay".to_owned(),
            SystemPart::Webhooks => "the deliverer".to_owned(),
            _ => format!("consumer {}", self.consumer),
        }
    }
}

impl fmt::Display for GivenUp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let at = commit_time(self.accepted_at).unwrap_or_default();
        write!(f, "at {at}, it continued after a gap without {}", upper_bound_text(self.events))
    }
}

/// The stored form of a [`GivenUp`]. Times are microseconds since 1970.
#[derive(Serialize, Deserialize)]
struct Note {
    /// The id of the gap.
    gave_up: String,
    at: i64,
    events: Option<u64>,
    /// The first and the last insert time of the lost rows.
    rows: Option<(i64, i64)>,
}

/// Formats an upper bound on a number of events.
pub(super) fn upper_bound_text(count: Option<u64>) -> String {
    match count {
        None => "an unknown number of events".to_owned(),
        Some(0) => "no event".to_owned(),
        Some(count) => format!("up to {}", events(count)),
    }
}

/// Records that a consumer misses events. Call this before accepting the gap, so that a failure cannot hide the loss.
pub(crate) async fn note(
    tables: &ConsumerTables,
    consumer: &str,
    gap: &str,
    events: Option<u64>,
    rows: Option<Span>,
) -> Result<(), Fault> {
    let rows = rows.map(|Span { first, last }| (first.unix_micros(), last.unix_micros()));
    let note = Note { gave_up: gap.to_owned(), at: now().unix_micros(), events, rows };
    // This only appends the JSON text to `accepted_gaps`. It matches no gap id, so it accepts nothing.
    tables.accept_gap(consumer, &serde_json::json!(note).to_string(), &[]).await
}

/// Reads the notes of all consumers in a database.
pub(crate) async fn read(database: &ConnectOptions) -> Result<Vec<GivenUp>, Fault> {
    Ok(parse(database, SystemPart::Consumer, accepted_gaps(database).await?))
}

/// Reads the notes of the relays, of the deliverer, or else of the consumers.
pub(crate) async fn read_of(database: &ConnectOptions, part: SystemPart) -> Result<Vec<GivenUp>, Fault> {
    let notes = match part {
        SystemPart::Relay => notes_of_given_up(database, "journal").await?,
        SystemPart::Webhooks => notes_of_given_up(database, "delivery").await?,
        _ => return read(database).await,
    };
    Ok(parse(database, part, notes.into_iter().map(|note| (String::new(), note))))
}

/// Reads the notes of the relays and of the deliverer in the outbox database. Skips those that the role may not read.
pub(crate) async fn read_of_relay_and_deliverer(database: &ConnectOptions) -> Result<Vec<GivenUp>, Fault> {
    let mut all = Vec::new();
    for part in [SystemPart::Relay, SystemPart::Webhooks] {
        match read_of(database, part).await {
            Err(fault) if fault.code == PRIVILEGE => {}
            notes => all.extend(notes?),
        }
    }
    Ok(all)
}

/// Parses notes, each with the name of its consumer.
fn parse(
    database: &ConnectOptions,
    part: SystemPart,
    notes: impl IntoIterator<Item = (String, String)>,
) -> Vec<GivenUp> {
    let mut all: Vec<GivenUp> = Vec::new();
    for (consumer, entry) in notes {
        let Ok(Note { gave_up: gap, at, events, rows }) = serde_json::from_str(&entry) else { continue };
        // A gap has two notes if the command failed after writing the first, and was repeated. Keep the latest.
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
