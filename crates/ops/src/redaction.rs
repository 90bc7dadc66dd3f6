//! Hides sensitive values wherever a payload, header, error or HTTP response is shown to an operator.
//!
//! The `dead_letter.redact` setting lists field names such as `password`. `names` decides whether a field matches one
//! of them. This file redacts JSON, `free_text` any other text, and `urls` the passwords in URLs. Values are replaced
//! within the text, without serializing it again, so everything else stays exactly as it was written.

mod free_text;
mod names;
mod urls;

use std::borrow::Cow;

use serde::Deserialize;
use serde::de::IgnoredAny;
use serde_json::json;
use serde_json::value::RawValue;
use waljet_config::Config;
use waljet_event::headers;
use waljet_job::units::human_bytes;

use self::names::SecretNames;
use crate::ExactJson;

/// What is shown instead of a value.
pub(crate) const HIDDEN: &str = "[hidden]";

/// The maximum depth of JSON nested inside JSON strings. Each level uses stack space.
const MAX_NESTING: usize = 8;

/// The names whose values are hidden. The default hides nothing.
#[derive(Clone, Debug, Default)]
pub struct Redaction {
    names: SecretNames,
    /// Whether all values are hidden, because the list of names could not be read.
    hides_all: bool,
}

impl Redaction {
    /// Takes the names from the configuration.
    pub fn of(config: &Config) -> Self {
        Self { names: SecretNames::new(config.redact.iter().map(String::as_str)), hides_all: config.redacts_all }
    }

    /// Returns whether the value of a column is hidden. Only its own name counts: `id` does not hide `tenant_id`.
    pub(crate) fn hides(&self, name: &str) -> bool {
        self.hides_all || self.names.has_exactly(name)
    }

    /// Returns the value of a column, or the placeholder if it is hidden.
    pub(crate) fn column(&self, name: &str, value: impl Into<String>) -> String {
        if self.hides(name) { HIDDEN.to_owned() } else { value.into() }
    }

    /// Redacts the decoded value of a message header, which may carry the value of a column.
    pub(crate) fn header(&self, name: &str, value: &str) -> String {
        let column = match name {
            headers::MSG_ID | headers::REPLAY_ID => "id",
            headers::AGGREGATE_TYPE => "aggregate_type",
            headers::AGGREGATE_ID => "aggregate_id",
            headers::EVENT_TYPE => "event_type",
            headers::TENANT_ID | headers::OWN_TENANT_ID => "tenant_id",
            headers::SCHEMA_VERSION => "schema_version",
            _ if self.names.hides(name, value) => return HIDDEN.to_owned(),
            _ => return self.text(value).into_owned(),
        };
        if self.hides(name) { HIDDEN.to_owned() } else { self.column(column, value) }
    }

    /// Redacts an error message or a response body, which may be JSON.
    pub fn text<'a>(&self, text: &'a str) -> Cow<'a, str> {
        if self.hides_all { HIDDEN.into() } else { self.redact_nested(text, MAX_NESTING) }
    }

    /// Redacts a payload for a report. JSON stays JSON, and anything else becomes a string.
    pub(crate) fn payload(&self, payload: &[u8]) -> ExactJson {
        let Ok(text) = str::from_utf8(payload) else {
            return ExactJson::Text(format!("{} that are not text", human_bytes(payload.len() as u64)));
        };
        let shown = self.payload_text(text);
        ExactJson::parse(&shown).unwrap_or_else(|| ExactJson::Text(shown.into_owned()))
    }

    /// Redacts a text payload.
    ///
    /// If a non-JSON payload contains a secret name with no value after it, as in a CSV header line, the value may be
    /// anywhere. Such a payload is hidden entirely.
    pub(crate) fn payload_text<'a>(&self, payload: &'a str) -> Cow<'a, str> {
        let possible = self.names.possible_in(payload);
        let has_no_value = |name: &SecretNames| {
            free_text::mentions(payload, name) && free_text::without_values(payload, name) == payload
        };
        if !possible.is_empty()
            && !is_json(payload)
            && let Some(name) = possible.each().find(has_no_value)
        {
            let name: String = name.listed().collect();
            return format!("{HIDDEN}: it is not JSON, and has the word {name}, which dead_letter.redact names").into();
        }
        if self.hides_all { HIDDEN.into() } else { self.redact_possible(payload, &possible, MAX_NESTING) }
    }

    /// Redacts JSON or free text. `levels` is how many more times JSON inside a JSON string is examined.
    fn redact_nested<'a>(&self, text: &'a str, levels: usize) -> Cow<'a, str> {
        self.redact_possible(text, &self.names.possible_in(text), levels)
    }

    /// Like [`redact_nested`](Self::redact_nested), with the names that may occur in the text.
    fn redact_possible<'a>(&self, text: &'a str, possible: &SecretNames, levels: usize) -> Cow<'a, str> {
        let has_url = text.contains(urls::AFTER_SCHEME);
        // Skip the scan if nothing can match. A backslash prevents that, because a JSON escape may hide a name.
        if self.names.is_empty() || possible.is_empty() && !has_url && !text.contains('\\') {
            return text.into();
        }
        match levels {
            _ if !is_json(text) => free_text::without_values(&urls::without_passwords(text), possible).into(),
            0 => HIDDEN.into(),
            _ => self.redact_json(text, levels - 1).into(),
        }
    }

    /// Redacts JSON by scanning from string to string without recursion, so that any nesting depth works.
    fn redact_json(&self, json: &str, levels: usize) -> String {
        let mut shown = String::with_capacity(json.len());
        let mut rest = json;
        while let Some(at) = rest.find('"') {
            shown.push_str(&rest[..at]);
            let (string, after) = first_value(&rest[at..]);
            let text: String = serde_json::from_str(string).unwrap_or_else(|_| string.trim_matches('"').to_owned());
            // A string that is followed by a colon is a key.
            let value_of_key = after.trim_start().strip_prefix(':').map(str::trim_start);
            rest = match value_of_key {
                // A secret key: copy the key and the colon, and replace the whole value.
                Some(value) if self.names.hides(&text, first_word(value)) => {
                    let key_and_colon = &rest[at..rest.len() - value.len()];
                    shown.extend([key_and_colon, "\"", HIDDEN, "\""]);
                    first_value(value).1
                }
                Some(_) => {
                    shown.push_str(string);
                    after
                }
                // A string value may itself contain JSON or free text with secrets.
                None => {
                    let inner = self.redact_nested(&text, levels);
                    shown.push_str(&if inner == text { string.to_owned() } else { json!(inner).to_string() });
                    after
                }
            };
        }
        shown + rest
    }
}

/// Returns the number or literal at the start of a JSON fragment. Unlike [`first_value`], it never scans a large value.
fn first_word(json: &str) -> &str {
    &json[..json.find(|character: char| !character.is_ascii_alphanumeric()).unwrap_or(json.len())]
}

fn is_json(text: &str) -> bool {
    serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Splits a part of valid JSON into the value with which it begins, and the rest.
fn first_value(json: &str) -> (&str, &str) {
    let value = <&RawValue>::deserialize(&mut serde_json::Deserializer::from_str(json));
    json.split_at(value.map_or(json.len(), |value| value.get().len()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn redaction() -> Redaction {
        let file =
            "[postgres]\nurl = \"postgres://a@b/c\"\n[dead_letter]\nredact = [\"IBAN\", \"token\", \"tenant_id\"]";
        Redaction::of(&waljet_config::parsed(file))
    }

    #[test]
    fn members_are_hidden_at_any_depth_and_in_any_case_and_the_rest_stays_as_it_is() {
        for (json, expected) in [
            (
                r#"{"z": 1.10, "a": [{"Iban" : {"x": "}"}, "b": 2}]}"#,
                r#"{"z": 1.10, "a": [{"Iban" : "[hidden]", "b": 2}]}"#,
            ),
            (
                r#"{"token":1,"token":null,"t\u006fken":[]}"#,
                r#"{"token":"[hidden]","token":"[hidden]","t\u006fken":"[hidden]"}"#,
            ),
            (r#"["{\"token\":1,\"n\":1e400}"]"#, r#"["{\"token\":\"[hidden]\",\"n\":1e400}"]"#),
            (
                r#"{"error": "iban=DE7 is closed", "x": "\u00e4"}"#,
                r#"{"error": "iban=[hidden] is closed", "x": "\u00e4"}"#,
            ),
            (r#"{"token_count": 7, "why": "no token"}"#, r#"{"token_count": 7, "why": "no token"}"#),
            (r#"["\ud800", {"token": 1}]"#, r#"["\ud800", {"token": "[hidden]"}]"#),
        ] {
            assert_eq!(redaction().text(json), expected);
            assert_eq!(Redaction::default().text(json), json);
        }
    }

    #[test]
    fn the_default_hides_the_secrets_that_payloads_usually_have_in_every_kind_of_text() {
        let default = Redaction::of(&waljet_config::parsed("postgres.url = 'postgres://a@b/c'"));
        let secrets = "access_token refreshToken client_secret new_password password_hash passwordConfirmation apiKey \
                       X-Api-Key private_key aws_secret_access_key credentials passphrase otp_code id_jwt cardNumber cvv";
        for name in secrets.split(' ') {
            assert_eq!(default.header(name, "hunter"), HIDDEN, "{name}");
            for text in [
                format!(r#"{{"user": {{"{name}": "hunter"}}}}"#),
                format!(r#"{{"error": "bad {name}=hunter"}}"#),
                format!("refused: {{'n': 1, '{name}': 'hunter'}}"),
                format!("Key ({name})=(hunter) already exists"),
                format!("<{name}>hunter</{name}>"),
                format!("{name}\n  Too short [input_value='hunter']"),
            ] {
                let shown = default.text(&text);
                assert!(shown.contains(name) && !shown.contains("hunter"), "{shown}");
            }
            assert!(!default.payload_text(&format!("user,{name}\nann,hunter")).contains("hunter"), "{name}");
        }
        assert!(!default.payload_text("user,passwordhash\nann,hunter").contains("hunter"));
        for text in [r#"{"max_tokens": 500, "token_type": "Bearer", "secretary": "Ann"}"#, "a small footprint"] {
            assert_eq!(default.payload_text(text), text);
        }
    }

    #[test]
    fn the_password_of_a_url_is_hidden_in_every_kind_of_text() {
        for text in [
            "Command '['pg_dump', 'postgres://shop:*@db.invalid/shop?user=a@b']' returned 1",
            "redis://:*@cache.invalid:6379,amqp://ann@shop.invalid:*@[::1] for ann@shop.invalid",
            r#"{"source": "https://shop:*@api.invalid", "by": "ann@shop.invalid"}"#,
        ] {
            for password in ["hunter", "1234", "h%40x", "h@x:y", "h/x?y#z", "hünter"] {
                assert_eq!(redaction().text(&text.replace('*', password)), text.replace('*', HIDDEN));
            }
        }
        assert!(!redaction().payload_text(r#"["ftp:\/\/ann:hunter@host.invalid"]"#).contains("hunter"));
        for text in [
            "https://api.invalid:8443/users/ann@shop.invalid",
            "https://api.invalid/a:b@c",
            "http://[::1]:80/@ann",
            "ssh://git@code.invalid:22/shop",
            "mailto:ann@shop.invalid ://",
        ] {
            assert_eq!(redaction().text(text), text);
        }
    }

    #[test]
    fn no_depth_shows_a_value() {
        let member = r#"{"iban": "DE7"}"#;
        let deep = "[".repeat(10_000) + member + &"]".repeat(10_000);
        let in_strings = (0..MAX_NESTING + 2).fold(member.to_owned(), |inner, _| json!([inner]).to_string());
        for json in [deep, in_strings] {
            let shown = redaction().payload(json.as_bytes()).to_string();
            assert!(shown.starts_with('[') && shown.contains(HIDDEN) && !shown.contains("DE7"), "{shown:.200}");
        }
    }

    #[test]
    fn a_payload_that_is_not_json_is_hidden_whole_only_if_a_value_cannot_be_found() {
        let shown = |payload: &[u8]| redaction().payload(payload).to_string();
        assert_eq!(shown(b"paid in full"), r#""paid in full""#);
        assert_eq!(shown(b"user=ann&iban=DE7&n=1"), r#""user=ann&iban=[hidden]&n=1""#);
        assert!(shown(b"user,iban\nann,DE7").starts_with("\"[hidden]: it is not JSON"));
        // The value of one name is found, and that of the other one is not.
        assert!(shown(b"link,iban\n/pay?token=a1 ,DE7").starts_with("\"[hidden]: it is not JSON"));
        assert_eq!(shown(b"\xffiban"), r#""5 B that are not text""#);
    }

    #[test]
    fn a_header_is_hidden_by_its_name_or_by_that_of_its_column() {
        let shown = ["Token", headers::OWN_TENANT_ID, headers::AGGREGATE_ID].map(|name| redaction().header(name, "7"));
        assert_eq!(shown, [HIDDEN, HIDDEN, "7"]);
    }
}
