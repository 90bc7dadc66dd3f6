//! The placeholder for a value that is too large for any message. A source does not load such a value, so that its row
//! becomes a dead letter without exhausting the relay's memory.

use super::binary::decode_hex;

/// The largest value that a source loads. JetStream's file storage takes no larger message.
pub const MAX_VALUE_BYTES: usize = 32 * 1024 * 1024;

/// The placeholder is this text, the value's size, and [`SUFFIX`]. That is valid in columns of any text or JSON type.
/// **Stored data**: dead letters contain it.
pub const PREFIX: &str = "\"waljet has omitted a value of ";
/// See [`PREFIX`].
pub const SUFFIX: &str = " bytes\"";

/// How the placeholder begins in a `bytea` column.
const HEX_PREFIX: &[u8] = b"\\x2277616c6a657420686173206f6d6974746564";

/// Returns the size of the omitted value, if this is a placeholder.
#[inline]
pub(crate) fn size(value: &[u8]) -> Option<u64> {
    if value.starts_with(PREFIX.as_bytes()) || value.starts_with(HEX_PREFIX) { parse(value) } else { None }
}

#[cold]
fn parse(value: &[u8]) -> Option<u64> {
    let decoded = decode_hex(value);
    let text = std::str::from_utf8(decoded.as_deref().unwrap_or(value)).ok()?;
    text.strip_prefix(PREFIX)?.strip_suffix(SUFFIX)?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_placeholder_is_recognized_as_text_and_as_bytea() {
        let text = format!("{PREFIX}77{SUFFIX}");
        let hex = text.bytes().fold("\\x".to_owned(), |hex, byte| format!("{hex}{byte:02x}"));
        assert_eq!([&text, &hex].map(|value| size(value.as_bytes())), [Some(77); 2]);
        assert_eq!(size(format!("{text} and more").as_bytes()), None);
    }
}
