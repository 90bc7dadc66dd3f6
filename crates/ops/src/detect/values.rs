//! Parses and compares values for `waljet config detect`, which guesses a configuration by matching the rows of an
//! outbox table with the messages that another relay has published for them.

use std::collections::BTreeMap;
use std::mem::discriminant;

use serde_json::value::RawValue;
use serde_json::{Number, Value};
use waljet_pipeline::binary::decode_hex;
pub(super) use waljet_pipeline::foreign_json::instant;
use waljet_pipeline::foreign_json::{digest, digest_of_text};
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

/// Returns whether two texts are equal, or name the same instant.
pub(super) fn is_same_text(a: &str, b: &str) -> bool {
    digest_of_text(a) == digest_of_text(b)
}

/// Returns whether two JSON values are equal, apart from their notation.
pub(super) fn is_same(a: &Value, b: &Value) -> bool {
    let of = |value: &Value| digest(value.to_string().as_bytes());
    discriminant(a) == discriminant(b) && of(a) == of(b)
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
