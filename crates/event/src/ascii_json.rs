//! Escapes JSON for places that accept only ASCII: a header, or a database of any encoding.

use std::borrow::Cow;
use std::fmt::Write as _;

/// Rewrites JSON in ASCII, with the same meaning. Other characters occur only in strings, where they can be escaped.
///
/// ```
/// assert_eq!(waljet_event::ascii_json(r#"["é😀"]"#), r#"["\u00e9\ud83d\ude00"]"#);
/// ```
#[must_use]
pub fn ascii_json(json: &str) -> Cow<'_, str> {
    if json.is_ascii() {
        return json.into();
    }
    let mut ascii = String::with_capacity(json.len());
    for unit in json.encode_utf16() {
        match u8::try_from(unit) {
            Ok(byte) if byte.is_ascii() => ascii.push(byte.into()),
            // Writing to a String cannot fail.
            _ => _ = write!(ascii, "\\u{unit:04x}"),
        }
    }
    ascii.into()
}
