//! Reads the TOML configuration file, and flattens it into dotted key paths with their line numbers.

use toml::Spanned;
use toml::de::{DeTable, DeValue};
use waljet_deliver::HeaderSource;
use waljet_fault::Fault;
use waljet_job::halt;

use super::key::{Key, ValueKind};
use super::list::{integer, item};
use super::lookup::{is_list, is_section, nearest_section};
use super::origin::{GivenValue, ValueOrigin};
use super::value::RawValue;
use crate::error::CONFIG_SYNTAX;

/// Parses the text of the file at `path` into values, including those of nested tables.
pub(crate) fn read(path: &str, text: &str) -> Result<Vec<GivenValue>, Fault> {
    let table = DeTable::parse(text).map_err(|error| syntax_fault(path, text, &error))?;
    let mut given = Vec::new();
    let line_ends = text.match_indices('\n').map(|(at, _)| at).collect();
    flatten(&SourceFile { path, line_ends, root: table.get_ref() }, "", table.get_ref(), &mut given);
    // Sort so that errors are reported in file order. Paths that are not keys come last.
    given.sort_by_cached_key(|given| (Key::find(&given.path).is_none(), line_of(&given.origin)));
    Ok(given)
}

/// The file that is being read.
struct SourceFile<'a> {
    path: &'a str,
    /// The byte offsets of the line breaks.
    line_ends: Vec<usize>,
    root: &'a DeTable<'a>,
}

impl SourceFile<'_> {
    /// Returns whether the file has a table or a value at this dotted path.
    fn has(&self, path: &str) -> bool {
        let mut tables = vec![self.root];
        path.split('.').all(|name| {
            let found = tables.last().and_then(|table| table.get(name));
            if let Some(DeValue::Table(inner)) = found.map(Spanned::get_ref) {
                tables.push(inner);
            }
            found.is_some()
        })
    }
}

/// Builds the error for invalid TOML. The parser's own message quotes the line, which may contain a secret, so only the
/// reason is shown.
fn syntax_fault(path: &str, text: &str, error: &toml::de::Error) -> Fault {
    let location = error.span().map_or_else(String::new, |span| {
        let before = text.get(..span.start).unwrap_or(text);
        let column = before.rsplit('\n').next().map_or(0, |line| line.chars().count()) + 1;
        format!(":{}:{column}", line_at(text, span.start))
    });
    let fault = halt(CONFIG_SYNTAX, format!("{path}{location} is not valid TOML: {}", error.message()));
    let line = error.span().and_then(|span| text.lines().nth(line_at(text, span.start) - 1)).unwrap_or_default();
    if line.contains(|c: char| c.is_whitespace() && !c.is_ascii()) {
        fault.hint(
            "the line has a special blank character, such as a non-breaking space copied from a web page: replace it \
             with a normal space",
        )
    } else if line.contains(|c: char| ('\u{2018}'..='\u{201f}').contains(&c)) {
        fault.hint("the line has typographic quotes: replace them with \"")
    } else {
        fault
    }
}

/// Recursively adds the values in `table` to `given`.
fn flatten(source_file: &SourceFile<'_>, prefix: &str, table: &DeTable<'_>, given: &mut Vec<GivenValue>) {
    for (name, value) in table {
        let path = if prefix.is_empty() { name.get_ref().to_string() } else { format!("{prefix}.{}", name.get_ref()) };
        let line = source_file.line_ends.partition_point(|end| *end < name.span().start) + 1;
        let at =
            |path, raw| GivenValue { path, raw, origin: ValueOrigin::File { path: source_file.path.to_owned(), line } };
        match value.get_ref() {
            // An unknown section is reported once, not once for each of its keys.
            DeValue::Table(inner) if is_section(&path) => flatten(source_file, &path, inner, given),
            DeValue::Array(items) if is_list(&path) => {
                for (number, item) in items.iter().enumerate() {
                    let path = format!("{path}.{number}");
                    if let DeValue::Table(inner) = item.get_ref() {
                        flatten(source_file, &path, inner, given);
                    } else {
                        given.push(at(path, raw(item.get_ref())));
                    }
                }
            }
            DeValue::Table(inner) if Key::find(&path).is_some_and(|key| matches!(key.kind, ValueKind::HeaderTable)) => {
                given.push(at(path, headers(inner).map_or(RawValue::Other("a table"), RawValue::Headers)));
            }
            value => {
                // The keys of a misspelt section are read as those of the intended section, unless the file has that
                // too. Otherwise each would be reported as missing, in addition to the unknown section.
                if let DeValue::Table(inner) = value
                    && let Some(meant) =
                        nearest_section(&path).filter(|near| is_section(near) && !source_file.has(near))
                {
                    flatten(source_file, meant, inner, given);
                }
                given.push(at(path, raw(value)));
            }
        }
    }
}

/// Converts a TOML value, without validating it.
fn raw(value: &DeValue<'_>) -> RawValue {
    match value {
        DeValue::String(text) => RawValue::Text(text.to_string()),
        DeValue::Boolean(value) => RawValue::Bool(*value),
        DeValue::Integer(value) => integer(value).map_or(RawValue::Other("a number out of range"), RawValue::Integer),
        DeValue::Array(items) => {
            let texts: Option<Vec<String>> = items.iter().map(item).collect();
            texts.map_or(RawValue::Other("an array with items that are not strings or whole numbers"), RawValue::List)
        }
        DeValue::Float(value) => value.as_str().parse().map_or(RawValue::Other("a decimal number"), RawValue::Decimal),
        DeValue::Datetime(_) => RawValue::Other("a date"),
        DeValue::Table(_) => RawValue::Other("a table"),
    }
}

/// Converts a table of headers whose values are strings or `{ file = "path" }`.
fn headers(table: &DeTable<'_>) -> Option<Vec<(String, HeaderSource)>> {
    let source = |value: &Spanned<DeValue<'_>>| match value.get_ref() {
        DeValue::Table(inner) if inner.len() == 1 => Some(HeaderSource::File(item(inner.get("file")?)?.into())),
        _ => item(value)?.parse().ok().map(HeaderSource::Value),
    };
    table.iter().map(|(name, value)| Some((name.get_ref().to_string(), source(value)?))).collect()
}

/// Returns the 1-based line number of a byte offset.
fn line_at(text: &str, at: usize) -> usize {
    text.as_bytes().iter().take(at).filter(|byte| **byte == b'\n').count() + 1
}

/// Returns the line of an origin in a file.
fn line_of(origin: &ValueOrigin) -> usize {
    if let ValueOrigin::File { line, .. } = origin { *line } else { 0 }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    #[test]
    fn tables_become_paths_with_lines() {
        let text = "[postgres]\nslot = \"a\"\n\n[outbox]\ncolumns = { id = \"uid\" }\n[nats.tls]\nrequired = true\n";
        let given = read("w.toml", text).unwrap();
        let lines: Vec<_> = given.iter().map(|given| format!("{} {}", given.path, given.origin)).collect();
        assert_eq!(lines, ["postgres.slot w.toml:2", "outbox.columns.id w.toml:5", "nats.tls.required w.toml:7"]);
    }

    #[test]
    fn arrays_of_tables_are_numbered() {
        let text = "[[route.rules]]\ndrop = true\n[[route.rules]]\nsubject = \"a\"\n[[outbox.tables]]\ncolumns = { id \
                    = \"x\" }\n";
        let paths: Vec<_> = read("w.toml", text).unwrap().into_iter().map(|given| given.path).collect();
        assert_eq!(paths, ["route.rules.0.drop", "route.rules.1.subject", "outbox.tables.0.columns.id"]);
    }

    #[test]
    fn an_unknown_section_is_given_once() {
        let given = read("w.toml", "[kafka]\nbrokers = \"a\"\ntopic = \"b\"\n").unwrap();
        assert_eq!(given.len(), 1);
        assert_eq!(given[0].path, "kafka");
    }

    #[test]
    fn what_a_misspelt_section_holds_is_looked_at_unless_the_right_one_is_there() {
        let paths = |text: &str| read("w.toml", text).unwrap().into_iter().map(|given| given.path).collect::<Vec<_>>();
        assert_eq!(paths("[Postgres]\nurl = \"a\"\n"), ["postgres.url", "Postgres"]);
        assert_eq!(paths("[nats.TLS]\nfirst = true\n"), ["nats.tls.first", "nats.TLS"]);
        assert_eq!(paths("[postgres]\nurl = \"a\"\n[Postgres]\nurl = \"b\"\n"), ["postgres.url", "Postgres"]);
    }

    #[test]
    fn blanks_and_quotes_of_web_pages_are_named() {
        let hint = |text: &str| read("w.toml", text).err().unwrap().hint.unwrap_or_default();
        assert!(hint("[nats]\nstream =\u{a0}\"A\"\n").contains("blank"));
        assert!(hint("[nats]\nstream = \u{201c}A\u{201d}\n").contains("quotes"));
        assert_eq!(hint("[nats]\nstream = A\n"), "");
    }

    #[test]
    fn a_syntax_fault_names_the_place_and_shows_nothing_of_the_line() {
        let fault = read("w.toml", "[nats]\npassword = \"hunter2\nstream = \"x\"\n").err().unwrap();
        assert!(fault.message.starts_with("w.toml:2:"), "{}", fault.message);
        assert!(!fault.message.contains("hunter2"), "{}", fault.message);
    }
}
