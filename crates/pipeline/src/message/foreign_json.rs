//! Reads JSON as another relay writes it, such as the one that waljet replaces.
//!
//! That relay may use another notation than PostgreSQL: blanks, the order of members, escapes, `1.0` for `1`, or another
//! time zone. `waljet config detect` and `waljet verify` both ignore these differences, by comparing the digests here.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::value::RawValue;
use waljet_event::Timestamp;
use waljet_event::headers::parse_commit_time;

/// JSON that is nested deeper than this is compared as text.
const MAX_DEPTH: usize = 32;

/// Returns the value that Debezium's JSON converter has wrapped as `{"schema": ..., "payload": VALUE}`.
#[must_use]
pub fn without_schema(json: &str) -> Option<&str> {
    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    struct WithSchema<'a> {
        #[serde(rename = "schema")]
        _schema: IgnoredAny,
        #[serde(borrow)]
        payload: &'a RawValue,
    }
    // Serde would also accept an array with two items.
    json.starts_with('{').then(|| Some(serde_json::from_str::<WithSchema<'_>>(json).ok()?.payload.get()))?
}

/// Parses a date with a time. Without an offset it is in UTC, as the relay assumes for a `timestamp` column.
#[must_use]
pub fn instant(text: &str) -> Option<Timestamp> {
    // A quick test before parsing: the text has a plausible length, and the two hyphens of `YYYY-MM-DD`.
    let has_date = (16..=40).contains(&text.len()) && [4, 7].iter().all(|at| text.as_bytes()[*at] == b'-');
    has_date.then(|| parse_commit_time(text).or_else(|| parse_commit_time(&format!("{text}Z"))))?
}

/// Returns a digest that equal JSON documents share. Other bytes are equal only to themselves.
#[must_use]
pub fn digest(json: &[u8]) -> u64 {
    serde_json::from_slice(json).ok().and_then(|value| of_value(value, 0)).unwrap_or_else(|| of(json))
}

/// Returns a digest that equal texts share, and texts that name the same [instant].
#[must_use]
pub fn digest_of_text(text: &str) -> u64 {
    instant(text).map_or_else(|| of(text), |instant| of(instant.0))
}

/// Returns the digest of a header's value. A bare number or word in a header is more likely text than JSON.
#[must_use]
pub fn digest_of_header(value: &str) -> u64 {
    if value.starts_with(['{', '[', '"']) { digest(value.as_bytes()) } else { digest_of_text(value) }
}

fn of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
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
        b'"' => Some(of((3, digest_of_text(&serde_json::from_str::<Cow<'_, str>>(text).ok()?)))),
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
        let same = |one: &str, other: &str| digest(one.as_bytes()) == digest(other.as_bytes());
        assert!(same(r#" {"a": [1.50, 0.0, 100], "b": "\u00e4"}"#, r#"{"b":"ä","a":[15e-1,-0,1E+2]}"#));
        assert!(same(r#""2027-01-04T14:00:00.5+02:00""#, r#""2027-01-04 12:00:00.500000""#));
        for (one, other) in [
            (r#""2027-01-04T12:00:00.123Z""#, r#""2027-01-04T12:00:00.123456Z""#),
            (r#"{"a": null}"#, "{}"),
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
