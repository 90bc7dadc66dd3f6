//! Digests of payloads and headers, by which `waljet verify` compares a message with its outbox row. They omit what a
//! row cannot know, such as the time of its commit.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use serde_json::value::RawValue;
use waljet_event::headers;

/// JSON that is nested deeper than this is compared as text.
const MAX_DEPTH: usize = 32;

/// Headers that older messages may lack, because the configuration or a new version turned them on.
const OPTIONAL: [&str; 4] = [headers::AGGREGATE_TYPE, headers::EVENT_TYPE, headers::SCHEMA_VERSION, headers::TENANT_ID];

/// Returns the digest of a value.
pub(super) fn of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Returns names and values of the lines of a header block.
pub(super) fn header_lines(block: &str) -> impl Iterator<Item = (&str, &str)> {
    block.split('\n').filter_map(|line| line.split_once(':')).map(|(name, value)| (name, value.trim_ascii()))
}

/// The digest of headers, in any order.
#[derive(Debug, Default)]
pub(super) struct HeaderDigest {
    /// The sum of the digests of all headers that are not optional.
    pub(super) required: u64,
    /// The digests of the `OPTIONAL` headers, packed as 16 bits for each. 0 means that the header is absent.
    pub(super) optional: u64,
}

impl HeaderDigest {
    /// Adds a header, with its value as it is sent.
    pub(super) fn add(&mut self, name: &str, value: &str) {
        // Skip the headers that a row cannot predict, such as the position and the commit time.
        if name.starts_with("Nats-") || name == "ce-time" || (name.starts_with("Waljet-") && name != headers::PAYLOAD) {
            return;
        }
        let value = headers::decoded(value);
        match OPTIONAL.iter().position(|optional| *optional == name) {
            // 0 means that the header is absent, so a digest is at least 1.
            Some(index) => self.optional |= (of(value) & 0xffff).max(1) << (16 * index),
            None => self.required = self.required.wrapping_add(of((name, value))),
        }
    }

    /// Adds the attributes of a CloudEvent in structured mode, and returns its data. Any other body is returned as it
    /// is.
    pub(super) fn open_envelope<'a>(&mut self, body: &'a [u8]) -> &'a [u8] {
        let members = serde_json::from_slice::<BTreeMap<&str, &RawValue>>(body).ok();
        let Some(mut members) = members.filter(|members| members.contains_key("specversion")) else { return body };
        let data = members.remove("data").or_else(|| members.remove("data_base64"));
        members.remove("time");
        for (name, value) in members {
            self.required = self.required.wrapping_add(of((name, value.get())));
        }
        data.map_or(&[], |data| data.get().as_bytes())
    }
}

/// Returns the digest of a header's value as it is sent. Equal JSON documents and equal instants have the same one.
pub(super) fn of_header(value: &str) -> u64 {
    if value.starts_with(['{', '[', '"']) { of_json(value.as_bytes()) } else { of_text(value) }
}

/// Returns the digest of a text, or of its instant if it is an RFC 3339 timestamp.
fn of_text(text: &str) -> u64 {
    let instant = text.get(10..11).filter(|separator| *separator == "T").and_then(|_| headers::parse_commit_time(text));
    instant.map_or_else(|| of(text), |instant| of(instant.0))
}

/// Returns a digest that ignores how JSON is written: blanks, the order of members, escapes, and the form of numbers
/// and timestamps.
pub(super) fn of_json(payload: &[u8]) -> u64 {
    // Relays send SQL NULL as an empty message, or as `null`.
    let json: &[u8] = if payload.is_empty() { b"null" } else { payload };
    serde_json::from_slice(json).ok().and_then(|value| of_value(value, 0)).unwrap_or_else(|| of(payload))
}

/// Hashes a JSON value recursively. The constants 1, 2 and 3 keep objects, arrays and strings apart.
fn of_value(value: &RawValue, depth: usize) -> Option<u64> {
    let text = value.get();
    let inner = |value| of_value(value, depth + 1);
    match text.bytes().next()? {
        b'{' if depth < MAX_DEPTH => {
            let members: BTreeMap<String, &RawValue> = serde_json::from_str(text).ok()?;
            members.into_iter().try_fold(1, |before, (name, value)| Some(of((before, name, inner(value)?))))
        }
        b'[' if depth < MAX_DEPTH => {
            let items: Vec<&RawValue> = serde_json::from_str(text).ok()?;
            items.into_iter().try_fold(2, |before, item| Some(of((before, inner(item)?))))
        }
        b'"' => Some(of((3, of_text(&serde_json::from_str::<Cow<'_, str>>(text).ok()?)))),
        b'-' | b'0'..=b'9' => of_number(text),
        _ => Some(of(text)),
    }
}

/// Hashes a number using all of its digits. As an `f64`, a long number that a relay has rounded would look unchanged.
fn of_number(text: &str) -> Option<u64> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, ""));
    let digits = [whole, fraction].concat();
    let digits = digits.trim_start_matches(['-', '0']);
    // The position of the decimal point relative to the first significant digit.
    let magnitude = i64::from(exponent.parse::<i32>().ok()?) + digits.len() as i64 - fraction.len() as i64;
    // Sign, significant digits and order of magnitude identify a number: `1.50`, `15e-1` and `1.5` are equal.
    Some(if digits.is_empty() { 0 } else { of((text.starts_with('-'), digits.trim_end_matches('0'), magnitude)) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_is_compared_by_its_meaning() {
        let same = |one: &str, other: &str| of_json(one.as_bytes()) == of_json(other.as_bytes());
        assert!(same(r#" {"a": [1.50, 0.0, 100], "b": "\u00e4"}"#, r#"{"b":"ä","a":[15e-1,-0,1E+2]}"#));
        for (one, other) in [
            ("[1,2]", "[2,1]"),
            ("1", "\"1\""),
            ("1", "-1"),
            ("1", "10"),
            ("0.1", "0.01"),
            ("{}", "[]"),
            ("true", "\"true\""),
            ("{\"a\":1}", "{\"b\":1}"),
            ("100000000000000000000001", "100000000000000000000000"),
            ("no json", "no  json"),
        ] {
            assert!(!same(one, other), "{one} {other}");
        }
        let deep = |inner: &str| "[".repeat(5000) + inner + &"]".repeat(5000);
        assert!(!same(&deep("1"), &deep("2")));
    }
}
