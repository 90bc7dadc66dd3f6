//! The headers of a row: allowed names and values, and their JSON form.
//!
//! This prevents header injection: a row must not be able to set a header that NATS, its clients or waljet act on, nor
//! one that contains a line break.

use std::borrow::Cow;
use std::collections::HashMap;

use serde::de::{Deserialize, Deserializer, MapAccess, Visitor};
use serde::{Serialize, Serializer};
use serde_json::value::RawValue;
use waljet_event::headers::{DUE_TIME, MSG_ID, is_plain};

/// Prefixes that rows must not use, in upper or lower case.
const RESERVED_PREFIXES: [&str; 2] = ["nats-", "waljet-"];

/// Further names that rows must not use: NATS reads them as a status line, or as a key-value operation.
const RESERVED_NAMES: [&str; 3] = ["status", "description", "kv-operation"];

/// Up to this many members, comparing each name with all earlier ones is faster than a hash table.
const MAX_FOR_LINEAR_SEARCH: usize = 32;

/// Why the headers of a row cannot be sent. Contains no header value.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum HeaderError {
    /// The column does not hold a JSON object.
    #[error("the headers are not a JSON object")]
    NotAnObject,
    /// An invalid header name.
    #[error("header name {0:?} is empty or has characters other than visible ASCII without a colon")]
    Name(String),
    /// A name that NATS obeys, or that is waljet's own.
    #[error("header {0:?} is reserved: Nats-, Waljet-, Status, Description and KV-Operation cannot be set by rows")]
    Reserved(String),
    /// A control character, CR and LF among them.
    #[error("the value of header {0:?} has a control character")]
    ControlCharacter(String),
    /// An object or an array.
    #[error("the value of header {0:?} is an object or an array, expected a string")]
    Nested(String),
}

/// Name and value of a header of a row.
pub type RowHeader<'a> = (Cow<'a, str>, Cow<'a, str>);

/// Reads the JSON object of a row's headers column.
///
/// Strings are used unchanged, numbers and booleans as JSON writes them. Null members are skipped. Of several members
/// with the same name, the last one counts. Libraries also write `[]`, `null` or an empty text if there are no headers.
pub fn parse_row_headers(json: &[u8]) -> Result<Vec<RowHeader<'_>>, HeaderError> {
    read_row_headers(json, |_| false, &mut true)
}

/// Reads them like [`parse_row_headers`], and sets `simple` to false if a value is not [simple](is_plain).
///
/// A `Nats-Msg-Id` is left out if `is_id` says that its value is the row's own id, because the message gets that header
/// anyway.
pub(crate) fn read_row_headers<'a>(
    json: &'a [u8],
    is_id: impl Fn(&str) -> bool,
    simple: &mut bool,
) -> Result<Vec<RowHeader<'a>>, HeaderError> {
    if matches!(json.trim_ascii(), b"{}" | b"[]" | b"null" | b"") {
        return Ok(Vec::new());
    }
    let mut members = members(json).ok_or(HeaderError::NotAnObject)?;
    members.retain(|(name, value)| {
        !(name.eq_ignore_ascii_case(MSG_ID) && matches!(member_text(name, value.get()), Ok(Some(id)) if is_id(&id)))
    });
    if members.len() > MAX_FOR_LINEAR_SEARCH {
        return read_many_headers(members, simple);
    }
    let mut headers: Vec<RowHeader<'_>> = Vec::with_capacity(members.len());
    for (name, value) in members {
        let Some(value) = header_value(&name, value, simple)? else { continue };
        match headers.iter_mut().find(|(known, _)| *known == name) {
            Some((_, old)) => *old = value,
            None => headers.push((name, value)),
        }
    }
    Ok(headers)
}

/// Parses a large object of headers in linear time, by finding repeated names with a hash table.
#[cold]
fn read_many_headers<'a>(
    members: Vec<(Cow<'a, str>, &'a RawValue)>,
    simple: &mut bool,
) -> Result<Vec<RowHeader<'a>>, HeaderError> {
    let mut headers: Vec<RowHeader<'a>> = Vec::with_capacity(members.len());
    let mut indexes = HashMap::with_capacity(members.len());
    for (name, value) in members {
        let Some(value) = header_value(&name, value, simple)? else { continue };
        let index = *indexes.entry(name.clone()).or_insert(headers.len());
        match headers.get_mut(index) {
            Some((_, old)) => *old = value,
            None => headers.push((name, value)),
        }
    }
    Ok(headers)
}

/// Checks a member and returns its value; `None` for null.
#[inline(always)]
fn header_value<'a>(name: &str, raw: &'a RawValue, simple: &mut bool) -> Result<Option<Cow<'a, str>>, HeaderError> {
    // The event of a repeating timer has this header in its row. It is only informational, so it is allowed.
    if name != DUE_TIME {
        check_name(name)?;
    }
    let Some(value) = member_text(name, raw.get())? else { return Ok(None) };
    if !is_plain(&value) {
        *simple = false;
        if !is_value(&value) {
            return Err(HeaderError::ControlCharacter(shorten_for_error(name)));
        }
    }
    Ok(Some(value))
}

/// Reads the members of a JSON object without decoding their values.
pub(crate) fn members(json: &[u8]) -> Option<Vec<(Cow<'_, str>, &RawValue)>> {
    serde_json::from_slice(json).ok().map(|Members(members)| members)
}

/// Reads a JSON object whose members are texts.
pub(crate) fn texts(json: &[u8]) -> Option<Vec<(String, String)>> {
    let text =
        |(name, value): (Cow<'_, str>, &RawValue)| Some((name.into_owned(), serde_json::from_str(value.get()).ok()?));
    members(json)?.into_iter().map(text).collect()
}

/// Writes headers as the JSON object that [`parse_row_headers`] reads. The result is ASCII: a database whose encoding
/// is not UTF-8 may have stored an escaped character that it cannot store directly.
#[must_use]
pub fn to_json(headers: &[(String, String)]) -> Vec<u8> {
    struct Object<'a>(&'a [(String, String)]);
    impl Serialize for Object<'_> {
        fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            serializer.collect_map(self.0.iter().map(|(name, value)| (name, value)))
        }
    }
    ascii_json(&Object(headers))
}

/// Writes a text as JSON, in ASCII like [`to_json`].
pub(crate) fn text_to_json(text: &str) -> Vec<u8> {
    ascii_json(&text)
}

fn ascii_json(value: &impl Serialize) -> Vec<u8> {
    // Texts always have a JSON form.
    let json = serde_json::to_string(value).unwrap_or_default();
    waljet_event::ascii_json(&json).as_bytes().to_vec()
}

/// Returns whether a text is allowed as the value of a header: it has no control characters, and so no line breaks.
#[must_use]
pub fn is_value(value: &str) -> bool {
    is_plain(value) || !value.chars().any(char::is_control)
}

/// Checks whether a row may set a header with this name.
pub fn check_name(name: &str) -> Result<(), HeaderError> {
    if name.is_empty() || !name.bytes().all(|b| b.is_ascii_graphic() && b != b':') {
        return Err(HeaderError::Name(shorten_for_error(name)));
    }
    let begins = |prefix: &str| name.get(..prefix.len()).is_some_and(|start| start.eq_ignore_ascii_case(prefix));
    let is = |reserved: &str| name.eq_ignore_ascii_case(reserved);
    let reserved = RESERVED_PREFIXES.iter().any(|prefix| begins(prefix)) || RESERVED_NAMES.iter().any(|name| is(name));
    if reserved { Err(HeaderError::Reserved(shorten_for_error(name))) } else { Ok(()) }
}

/// Returns the value of a member; `None` for null.
pub(crate) fn member_text<'a>(name: &str, raw: &'a str) -> Result<Option<Cow<'a, str>>, HeaderError> {
    match raw.as_bytes().first() {
        Some(b'"') => match serde_json::from_str(raw) {
            Ok(Text(text)) => Ok(Some(text)),
            Err(_) => Err(HeaderError::NotAnObject),
        },
        Some(b'n') => Ok(None),
        Some(b'{' | b'[') => Err(HeaderError::Nested(shorten_for_error(name))),
        _ => Ok(Some(raw.into())),
    }
}

/// A JSON text. It is copied only if it contains escapes.
#[derive(serde::Deserialize)]
struct Text<'a>(#[serde(borrow)] Cow<'a, str>);

/// Shortens a name for an error: names come from rows, and errors must not contain much of their data.
fn shorten_for_error(name: &str) -> String {
    name.chars().take(40).collect()
}

/// The members of a JSON object in order, including those with the same name.
struct Members<'a>(Vec<(Cow<'a, str>, &'a RawValue)>);

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Collect;
        impl<'de> Visitor<'de> for Collect {
            type Value = Members<'de>;
            fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                f.write_str("an object")
            }
            fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<Members<'de>, A::Error> {
                let mut members = Vec::new();
                while let Some((Text(name), value)) = map.next_entry()? {
                    members.push((name, value));
                }
                Ok(Members(members))
            }
        }
        deserializer.deserialize_map(Collect)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn parse(json: &str) -> Result<Vec<(String, String)>, HeaderError> {
        let headers = parse_row_headers(json.as_bytes())?;
        Ok(headers.into_iter().map(|(name, value)| (name.into_owned(), value.into_owned())).collect())
    }

    fn pairs(pairs: &[(&str, &str)]) -> Vec<(String, String)> {
        pairs.iter().map(|(a, b)| ((*a).to_owned(), (*b).to_owned())).collect()
    }

    #[test]
    fn strings_numbers_and_booleans_become_headers_and_null_is_left_out() {
        let json = r#"{"traceparent":"00-ab-cd-01","n":12345678901234567890,"x":1.0,"b":true,"z":null,"ü":"é"}"#;
        assert_eq!(parse(json), Err(HeaderError::Name("ü".into())));
        let json = r#"{"traceparent":"00-ab-cd-01","n":12345678901234567890,"x":1.0,"b":true,"z":null,"u":"é"}"#;
        let expected = pairs(&[
            ("traceparent", "00-ab-cd-01"),
            ("n", "12345678901234567890"),
            ("x", "1.0"),
            ("b", "true"),
            ("u", "é"),
        ]);
        assert_eq!(parse(json), Ok(expected));
        assert_eq!(parse("{}"), Ok(Vec::new()));
    }

    #[test]
    fn of_two_members_of_one_name_the_last_counts() {
        assert_eq!(parse(r#"{"a":"1","b":"2","a":"3"}"#), Ok(pairs(&[("a", "3"), ("b", "2")])));
    }

    #[test]
    fn many_members_follow_the_same_rules_as_few() {
        let filler: String = (0..MAX_FOR_LINEAR_SEARCH).map(|n| format!(r#","null{n}":null"#)).collect();
        for members in [r#""a":"1","b":2,"\u0061":"3","b":null"#, r#""a":"\n""#, r#""Nats-A":1"#, r#""a":[]"#] {
            assert_eq!(parse(&format!("{{{members}{filler}}}")), parse(&format!("{{{members}}}")), "{members}");
        }
    }

    #[test]
    fn a_reserved_name_is_refused_in_any_case() {
        for name in ["Nats-Msg-Id", "nats-rollup", "NATS-TTL", "Waljet-Position", "Status", "kv-operation"] {
            let error = parse(&format!(r#"{{"{name}":"x"}}"#));
            assert_eq!(error, Err(HeaderError::Reserved(name.into())));
        }
    }

    #[test]
    fn what_would_break_out_of_its_line_is_refused() {
        assert_eq!(parse(r#"{"x":"a\r\nNats-Msg-Id: z"}"#), Err(HeaderError::ControlCharacter("x".into())));
        assert_eq!(parse(r#"{"x":"a\u0000"}"#), Err(HeaderError::ControlCharacter("x".into())));
        for name in ["", "a b", "a:b", "a\\r\\nb", "a\\u00e9"] {
            assert!(matches!(parse(&format!(r#"{{"{name}":"x"}}"#)), Err(HeaderError::Name(_))), "{name}");
        }
    }

    #[test]
    fn what_is_no_object_of_scalars_is_refused() {
        assert_eq!(parse(r#"{"x":{"y":1}}"#), Err(HeaderError::Nested("x".into())));
        assert_eq!(parse(r#"{"x":[]}"#), Err(HeaderError::Nested("x".into())));
        for json in ["[1]", "1", "{", r#""x""#] {
            assert_eq!(parse(json), Err(HeaderError::NotAnObject), "{json}");
        }
    }

    /// Random bytes are almost never JSON. These are objects with a few dangerous pieces, and sometimes one wrong byte.
    fn nearly_valid_headers() -> impl Strategy<Value = Vec<u8>> {
        let text = || {
            let dangerous = prop::sample::select(&[":", " ", "\n", r"\r", r"\n", r"\u0000", r"\u000a", r"\u0085"][..]);
            let piece = prop_oneof![6 => "[a-z]{1,4}", 1 => dangerous.prop_map(str::to_owned)];
            prop::collection::vec(piece, 1..4).prop_map(|pieces| pieces.concat())
        };
        let member = (text(), text()).prop_map(|(name, value)| format!(r#""{name}":"{value}""#));
        let damage = prop::option::weighted(0.3, any::<(prop::sample::Index, u8)>());
        (prop::collection::vec(member, 1..3), damage).prop_map(|(members, damage)| {
            let mut json = format!("{{{}}}", members.join(",")).into_bytes();
            if let Some((index, byte)) = damage {
                *index.get_mut(&mut json) = byte;
            }
            json
        })
    }

    proptest! {
        #[test]
        fn any_bytes_give_headers_that_cannot_break_their_line_or_an_error(
            json in prop_oneof![1 => any::<Vec<u8>>(), 4 => nearly_valid_headers()],
        ) {
            for (name, value) in parse_row_headers(&json).unwrap_or_default() {
                prop_assert!(!name.is_empty() && !name.contains([':', ' ']), "{name:?}");
                prop_assert!(!name.chars().chain(value.chars()).any(char::is_control), "{name:?}: {value:?}");
            }
        }

        #[test]
        fn any_string_member_is_kept_or_refused(name in "[ -~]{1,20}", value in any::<String>()) {
            let json = serde_json::json!({ name: &value }).to_string();
            if let Ok(headers) = parse(&json) {
                let json = to_json(&headers);
                prop_assert!(json.is_ascii());
                prop_assert_eq!(parse(std::str::from_utf8(&json).unwrap()), Ok(headers.clone()));
                for (_, kept) in &headers {
                    prop_assert_eq!(kept, &value);
                    prop_assert!(!kept.contains(['\r', '\n', '\0']));
                }
            }
        }
    }
}
