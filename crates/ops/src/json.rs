//! The JSON form of a report, the same for commands and routes.

use std::fmt::Write as _;

use serde::Serialize;
use serde_json::{Value, json};
use waljet_fault::plain_output;

/// Formats JSON so that a person can read it, too. Each member and each object in an array has its own line. An array
/// of plain values stays on one line.
pub fn json_text(report: &impl Serialize) -> String {
    fn write(value: &Value, indent: usize, text: &mut String) {
        let (open, close, lines): (_, _, Vec<String>) = match value {
            Value::Object(members) if !members.is_empty() => {
                let line = |(name, value): (&String, &Value)| {
                    let mut line = format!("{}: ", json!(name));
                    write(value, indent + 2, &mut line);
                    line
                };
                ('{', '}', members.iter().map(line).collect())
            }
            Value::Array(items) if items.iter().any(Value::is_object) => {
                ('[', ']', items.iter().map(ToString::to_string).collect())
            }
            plain => return text.push_str(&plain.to_string()),
        };
        let margin = " ".repeat(indent);
        let _ = write!(text, "{open}\n{margin}  {}\n{margin}{close}", lines.join(&format!(",\n{margin}  ")));
    }
    let mut text = String::new();
    // A report has only texts as keys, so it always has a JSON form.
    write(&serde_json::to_value(report).unwrap_or_default(), 0, &mut text);
    text.push('\n');
    plain_output(&text).into_owned()
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    #[test]
    fn json_for_people_has_what_belongs_together_on_a_line() {
        let value = json!({ "a": { "b": [1, 2], "c": {} }, "d": [{ "e": "\"" }, { "e": null }], "f": [] });
        let expected = "{\n  \"a\": {\n    \"b\": [1,2],\n    \"c\": {}\n  },\n  \"d\": [\n    {\"e\":\"\\\"\"},\n    \
                        {\"e\":null}\n  ],\n  \"f\": []\n}\n";
        assert_eq!(json_text(&value), expected);
        assert_eq!(serde_json::from_str::<Value>(&json_text(&value)).unwrap(), value);
    }
}
