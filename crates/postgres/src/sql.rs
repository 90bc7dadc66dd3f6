//! Names and literals as SQL text.

/// Quotes an identifier: `My "Slot"` becomes `"My ""Slot"""`.
#[must_use]
pub fn quote_ident(name: &str) -> String {
    format!("\"{}\"", name.replace('"', "\"\""))
}

/// Quotes a text as a literal. Its meaning does not depend on `standard_conforming_strings`.
#[must_use]
pub fn quote_literal(text: &str) -> String {
    let quoted = text.replace('\'', "''");
    if quoted.contains('\\') { format!("E'{}'", quoted.replace('\\', "\\\\")) } else { format!("'{quoted}'") }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quotes_are_doubled_and_backslashes_kept() {
        assert_eq!(quote_ident("My \"Slot\""), "\"My \"\"Slot\"\"\"");
        assert_eq!(quote_literal("it's"), "'it''s'");
        assert_eq!(quote_literal("a\\'b"), "E'a\\\\''b'");
    }
}
