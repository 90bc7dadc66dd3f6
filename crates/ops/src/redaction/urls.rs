//! Redacts passwords in URLs, where no field name identifies them.

use std::borrow::Cow;

use super::HIDDEN;

pub(super) const AFTER_SCHEME: &str = "://";

/// Replaces the password of each `scheme://user:password@host` in a text.
pub(super) fn without_passwords(text: &str) -> String {
    let parts = text.split(AFTER_SCHEME).enumerate().map(|(index, part)| match login(part) {
        Some((user, from_host)) if index > 0 => format!("{user}:{HIDDEN}{from_host}").into(),
        _ => Cow::from(part),
    });
    parts.collect::<Vec<_>>().join(AFTER_SCHEME)
}

/// Takes the text after a scheme. If it has a password, returns the user and the text from the `@` before the host.
///
/// The password may contain `@`, `/`, `?` and `#`. Errors often quote a URL precisely because these were not encoded.
fn login(text: &str) -> Option<(&str, &str)> {
    const PATH: [char; 3] = ['/', '?', '#'];
    let (user, rest) = text.split(|character: char| character.is_whitespace()).next()?.split_once(':')?;
    let first_at = rest.find('@')?;
    // In `host:5432/path@x`, the text after the colon is a port, not a password.
    let after_digits = rest.trim_start_matches(|character: char| character.is_ascii_digit());
    let is_port = after_digits.len() < rest.len() && after_digits.starts_with(['/', '?', '#', ',', '"', '\'']);
    if is_port || user.contains(PATH) || user.contains(['[', '"']) {
        return None;
    }
    let with_host = rest[first_at..].split(['/', '?', '"', '\'']).next()?;
    let length = first_at + with_host.rfind('@')?;
    (length > 0).then(|| (user, &text[user.len() + 1 + length..]))
}
