//! Recognizes the formats of Debezium's outbox event router from its messages alone, for `waljet config detect`.
//!
//! Debezium users often delete each row in the transaction that inserts it, so messages cannot be paired with rows. The
//! router's formats are known, so each row can be reconstructed from its message, and then used like a real row.

use std::collections::BTreeSet;

use serde_json::Value;
use waljet_event::filter::covers;
use waljet_jetstream::RecentMessage;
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
    let (table, known) = (guess.tables.first()?, guess.stream_of_subject_column());
    let route = table.sample.columns.iter().find(|column| normalized(&column.name) == "aggregatetype")?;
    let router_messages = |sample: &'a StreamSample<'a>| {
        (sample.stream, Vec::from_iter(sample.messages.iter().filter(|message| is_router_message(message))))
    };
    let samples = samples.iter().filter(|sample| known.is_none_or(|known| known.name == sample.stream.name));
    let (stream, messages) = samples.rev().map(router_messages).max_by_key(|(_, messages)| messages.len())?;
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
    // For each message, the value of the routing column, as its subject shows it.
    let routed: Vec<_> = messages.iter().map(|message| routed_value(&message.subject, &subjects)).collect();
    let value = |column: &SampledColumn, (message, routed): (&&RecentMessage, &String)| {
        // Further headers are named after their columns, often with a prefix as in `eventType`.
        let is_named = |name: &str| {
            ["", "event"].iter().any(|prefix| normalized(name) == format!("{prefix}{}", normalized(&column.name)))
        };
        let header = message.headers.iter().find(|(name, _)| is_named(name)).map(|(_, value)| unwrapped(value));
        if column.name == table.columns.payload.name {
            return Some(unwrapped(str::from_utf8(&message.body).ok()?));
        }
        header.or_else(|| (column.name == route.name).then(|| routed.clone()))
    };
    let column = |column: &SampledColumn| SampledColumn {
        values: messages.iter().zip(&routed).map(|both| value(column, both)).collect(),
        ..column.clone()
    };
    let columns = table.sample.columns.iter().map(column).filter(|column| column.values.iter().any(Option::is_some));
    let rows = TableSample { name: table.sample.name.clone(), columns: columns.collect() };
    Some(Pairs { rows, messages: messages.iter().map(|message| (stream, *message)).collect() })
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

/// Returns the part of a subject between the tokens with which all `subjects` begin and end.
fn routed_value(subject: &str, subjects: &BTreeSet<&str>) -> String {
    if subjects.iter().all(|other| other.starts_with(DEFAULT_PREFIX) || other.ends_with('>'))
        && let Some(value) = subject.strip_prefix(DEFAULT_PREFIX)
    {
        return value.to_owned();
    }
    let tokens: Vec<_> = subject.split('.').collect();
    let common = |count: &dyn Fn(&str) -> usize| subjects.iter().map(|other| count(other)).min().unwrap_or(0);
    let leading = common(&|other| other.split('.').zip(subject.split('.')).take_while(|(a, b)| a == b).count());
    let trailing = common(&|other| other.rsplit('.').zip(subject.rsplit('.')).take_while(|(a, b)| a == b).count());
    tokens.get(leading..tokens.len() - trailing).unwrap_or_default().join(".")
}

/// Returns the value without Kafka Connect's schema.
fn without_schema(value: Value) -> Value {
    match value {
        Value::Object(mut members)
            if members.len() == 2 && members.contains_key("schema") && members.contains_key("payload") =>
        {
            members.remove("payload").unwrap_or_default()
        }
        value => value,
    }
}

/// Returns the text of the column that a converter has wrapped or quoted.
fn unwrapped(text: &str) -> String {
    match document(text).map(without_schema) {
        Some(Value::String(inner)) => inner,
        Some(inner) => inner.to_string(),
        None => text.to_owned(),
    }
}

/// Detects a re-serialized payload: `jsonb` text has a space after each colon, but the JSON converter writes none.
fn is_expanded(body: &[u8]) -> bool {
    json(body).map(without_schema).is_some_and(|payload| payload.as_object().is_some_and(|members| !members.is_empty()))
        && !body.windows(3).any(|three| three == b"\": ")
}
