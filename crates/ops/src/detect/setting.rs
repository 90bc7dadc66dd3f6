//! The settings that `waljet config detect` has found, and their serialization as TOML. A setting can have "doubts":
//! things for the user to check, which become comments.

use serde::Serialize;
use serde_json::Value;
use toml_writer::{ToTomlValue as _, TomlStringBuilder};
use waljet_fault::{plain_output, plain_text};

/// A comment continues on the next line after this many bytes.
const WIDTH: usize = 110;

/// The detected value of one configuration key.
#[derive(Clone, Debug, Serialize)]
pub struct Setting {
    /// The key, such as `outbox.columns.id` or `outbox.tables.0.table`.
    pub key: String,
    /// The value; null if the user has to set it.
    pub value: Value,
    /// What the user should check. Each entry becomes a comment above the key.
    pub doubts: Vec<String>,
}

impl Setting {
    pub(super) fn new(key: impl Into<String>, value: impl Into<Value>) -> Self {
        Self { key: key.into(), value: value.into(), doubts: Vec::new() }
    }

    /// Copies a setting of the user's. Its value is `None` if it has a secret.
    pub(super) fn copied((key, value): (String, Option<Value>)) -> Self {
        let doubt = format!("{key} contains a secret, and is left out. Set it again, here or in the environment.");
        Self::new(key, value.clone()).doubt_if(value.is_none(), doubt)
    }

    pub(super) fn doubt(self, text: impl Into<String>) -> Self {
        self.doubt_if(true, text)
    }

    pub(super) fn doubt_if(mut self, applies: bool, text: impl Into<String>) -> Self {
        self.doubts.extend(applies.then(|| text.into()));
        self
    }

    fn section_and_name(&self) -> (&str, &str) {
        self.key.rsplit_once('.').unwrap_or_default()
    }
}

/// Writes the settings, with each doubt as a comment above its key. Sections come in the order of their first keys.
pub(crate) fn toml(settings: &[Setting]) -> String {
    let mut sections: Vec<&str> = Vec::new();
    for (section, _) in settings.iter().map(Setting::section_and_name) {
        if !sections.contains(&section) {
            sections.push(section);
        }
    }
    // An array's entries must be in order, and each must be followed by its own subsections.
    let firsts: Vec<_> = sections.iter().map(|section| in_array(section).0).collect();
    sections.sort_by_key(|section| {
        let (array, entry) = in_array(section);
        (firsts.iter().position(|first| *first == array), entry)
    });
    let write = |section: &str| {
        let mut text = match in_array(section) {
            (array, Some((_, ""))) => format!("[[{array}]]\n"),
            (array, Some((_, subsection))) => format!("[{array}.{subsection}]\n"),
            (_, None) => format!("[{section}]\n"),
        };
        for setting in settings.iter().filter(|setting| setting.section_and_name().0 == section) {
            text.extend(setting.doubts.iter().map(|doubt| comment(doubt)));
            if !setting.value.is_null() {
                text.push_str(&format!("{} = {}\n", setting.section_and_name().1, literal(&setting.value)));
            }
        }
        text
    };
    sections.into_iter().map(write).collect::<Vec<_>>().join("\n")
}

/// Splits a section such as `outbox.tables.0.columns` into its array, the number of the entry, and the subsection.
fn in_array(section: &str) -> (&str, Option<(usize, &str)>) {
    let split = section.match_indices('.').find_map(|(at, _)| {
        let rest = &section[at + 1..];
        let (number, subsection) = rest.split_once('.').unwrap_or((rest, ""));
        Some((&section[..at], Some((number.parse().ok()?, subsection))))
    });
    split.unwrap_or((section, None))
}

/// Formats a value as TOML. Numbers and booleans are written as in JSON.
fn literal(value: &Value) -> String {
    match value {
        Value::Array(items) => format!("[{}]", items.iter().map(literal).collect::<Vec<_>>().join(", ")),
        Value::String(text) => {
            let string = TomlStringBuilder::new(text);
            // A template is easier to read without a backslash before each quote. But only a basic string can escape
            // the characters that a terminal would interpret.
            let literal = string.as_literal().filter(|_| text.contains('"') && plain_text(text) == *text);
            plain_output(&literal.unwrap_or_else(|| string.as_basic()).to_toml_value()).into_owned()
        }
        _ => value.to_string(),
    }
}

/// Formats a doubt as a TOML comment, with line wrapping.
fn comment(doubt: &str) -> String {
    let (mut text, mut line_begin) = ("# Check:".to_owned(), 0);
    for word in plain_text(doubt).split(' ') {
        if text.len() - line_begin + word.len() > WIDTH {
            line_begin = text.len();
            text.push_str("\n#");
        }
        text.extend([" ", word]);
    }
    text + "\n"
}
