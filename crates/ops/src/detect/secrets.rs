//! Decides which texts of the stream's messages `waljet config detect` may copy into its configuration or its report.
//!
//! Secrets and per-request values must stay out. Besides `dead_letter.redact`, the rules are heuristics.

use super::values::{instant, normalized};
use crate::Redaction;
use crate::redaction::HIDDEN;

/// Parts of the names of trace headers, and of credentials that `dead_letter.redact` does not list.
const ONE_OFF_NAMES: &str = "trace spanid baggage datadog newrelic correlation causation requestid signature hmac \
    session bearer nonce accesskey";

/// Returns whether the value of a header or a JSON member is a secret, or belongs to one request.
pub(super) fn is_secret_name(redaction: &Redaction, name: &str) -> bool {
    let normalized = normalized(name);
    // Ask the redaction about a dummy value, to test the name alone.
    redaction.header(name, "value") == HIDDEN
        || ONE_OFF_NAMES.split(' ').any(|part| normalized.contains(part))
        || normalized.ends_with("auth")
        || normalized == "b3"
        || normalized.starts_with("xb3")
}

/// Returns whether a text looks like a token, an id, an address or a time, or contains a secret.
pub(super) fn is_secret_value(redaction: &Redaction, text: &str) -> bool {
    let scheme = text.split_once(' ').map(|(first, _)| first.to_lowercase());
    looks_generated(text)
        || instant(text).is_some()
        || text
            .split_once('@')
            .is_some_and(|(_, host)| host.contains(|c: char| c.is_ascii_alphabetic()) && host.contains('.'))
        || scheme.is_some_and(|scheme| ["bearer", "basic"].contains(&scheme.as_str()))
        // Digits together with a secret word, as in "my-secret-1", but not in a subject like "auth.token.v1".
        || text.contains(|c: char| c.is_ascii_digit()) && !text.contains('.') && redaction.header(text, "value") == HIDDEN
        || redaction.text(text) != text
}

/// Returns a subject or a name, without the tokens that look generated.
pub(super) fn masked(text: &str) -> String {
    let is_hidden =
        |token: &str| looks_generated(token) || token.contains('@') && !token.starts_with('@') || token.len() > 100;
    text.split('.').map(|token| if is_hidden(token) { HIDDEN } else { token }).collect::<Vec<_>>().join(".")
}

/// Returns whether a text contains a machine-generated word, such as a token or a UUID.
fn looks_generated(text: &str) -> bool {
    let is_uuid =
        |word: &str| word.split('-').map(str::len).collect::<Vec<_>>().windows(3).any(|lens| lens == [4, 4, 12]);
    text.split(|c: char| !c.is_ascii_alphanumeric()).any(is_generated_word)
        || text.split(|c: char| !c.is_ascii_hexdigit() && c != '-').any(is_uuid)
}

/// Guesses whether a word is random: it has many digits, is hex, often switches case or digits, or lacks vowels.
fn is_generated_word(word: &str) -> bool {
    let changes =
        |class: fn(&u8) -> bool| word.as_bytes().windows(2).filter(|two| class(&two[0]) != class(&two[1])).count();
    let (length, digits) = (word.len(), word.bytes().filter(u8::is_ascii_digit).count());
    let is_hex = word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let has_vowels = word.bytes().filter(|byte| b"aeiouy".contains(&byte.to_ascii_lowercase())).count() * 5 > length;
    digits >= 7
        || length >= 6 && changes(u8::is_ascii_digit) >= 4
        || length >= 8 && (is_hex || digits >= 5 || digits >= 3 && changes(u8::is_ascii_digit) >= 2)
        || length >= 16 && (changes(u8::is_ascii_uppercase) * 2 > length || !has_vowels)
        || length >= 16 && changes(u8::is_ascii_digit) >= 2 && !word.contains(char::is_lowercase)
        || length >= 48
}
