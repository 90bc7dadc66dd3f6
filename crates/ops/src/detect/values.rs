//! Parses and compares values for `waljet config detect`, which guesses a configuration by matching the rows of an
//! outbox table with the messages that another relay has published for them.
//!
//! That relay may write a value in another notation than PostgreSQL does, such as `1.0` for `1`, or a timestamp in
//! another time zone. The comparisons here ignore these differences.

use std::collections::BTreeMap;

use serde_json::value::RawValue;
use serde_json::{Number, Value};
use waljet_event::Timestamp;
use waljet_event::headers::parse_commit_time;
use waljet_pipeline::binary::decode_hex;
use waljet_postgres::SampledColumn;

/// Returns the content of a column that holds a document as text or as `bytea`.
pub(super) fn content(text: &str) -> Vec<u8> {
    decode_hex(text.as_bytes()).unwrap_or_else(|| text.into())
}

/// Returns the value of a column in a row as a message would contain it.
pub(super) fn bytes(column: &SampledColumn, row: usize) -> Option<Vec<u8>> {
    /// The object id of `character(n)`, whose trailing blanks have no meaning.
    const BPCHAR: u32 = 1042;
    let text = column.values.get(row)?.as_deref()?;
    match column.type_name.as_str() {
        "bytea" => decode_hex(text.as_bytes()),
        "bool" => Some(text.starts_with('t').to_string().into()),
        _ if column.type_oid == BPCHAR => Some(text.trim_end_matches(' ').into()),
        _ => Some(text.into()),
    }
}

pub(super) fn json(bytes: impl AsRef<[u8]>) -> Option<Value> {
    serde_json::from_slice(bytes.as_ref()).ok()
}

/// Parses a text that is a JSON object, array or string. A bare number or word is more likely just text.
pub(super) fn document(text: &str) -> Option<Value> {
    text.starts_with(['{', '[', '"']).then(|| json(text))?
}

/// Returns the members of a JSON object in the order of its text.
pub(super) fn members(json: &str) -> Option<Vec<(String, &str)>> {
    let members: BTreeMap<String, &RawValue> = serde_json::from_str(json).ok()?;
    let mut members: Vec<_> = members.into_iter().map(|(name, value)| (name, value.get())).collect();
    // The values borrow from `json`, so their addresses give the original order.
    members.sort_by_key(|(_, value)| value.as_ptr());
    Some(members)
}

/// Parses a date with a time. Without an offset it is in UTC, as the relay assumes for a `timestamp` column.
pub(super) fn instant(text: &str) -> Option<Timestamp> {
    // A quick test before parsing: the text has a plausible length, and the two hyphens of `YYYY-MM-DD`.
    let has_date = (16..=40).contains(&text.len()) && [4, 7].iter().all(|at| text.as_bytes()[*at] == b'-');
    has_date.then(|| parse_commit_time(text).or_else(|| parse_commit_time(&format!("{text}Z"))))?
}

/// Returns whether two texts are equal, or name the same instant.
pub(super) fn is_same_text(a: &str, b: &str) -> bool {
    a == b || instant(a).is_some_and(|a| instant(b) == Some(a))
}

/// Returns whether two texts are [documents](document) with [equal](is_same) values.
pub(super) fn is_same_document(a: &str, b: &str) -> bool {
    document(a).zip(document(b)).is_some_and(|(a, b)| is_same(&a, &b))
}

/// Returns whether two JSON values are equal, apart from the notation of numbers and instants.
pub(super) fn is_same(a: &Value, b: &Value) -> bool {
    match (a, b) {
        (Value::String(a), Value::String(b)) => is_same_text(a, b),
        (Value::Number(a), Value::Number(b)) => number_text(a) == number_text(b),
        (Value::Array(a), Value::Array(b)) => a.len() == b.len() && a.iter().zip(b).all(|(a, b)| is_same(a, b)),
        (Value::Object(a), Value::Object(b)) => {
            a.len() == b.len() && a.iter().all(|(name, a)| b.get(name).is_some_and(|b| is_same(a, b)))
        }
        _ => a == b,
    }
}

/// Returns one text for `1` and `1.0`. Integers keep all their digits.
pub(super) fn number_text(number: &Number) -> String {
    match number.as_f64() {
        Some(float) if number.is_f64() => float.to_string(),
        _ => number.to_string(),
    }
}

/// Returns the letters and digits of a name in lower case, so that `eventId` and `event_id` are equal.
pub(super) fn normalized(text: &str) -> String {
    text.to_lowercase().replace(|c: char| !c.is_alphanumeric(), "")
}
