//! Quotes identifiers and writes values as SQL text. Most statements of this crate use the simple query protocol, which
//! has no parameters, so their names and values must be escaped with these functions.

use base64::prelude::{BASE64_STANDARD, Engine};
use waljet_event::Timestamp;

/// Turns JIT off. Put it before a query whose cost the planner overestimates: compiling would take longer than running.
pub(crate) const NO_JIT: &str = "SET LOCAL jit = off;";

/// Separates values in a text column. No name contains it.
pub(crate) const SEPARATOR: char = '\u{1f}';

/// Quotes an identifier: `My "Slot"` becomes `"My ""Slot"""`.
#[must_use]
pub fn quote_ident(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a text as a literal. Its meaning does not depend on `standard_conforming_strings`.
#[must_use]
pub fn quote_literal(text: &str) -> String {
    let mut literal = String::with_capacity(text.len() + 2);
    push_literal(&mut literal, [text]);
    literal
}

/// Quotes JSON as a literal that a database of any encoding accepts.
pub(crate) fn ascii_json_literal(json: &str) -> String {
    quote_literal(&waljet_event::ascii_json(json))
}

/// Appends what [`quote_literal`] returns for the joined parts. A large text can come in parts, so that it is never in
/// memory twice.
pub fn push_literal(sql: &mut String, parts: impl IntoIterator<Item = impl AsRef<str>>) {
    let (begin, mut has_backslash) = (sql.len(), false);
    sql.push('\'');
    for part in parts {
        let part = part.as_ref();
        if part.contains('\\') || part.contains('\'') {
            has_backslash |= part.contains('\\');
            sql.push_str(&part.replace('\\', "\\\\").replace('\'', "''"));
        } else {
            sql.push_str(part);
        }
    }
    sql.push('\'');
    // Only in an `E'…'` literal does a doubled backslash mean one, whatever `standard_conforming_strings` is.
    if has_backslash {
        sql.insert(begin, 'E');
    }
}

/// Writes an array as one literal. With a list of values, each length would get an entry in `pg_stat_statements`.
pub fn array_literal<'a>(texts: impl IntoIterator<Item = Option<&'a str>>) -> String {
    let mut items = String::new();
    for text in texts {
        match text {
            Some(text) if text.contains(['\\', '"']) => {
                items.extend(["\"", &text.replace('\\', "\\\\").replace('"', "\\\""), "\","]);
            }
            Some(text) => items.extend(["\"", text, "\","]),
            None => items.push_str("NULL,"),
        }
    }
    items.pop();
    quote_literal(&format!("{{{items}}}"))
}

/// Writes bytes as an expression of the type `bytea`. Base64 is shorter than the hexadecimal form of a literal.
#[must_use]
pub fn bytea(bytes: &[u8]) -> String {
    format!("decode('{}', 'base64')", BASE64_STANDARD.encode(bytes))
}

/// Writes a time as an expression of the type `timestamptz`. It multiplies, because PostgreSQL 14 rejects a literal
/// such as `interval '3000000000 microseconds'`, whose number has more than 32 bits.
#[must_use]
pub fn timestamptz(time: Timestamp) -> String {
    format!("timestamptz '2000-01-01 00:00+00' + {} * interval '1 microsecond'", time.0)
}

/// The longest name in bytes. The server truncates longer names.
const NAME_BYTES: usize = 63;

/// Returns the table's name with a suffix. The name is shortened if needed: the server would cut off the suffix, and
/// both names would be the same.
pub(crate) fn suffixed(table: &str, suffix: &str) -> String {
    let mut end = table.len().min(NAME_BYTES.saturating_sub(suffix.len()));
    while !table.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}{suffix}", table.get(..end).unwrap_or(table))
}

/// Returns an SQL array of OIDs.
pub(crate) fn oid_array(oids: &[waljet_pgoutput::Oid]) -> String {
    format!("'{{{}}}'::oid[]", Vec::from_iter(oids.iter().map(ToString::to_string)).join(","))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_are_doubled_and_backslashes_kept() {
        assert_eq!(quote_ident("My \"Slot\""), "\"My \"\"Slot\"\"\"");
        assert_eq!(quote_literal("it's"), "'it''s'");
        assert_eq!(quote_literal("a\\'b"), "E'a\\\\''b'");
    }

    #[test]
    fn a_backslash_in_any_part_changes_the_form_of_the_whole_literal() {
        let mut sql = "SELECT ".to_owned();
        push_literal(&mut sql, ["it's", " a\\", "b"]);
        assert_eq!(sql, "SELECT E'it''s a\\\\b'");
    }
}
