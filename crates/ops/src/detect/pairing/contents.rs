//! Reduces a message to digests of its values, so that `waljet config detect` can find the outbox row that it came
//! from.
//!
//! The message is from the relay that waljet is to replace, so its format is unknown. This module therefore hashes
//! everything that could come from a row: the subject's tokens, the headers, and each JSON value at any depth. The id
//! or the payload of a row is then looked up among these digests.
//!
//! A digest ignores whatever a relay may change without changing the value: the order of members, null members, letter
//! case, the notation of numbers, instants and UUIDs, and quoting as a JSON string.

use std::collections::HashSet;
use std::hash::{DefaultHasher, Hash, Hasher};

use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::Value;
use waljet_jetstream::RecentMessage;

use crate::Redaction;
use crate::detect::secrets::is_secret_name;
use crate::detect::values::{document, instant, json, normalized, number_text};

/// Longer texts are not searched for ids.
const MAX_ID_LENGTH: usize = 200;

/// Where a value occurs in a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Location {
    /// A header whose name says that it is the event's id.
    IdHeader,
    /// A JSON member with such a name.
    IdMember,
    /// A secret, or a reference to another event such as `causation_id`.
    Excluded,
    Other,
}

/// What a message contains.
#[derive(Debug, Default)]
pub(super) struct Contents {
    /// The digests of all values and members.
    pub(super) values: HashSet<u64>,
    /// The digests of possible ids in id headers, and in id members of JSON.
    pub(super) header_ids: HashSet<u64>,
    pub(super) member_ids: HashSet<u64>,
    /// Strings that may be the id of the message's row.
    pub(super) keys: Vec<String>,
    /// The letters and digits of the subject.
    pub(super) subject: String,
}

impl Contents {
    pub(super) fn of(message: &RecentMessage, redaction: &Redaction) -> Self {
        let mut contents = Self { subject: normalized(&message.subject), ..Self::default() };
        // Classifies a header or member by its name. `id` is the result for a name that suggests an event id.
        let location = |name: &str, id: Location| match normalized(name).as_str() {
            name if is_id_name(name) => id,
            normalized if normalized.contains("parent") || is_secret_name(redaction, name) => Location::Excluded,
            _ => Location::Other,
        };
        let classify_member = |name: &str| location(name, Location::IdMember);
        for token in message.subject.split('.').chain([message.subject.as_str()]) {
            contents.add_text(token, Location::Other, &classify_member);
        }
        for (name, value) in &message.headers {
            contents.add_text(value, location(name, Location::IdHeader), &classify_member);
        }
        contents.add_text(&String::from_utf8_lossy(&message.body), Location::Other, &classify_member);
        contents
    }

    /// Adds a JSON value and its parts, and returns its digest. `classify_member` classifies a member by its name.
    fn add(&mut self, value: &Value, location: Location, classify_member: &dyn Fn(&str) -> Location) -> u64 {
        let digest = match value {
            Value::String(text) => return self.add_text(text, location, classify_member),
            Value::Number(number) => return self.add_text(&number_text(number), location, classify_member),
            Value::Array(items) => {
                hash(items.iter().map(|item| self.add(item, location, classify_member)).collect::<Vec<_>>())
            }
            Value::Object(members) => {
                // A sum does not depend on the order of the members.
                let mut sum = 0_u64;
                for (name, value) in members.iter().filter(|(_, value)| !value.is_null()) {
                    // Debezium sends the id header as `{"schema": ..., "payload": ID}`, so that member is still the id.
                    let is_inherited = name == "payload" && location == Location::IdHeader;
                    let inner = if is_inherited { location } else { classify_member(name) };
                    let member = hash((name, self.add(value, inner, classify_member)));
                    self.values.insert(member);
                    sum = sum.wrapping_add(member);
                }
                sum
            }
            Value::Bool(_) | Value::Null => scalar_digest(&value.to_string()),
        };
        self.values.insert(digest);
        digest
    }

    /// Adds a text, which may be JSON or base64, and any ids within it. Returns its digest.
    fn add_text(&mut self, text: &str, location: Location, classify_member: &dyn Fn(&str) -> Location) -> u64 {
        if let Some(value) = document(text.trim_start()) {
            return self.add(&value, location, classify_member);
        }
        let digest = scalar_digest(text);
        if location == Location::Excluded {
            return digest;
        }
        self.values.insert(digest);
        // Many JSON libraries write bytes in base64.
        if let Some(decoded) = BASE64_STANDARD.decode(text).ok().filter(|decoded| decoded.len() > 4) {
            // Add only the digest of the decoded text as a whole.
            self.values.insert(self::digest(&decoded));
        }
        let mut keys: Vec<String> = uuids(text).collect();
        if location != Location::Other && text.len() <= MAX_ID_LENGTH {
            // The text is named like an id, but the row's id may be only a part of it, as in `orders-42`. So try the
            // whole text and each suffix after a separator. Unless it has a UUID, also try each word and the digits at
            // its end.
            let suffixes =
                text.match_indices(|c: char| !c.is_alphanumeric()).map(|(at, sign)| &text[at + sign.len()..]);
            let parts = text.split(|c: char| !c.is_alphanumeric()).filter(|_| keys.is_empty());
            let digits = &text[text.trim_end_matches(|c: char| c.is_ascii_digit()).len()..];
            let found: Vec<_> = suffixes.chain(parts).chain([text]).chain(keys.is_empty().then_some(digits)).collect();
            keys.extend(found.into_iter().filter(|key| !key.is_empty()).map(str::to_owned));
            let ids = if location == Location::IdHeader { &mut self.header_ids } else { &mut self.member_ids };
            ids.extend(keys.iter().map(|key| scalar_digest(key)));
        }
        self.values.extend(keys.iter().map(|key| scalar_digest(key)));
        self.keys.extend(keys);
        digest
    }
}

fn is_id_name(normalized: &str) -> bool {
    ["id", "xid", "ceid", "seq", "sequence", "offset"].contains(&normalized)
        || ["eventid", "messageid", "msgid", "uuid"].iter().any(|end| normalized.ends_with(end))
        || ["outbox", "dedup", "idempot"].iter().any(|part| normalized.contains(part))
}

/// Returns the UUIDs in a text, with or without their hyphens, as PostgreSQL writes them.
fn uuids(text: &str) -> impl Iterator<Item = String> {
    let runs = text.split(|c: char| !c.is_ascii_hexdigit() && c != '-').filter(|run| run.len() >= 32);
    runs.filter_map(|run| {
        // Look for the 8-4-4-4-12 form within the run of hex digits. Otherwise the whole run must be the UUID.
        let has_hyphens = |at: &usize| [8, 13, 18, 23].iter().all(|offset| run.as_bytes()[at + offset] == b'-');
        let hyphenated = (0..run.len().saturating_sub(35)).find(has_hyphens).map(|at| &run[at..at + 36]);
        let hex = hyphenated.unwrap_or(run).replace('-', "").to_lowercase();
        (hex.len() == 32).then(|| [&hex[..8], &hex[8..12], &hex[12..16], &hex[16..20], &hex[20..]].join("-"))
    })
}

fn hash(value: impl Hash) -> u64 {
    let mut hasher = DefaultHasher::new();
    value.hash(&mut hasher);
    hasher.finish()
}

/// Hashes a timestamp by its instant, and any other text without regard to case.
fn scalar_digest(text: &str) -> u64 {
    instant(text).map_or_else(|| hash(text.to_lowercase()), hash)
}

/// Returns the digest of a whole value, such as that of a column, without collecting its parts.
pub(super) fn digest(bytes: &[u8]) -> u64 {
    Contents::default().add_text(&String::from_utf8_lossy(bytes), Location::Excluded, &|_| Location::Excluded)
}

/// Returns the digests of the members of a payload, which a relay may have merged with members of its own.
pub(super) fn member_digests(payload: &[u8]) -> Vec<u64> {
    let Some(Value::Object(members)) = json(payload) else { return Vec::new() };
    let of_value = |value| Contents::default().add(value, Location::Excluded, &|_| Location::Excluded);
    members.iter().filter(|(_, value)| !value.is_null()).map(|(name, value)| hash((name, of_value(value)))).collect()
}
