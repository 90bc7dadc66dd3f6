//! Escapes a column value, so that it is a valid token of a NATS subject.

use std::fmt::Write as _;

/// What happens to a value that is not allowed in a subject.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum UnsafeToken {
    /// Dots, wildcards, white space, control characters and `%` are written as `%XX` for each byte, as in URLs.
    #[default]
    Escape,
    /// The event is rejected.
    Refuse,
}

/// Returns whether a value is allowed as a token without changes. Most values are plain ASCII, which is checked faster.
pub(super) fn is_token(value: &str) -> bool {
    // Most values are too short for vector instructions, so a table is faster than comparisons.
    static SAFE: [bool; 256] = {
        let (mut safe, mut byte) = ([false; 256], b'!');
        while byte <= b'~' {
            safe[byte as usize] = !matches!(byte, b'.' | b'*' | b'>' | b'%');
            byte += 1;
        }
        safe
    };
    value.bytes().all(|byte| SAFE[usize::from(byte)]) || !value.chars().any(is_unsafe)
}

fn is_unsafe(c: char) -> bool {
    c.is_whitespace() || c.is_control() || matches!(c, '.' | '*' | '>' | '%')
}

/// Like [`escape`], but the dots stay.
pub(super) fn escape_tokens(text: &mut String, value: &str) {
    for (index, token) in value.split('.').enumerate() {
        if index > 0 {
            text.push('.');
        }
        escape(text, token);
    }
}

/// Appends a value, with each byte of an unsafe character as `%XX`.
pub(super) fn escape(text: &mut String, value: &str) {
    for c in value.chars() {
        if is_unsafe(c) {
            for byte in c.encode_utf8(&mut [0; 4]).bytes() {
                // Writing to a String cannot fail.
                let _ = write!(text, "%{byte:02X}");
            }
        } else {
            text.push(c);
        }
    }
}
