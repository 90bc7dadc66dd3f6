//! Serializes reports as JSON for commands and HTTP routes, without losing the precision of numbers.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use serde::Serialize;
use serde_json::json;
use serde_json::value::{RawValue, to_raw_value};
use waljet_fault::plain_output;

/// The maximum nesting depth that is parsed. Each level rereads its text, and uses stack space.
const MAX_DEPTH: usize = 32;

/// A JSON value whose numbers stay as they were written. A [`serde_json::Value`] rounds them, and so does every report
/// that passes through one, as with `json!`.
///
/// `{}` writes it on one line, and `{:#}` with a line for each member and item.
#[derive(Clone, Debug, Serialize)]
#[serde(untagged)]
pub enum ExactJson {
    /// Members in the order of their names.
    Object(BTreeMap<String, Self>),
    /// Items.
    Array(Vec<Self>),
    /// A string.
    Text(String),
    /// `null`.
    Null,
    /// A number, `true` or `false`, or a value that is nested too deeply to be parsed.
    Verbatim(Box<RawValue>),
}

impl ExactJson {
    /// Returns the JSON form of a report.
    pub fn of(report: &impl Serialize) -> Self {
        // All keys in a report are strings, so serialization cannot fail.
        to_raw_value(report).map_or(Self::Null, |json| Self::read(&json, MAX_DEPTH))
    }

    /// Reads a text of any depth. `None` if it is not JSON.
    pub fn parse(text: &str) -> Option<Self> {
        serde_json::from_str(text).ok().map(|json| Self::read(json, MAX_DEPTH))
    }

    /// Parses `json` down to a depth of `levels`. Anything deeper stays verbatim.
    fn read(json: &RawValue, levels: usize) -> Self {
        let (text, inner) = (json.get(), |json| Self::read(json, levels - 1));
        let parsed = match text.bytes().next() {
            Some(b'{') if levels > 0 => serde_json::from_str::<BTreeMap<String, &RawValue>>(text)
                .map(|members| Self::Object(members.into_iter().map(|(name, value)| (name, inner(value))).collect())),
            Some(b'[') if levels > 0 => serde_json::from_str::<Vec<&RawValue>>(text)
                .map(|items| Self::Array(items.into_iter().map(inner).collect())),
            Some(b'"') => serde_json::from_str(text).map(Self::Text),
            Some(b'n') => Ok(Self::Null),
            _ => return Self::verbatim(json),
        };
        // A string with an unpaired surrogate is valid JSON, but not a valid Rust string.
        parsed.unwrap_or_else(|_| Self::verbatim(json))
    }

    /// Keeps the text unparsed, but on one line. Line breaks can be removed, because JSON has them only between tokens.
    fn verbatim(json: &RawValue) -> Self {
        Self::Verbatim(RawValue::from_string(json.get().replace(['\r', '\n'], "")).unwrap_or_else(|_| json.to_owned()))
    }
}

impl fmt::Display for ExactJson {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = if f.alternate() { serde_json::to_string_pretty(self) } else { serde_json::to_string(self) };
        f.write_str(&text.map_err(|_| fmt::Error)?)
    }
}

/// Formats JSON for readability. Each member, and each object in an array, gets its own line. An array of scalars stays
/// on one line.
pub fn json_text(report: &impl Serialize) -> String {
    fn write(value: &ExactJson, indent: usize, text: &mut String) {
        let (open, close, lines): (_, _, Vec<String>) = match value {
            ExactJson::Object(members) if !members.is_empty() => {
                let line = |(name, value): (&String, &ExactJson)| {
                    let mut line = format!("{}: ", json!(name));
                    write(value, indent + 2, &mut line);
                    line
                };
                ('{', '}', members.iter().map(line).collect())
            }
            ExactJson::Array(items) if items.iter().any(|item| matches!(item, ExactJson::Object(_))) => {
                ('[', ']', items.iter().map(ToString::to_string).collect())
            }
            plain => return text.push_str(&plain.to_string()),
        };
        let margin = " ".repeat(indent);
        let _ = write!(text, "{open}\n{margin}  {}\n{margin}{close}", lines.join(&format!(",\n{margin}  ")));
    }
    let mut text = String::new();
    write(&ExactJson::of(report), 0, &mut text);
    text.push('\n');
    plain_output(&text).into_owned()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use serde::de::IgnoredAny;
    use serde_json::Value;

    use super::*;

    #[test]
    fn json_for_people_has_what_belongs_together_on_a_line() {
        let value = json!({ "a": { "b": [1, 2], "c": {} }, "d": [{ "e": "\"" }, { "e": null }], "f": [] });
        let expected = "{\n  \"a\": {\n    \"b\": [1,2],\n    \"c\": {}\n  },\n  \"d\": [\n    {\"e\":\"\\\"\"},\n    \
                        {\"e\":null}\n  ],\n  \"f\": []\n}\n";
        assert_eq!(json_text(&value), expected);
        assert_eq!(serde_json::from_str::<Value>(&json_text(&value)).unwrap(), value);
    }

    #[test]
    fn numbers_keep_their_digits_in_every_form() {
        let numbers = "[123456789012345678901,0.1234567890123456789012,19.90,-0,1e400]";
        let payload = ExactJson::parse(&format!(" {{\"n\": {numbers}}} ")).unwrap();
        assert_eq!(payload.to_string(), format!("{{\"n\":{numbers}}}"));
        assert!(format!("{payload:#}").contains("\n    19.90,\n"), "{payload:#}");
        assert!(json_text(&BTreeMap::from([("payload", payload)])).contains(numbers));
    }

    #[test]
    fn any_json_stays_json() {
        let deep = "[\r\n".repeat(10_000) + "123456789012345678901" + &"]".repeat(10_000);
        for (json, part) in [(&*deep, "[123456789012345678901]"), ("{\"\\ud800\":\r\n[\"\\udc00\"]}", "\\udc00")] {
            let text = json_text(&ExactJson::parse(json).unwrap());
            assert!(text.contains(part) && serde_json::from_str::<IgnoredAny>(&text).is_ok(), "{text:.200}");
        }
        assert!(ExactJson::parse("{\"a\": 1").is_none());
    }
}
