//! Recognizes the formats of Debezium's outbox event router from its messages alone, for `waljet config detect`.
//!
//! Debezium users often delete each row in the transaction that inserts it, so messages cannot be paired with rows. The
//! router's formats are known, so each row can be reconstructed from its message, and then used like a real row.

use std::collections::BTreeSet;

use serde_json::Value;
use waljet_event::filter::covers;
use waljet_jetstream::RecentMessage;
use waljet_pipeline::foreign_json::without_schema;
use waljet_postgres::{SampledColumn, TableSample};

use super::messages::StreamSample;
use super::names::column_texts;
use super::pairing::Pairs;
use super::plan::ConfigPlan;
use super::values::{document, instant, json, normalized};

const DEFAULT_PREFIX: &str = "outbox.event.";
/// The usual limit for the time from an insert to its message, in microseconds.
const MAX_DELAY_MICROS: i64 = 60_000_000;

/// Returns the router's messages, each with a row reconstructed from it. Returns `None` unless the first table has the
/// column `aggregatetype`, by which the router routes by default.
pub(super) fn recognize<'a>(guess: &ConfigPlan<'_>, samples: &'a [StreamSample<'a>]) -> Option<Pairs<'a>> {
    let table = guess.tables.first()?;
    let routing_column = table.sample.columns.iter().find(|column| normalized(&column.name) == "aggregatetype")?;
    // Take the stream that the subject column points to, or else the one with the most messages of the router.
    let known_stream = guess.stream_of_subject_column();
    let (stream, messages) = samples
        .iter()
        .filter(|sample| known_stream.is_none_or(|known| known.name == sample.stream.name))
        .map(|sample| {
            (sample.stream, Vec::from_iter(sample.messages.iter().filter(|message| is_router_message(message))))
        })
        .rev()
        .max_by_key(|(_, messages)| messages.len())?;
    let (first, last) = (messages.first()?, messages.last()?);
    // If the table has rows from the period of these messages, pairing would have matched them. It has not, so the
    // messages belong to another service.
    let created = column_texts(table.sample, &table.columns.created_at.name);
    if created.filter_map(instant).any(|at| (first.time.0 - MAX_DELAY_MICROS..=last.time.0).contains(&at.0)) {
        return None;
    }
    let mut subjects: BTreeSet<&str> = messages.iter().map(|message| message.subject.as_str()).collect();
    if subjects.len() == 1 {
        // One subject does not show which of its tokens varies, but the wildcard in the stream's filter does.
        subjects.extend(stream.subjects.iter().map(String::as_str).find(|filter| covers(filter, &first.subject)));
    }
    // Reconstruct each column from the bodies, the headers or the subjects. Leave out the columns that no message has.
    let mut columns = Vec::new();
    for column in &table.sample.columns {
        let value_in = |message: &RecentMessage| {
            if column.name == table.columns.payload.name {
                return str::from_utf8(&message.body).ok().map(unwrapped);
            }
            let header = header_for_column(message, &column.name);
            header.or_else(|| (column.name == routing_column.name).then(|| routed_value(&message.subject, &subjects)))
        };
        let values: Vec<_> = messages.iter().copied().map(value_in).collect();
        if values.iter().any(Option::is_some) {
            columns.push(SampledColumn { values, ..column.clone() });
        }
    }
    let rows = TableSample { name: table.sample.name.clone(), columns, merged: None };
    Some(Pairs { rows, messages: messages.iter().map(|message| (stream, *message)).collect() })
}

/// Returns the value of the header that is named after a column, possibly with a prefix as in `eventType`.
fn header_for_column(message: &RecentMessage, column: &str) -> Option<String> {
    let names = [normalized(column), format!("event{}", normalized(column))];
    let (_, value) = message.headers.iter().find(|(name, _)| names.contains(&normalized(name)))?;
    Some(unwrapped(value))
}

/// Warns if the router seems to parse and rewrite the payload. It then drops null members, which the comparison cannot
/// detect if the sample has none.
pub(super) fn expansion_warning(pairs: &[Pairs<'_>]) -> Option<String> {
    let mut messages = pairs.iter().flat_map(|pairs| &pairs.messages);
    messages.any(|(_, message)| is_router_message(message) && is_expanded(&message.body)).then(|| {
        "warning: these bodies look like those of Debezium's table.expand.json.payload, which leaves out null \
         members; waljet keeps null members, and derives no schema from a payload"
            .to_owned()
    })
}

/// Returns whether a message has the router's `id` header, and one more sign of Debezium.
fn is_router_message(message: &RecentMessage) -> bool {
    message.header("id").is_some_and(|id| {
        document(id).is_some()
            || message.subject.starts_with(DEFAULT_PREFIX)
            || message.headers.iter().any(|(name, _)| name.starts_with("__debezium"))
    })
}

/// Returns the value of the routing column that the router has put into a subject: the part between the tokens with
/// which all `subjects` begin and end.
fn routed_value(subject: &str, subjects: &BTreeSet<&str>) -> String {
    if subjects.iter().all(|other| other.starts_with(DEFAULT_PREFIX) || other.ends_with('>'))
        && let Some(value) = subject.strip_prefix(DEFAULT_PREFIX)
    {
        return value.to_owned();
    }
    let tokens: Vec<_> = subject.split('.').collect();
    let leading = subjects.iter().map(|other| common_tokens(other.split('.'), subject.split('.'))).min().unwrap_or(0);
    let trailing =
        subjects.iter().map(|other| common_tokens(other.rsplit('.'), subject.rsplit('.'))).min().unwrap_or(0);
    tokens.get(leading..tokens.len() - trailing).unwrap_or_default().join(".")
}

/// Counts the tokens before the first difference.
fn common_tokens<'a>(a: impl Iterator<Item = &'a str>, b: impl Iterator<Item = &'a str>) -> usize {
    a.zip(b).take_while(|(a, b)| a == b).count()
}

/// Returns the text of the column that a converter has wrapped or quoted.
fn unwrapped(text: &str) -> String {
    let text = without_schema(text).unwrap_or(text);
    match document(text) {
        Some(Value::String(inner)) => inner,
        Some(inner) => inner.to_string(),
        None => text.to_owned(),
    }
}

/// Detects a re-serialized payload: `jsonb` text has a space after each colon, but the JSON converter writes none.
fn is_expanded(body: &[u8]) -> bool {
    let payload = str::from_utf8(body).ok().and_then(|body| json(without_schema(body).unwrap_or(body)));
    payload.is_some_and(|payload| payload.as_object().is_some_and(|members| !members.is_empty()))
        && !body.windows(3).any(|three| three == b"\": ")
}
