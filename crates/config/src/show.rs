//! `config show`: the effective value of every key and where it comes from, without secrets.

use serde_json::json;
use waljet_fault::plain_text;

use super::lookup::header;
use super::resolve::{Effective, ResolvedKey};
use super::templates::without_secrets;

/// Writes the configuration as TOML, each line with its origin as a comment; unset keys as comments.
pub fn show(effective: &Effective) -> String {
    let mut text = String::new();
    let mut section = "";
    for entry in &effective.entries {
        let (table, name) = entry.path.rsplit_once('.').unwrap_or(("", &entry.path));
        if table != section {
            let gap = if section.is_empty() { "" } else { "\n" };
            text.push_str(&format!("{gap}{}\n", header(table)));
            section = table;
        }
        let line = match without_secrets(effective, entry) {
            Some(value) => format!("{name} = {value}"),
            None => format!("# {name} is not set"),
        };
        let origin = entry.value.as_ref().map_or_else(String::new, |_| format!("# {}", plain_text(&origin(entry))));
        text.push_str(format!("{line:<48} {origin}").trim_end());
        text.push('\n');
    }
    text
}

/// Writes the configuration as an object: path to value and origin.
pub fn show_json(effective: &Effective) -> String {
    let entries = effective.entries.iter().map(|entry| {
        let value = without_secrets(effective, entry).map_or(serde_json::Value::Null, |value| value.to_json());
        (entry.path.clone(), json!({ "value": value, "origin": origin(entry) }))
    });
    let object: serde_json::Map<String, serde_json::Value> = entries.collect();
    format!("{:#}\n", serde_json::Value::Object(object))
}

/// Returns where the value of an entry comes from, with the file that a secret was read from.
fn origin(entry: &ResolvedKey) -> String {
    match &entry.secret_file {
        Some(file) => format!("{}, from file {file}", entry.origin),
        None => entry.origin.to_string(),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::super::file;
    use super::super::resolve::resolve;
    use super::*;

    fn effective() -> Effective {
        let text =
            "[postgres]\nurl = \"postgres://app:hunter2@db/x\"\npassword = \"hunter2\"\n[nats]\ntoken_file = \"/t\"\n";
        let given = file::read("w.toml", text).unwrap();
        resolve(&given, &|_| Ok("hunter2".to_owned()), &mut Vec::new())
    }

    #[test]
    fn a_header_template_with_a_secret_name_is_hidden() {
        let given = file::read("w.toml", "headers.text = ['X-Api-Key: hunter2', 'X-Source: shop']").unwrap();
        let effective = resolve(&given, &|_| Ok(String::new()), &mut Vec::new());
        for text in [show(&effective), show_json(&effective)] {
            assert!(text.contains("X-Api-Key: <hidden>") && text.contains("X-Source: shop"), "{text}");
        }
    }

    #[test]
    fn values_are_shown_with_their_origin_and_secrets_are_not() {
        let text = show(&effective());
        assert!(!text.contains("hunter2"), "{text}");
        let line = |start: &str| text.lines().find(|line| line.starts_with(start)).unwrap().to_owned();
        let words = |start: &str| line(start).split_whitespace().collect::<Vec<_>>().join(" ");
        assert_eq!(words("url"), "url = \"postgres://app:<hidden>@db/x\" # w.toml:2");
        assert_eq!(words("token"), "token = \"<hidden>\" # w.toml:5, from file /t");
        assert_eq!(words("slot"), "slot = \"waljet\" # default");
        assert_eq!(line("# host"), "# host is not set");
        assert!(text.contains("\n[outbox.columns]\nid = \"id\" "));
    }

    #[test]
    fn tables_of_an_array_are_shown_as_they_are_written() {
        let given = file::read("w.toml", "[[route.rules]]\ndrop = true\n[[outbox.tables]]\ntable = \"a.b\"\n").unwrap();
        let text = show(&resolve(&given, &|_| Ok(String::new()), &mut Vec::new()));
        for line in ["[[route.rules]]", "[[outbox.tables]]", "[outbox.tables.columns]"] {
            assert_eq!(text.lines().filter(|found| *found == line).count(), 1, "{line}: {text}");
        }
    }

    #[test]
    fn json_has_the_same_and_no_secrets() {
        let text = show_json(&effective());
        assert!(!text.contains("hunter2"), "{text}");
        let json: serde_json::Value = serde_json::from_str(&text).unwrap();
        assert_eq!(json["window.max_events"], json!({ "value": 4096, "origin": "default" }));
        assert_eq!(json["postgres.host"]["value"], serde_json::Value::Null);
        assert_eq!(json["postgres.password"], json!({ "value": "<hidden>", "origin": "w.toml:3" }));
    }
}
