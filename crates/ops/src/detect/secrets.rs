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
    looks_generated(text)
        || instant(text).is_some()
        || is_email_address(text)
        || is_http_authorization(text)
        || has_secret_word_and_digit(redaction, text)
        || redaction.text(text) != text
}

fn is_email_address(text: &str) -> bool {
    text.split_once('@').is_some_and(|(_, host)| host.contains(|c: char| c.is_ascii_alphabetic()) && host.contains('.'))
}

fn is_http_authorization(text: &str) -> bool {
    text.split_once(' ').is_some_and(|(scheme, _)| ["bearer", "basic"].contains(&scheme.to_lowercase().as_str()))
}

/// Recognizes a text like "my-secret-1", but not a subject like "auth.token.v1".
fn has_secret_word_and_digit(redaction: &Redaction, text: &str) -> bool {
    text.contains(|c: char| c.is_ascii_digit()) && !text.contains('.') && redaction.header(text, "value") == HIDDEN
}

/// Returns a subject or a name, without the tokens that look generated.
pub(super) fn masked(text: &str) -> String {
    let is_hidden =
        |token: &str| looks_generated(token) || token.contains('@') && !token.starts_with('@') || token.len() > 100;
    text.split('.').map(|token| if is_hidden(token) { HIDDEN } else { token }).collect::<Vec<_>>().join(".")
}

/// Returns whether a text contains a machine-generated word, such as a token or a UUID.
fn looks_generated(text: &str) -> bool {
    // A UUID ends with groups of 4, 4 and 12 hexadecimal digits.
    let is_uuid =
        |word: &str| word.split('-').map(str::len).collect::<Vec<_>>().windows(3).any(|lens| lens == [4, 4, 12]);
    text.split(|c: char| !c.is_ascii_alphanumeric()).any(is_generated_word)
        || text.split(|c: char| !c.is_ascii_hexdigit() && c != '-').any(is_uuid)
}

/// Guesses whether a word is random. The longer the word is, the weaker the signs that suffice.
fn is_generated_word(word: &str) -> bool {
    // How often the word switches between characters inside and outside a class.
    let switches =
        |class: fn(&u8) -> bool| word.as_bytes().windows(2).filter(|two| class(&two[0]) != class(&two[1])).count();
    let length = word.len();
    let digits = word.bytes().filter(u8::is_ascii_digit).count();
    let digit_switches = switches(u8::is_ascii_digit);
    let vowels = word.bytes().filter(|byte| b"aeiouy".contains(&byte.to_ascii_lowercase())).count();

    let is_hex = word.bytes().all(|byte| byte.is_ascii_hexdigit());
    let has_many_digits = digits >= 5 || (digits >= 3 && digit_switches >= 2);
    let has_random_case = switches(u8::is_ascii_uppercase) * 2 > length;
    let has_few_vowels = vowels * 5 <= length;
    let is_upper_case_code = digit_switches >= 2 && !word.contains(char::is_lowercase);
    digits >= 7
        || (length >= 6 && digit_switches >= 4)
        || (length >= 8 && (is_hex || has_many_digits))
        || (length >= 16 && (has_random_case || has_few_vowels || is_upper_case_code))
        || length >= 48
}
