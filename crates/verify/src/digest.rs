//! Digests of payloads and headers, by which `waljet verify` compares a message with its outbox row. They omit what a
//! row cannot know, such as the time of its commit.

use std::collections::BTreeMap;
use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher, Hash};

use serde_json::value::RawValue;
use waljet_event::headers;
use waljet_pipeline::foreign_json;

/// Headers that older messages may lack, because the configuration or a new version turned them on.
const OPTIONAL: [&str; 4] = [headers::AGGREGATE_TYPE, headers::EVENT_TYPE, headers::SCHEMA_VERSION, headers::TENANT_ID];

/// Returns the digest of a value.
pub(super) fn of(value: impl Hash) -> u64 {
    BuildHasherDefault::<DefaultHasher>::new().hash_one(value)
}

/// Returns names and values of the lines of a header block.
pub(super) fn header_lines(block: &str) -> impl Iterator<Item = (&str, &str)> {
    block.split('\n').filter_map(|line| line.split_once(':')).map(|(name, value)| (name, value.trim_ascii()))
}

/// The digest of headers, in any order.
#[derive(Debug, Default)]
pub(super) struct HeaderDigest {
    /// The sum of the digests of all headers that are not optional.
    pub(super) required: u64,
    /// The digests of the `OPTIONAL` headers, packed as 16 bits for each. 0 means that the header is absent.
    pub(super) optional: u64,
}

impl HeaderDigest {
    /// Adds a header, with its value as it is sent.
    pub(super) fn add(&mut self, name: &str, value: &str) {
        // Skip the headers that a row cannot predict, such as the position and the commit time.
        if name.starts_with("Nats-") || name == "ce-time" || (name.starts_with("Waljet-") && name != headers::PAYLOAD) {
            return;
        }
        let value = headers::decoded(value);
        match OPTIONAL.iter().position(|optional| *optional == name) {
            // 0 means that the header is absent, so a digest is at least 1.
            Some(index) => self.optional |= (of(value) & 0xffff).max(1) << (16 * index),
            None => self.required = self.required.wrapping_add(of((name, value))),
        }
    }

    /// Adds the attributes of a CloudEvent in structured mode, and returns its data. Any other body is returned as it
    /// is.
    pub(super) fn open_envelope<'a>(&mut self, body: &'a [u8]) -> &'a [u8] {
        let members = serde_json::from_slice::<BTreeMap<&str, &RawValue>>(body).ok();
        let Some(mut members) = members.filter(|members| members.contains_key("specversion")) else { return body };
        let data = members.remove("data").or_else(|| members.remove("data_base64"));
        members.remove("time");
        for (name, value) in members {
            self.required = self.required.wrapping_add(of((name, value.get())));
        }
        data.map_or(&[], |data| data.get().as_bytes())
    }
}

/// Returns the digest of a payload that another relay may have written. Equal JSON documents have the same one.
pub(super) fn of_json(payload: &[u8]) -> u64 {
    // Relays send SQL NULL as an empty message, or as `null`.
    foreign_json::digest(if payload.is_empty() { b"null" } else { payload })
}
