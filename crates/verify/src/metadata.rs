//! Shows what would change for consumers if waljet replaced another relay, such as Debezium or a poller.
//!
//! `waljet verify --against stream:NAME` pairs each message of the other relay with its outbox row. This module
//! compares the message's subject and headers (`found`) with those that waljet would send for the row (`expected`), and
//! sums up the differences as notes for the report.

use std::collections::BTreeSet;

use waljet_event::headers;
use waljet_pipeline::foreign_json;

use super::digest::header_lines;
use super::entry::{Header, Metadata};

/// The maximum number of header names in one note.
const MAX_NAMES: usize = 20;

impl Metadata {
    /// Keeps the headers that are meant for consumers. Their values may be secret, so only digests are stored.
    pub(super) fn new(subject: Option<&[u8]>, header_block: &str) -> Self {
        let is_internal = |name: &str| name.starts_with("Nats-") || name.starts_with("Waljet-");
        let headers = header_lines(header_block)
            .filter(|(name, _)| *name == headers::MSG_ID || !is_internal(name))
            // A row does not have the time of its commit.
            .map(|(name, value)| (name, if name == "ce-time" { "" } else { value }))
            .map(|(name, value)| Header { name: name.to_owned(), value: foreign_json::digest_of_header(value) });
        Self { subject: subject.map(|bytes| String::from_utf8_lossy(bytes).into_owned()), headers: headers.collect() }
    }
}

/// What would change for consumers if waljet published the messages.
#[derive(Debug, Default)]
pub(super) struct MetadataChanges {
    /// The number of messages with another subject, and a description of the first one.
    subjects: Option<(u64, String)>,
    /// The headers that waljet would send with another value.
    changed_headers: HeaderNames,
    /// The headers that waljet would not send.
    unsent_headers: HeaderNames,
}

impl MetadataChanges {
    /// Compares one message. Describes its first difference, unless waljet would only omit or add headers.
    pub(super) fn compare(&mut self, expected: &Metadata, found: &Metadata) -> Option<String> {
        let mut difference = None;
        if let (Some(expected), Some(found)) = (&expected.subject, &found.subject)
            && expected != found
        {
            let detail = format!("has subject {found:?}, but waljet would use {expected:?}");
            self.subjects.get_or_insert_with(|| (0, detail.clone())).0 += 1;
            difference = Some(detail);
        }
        for header @ Header { name, .. } in &found.headers {
            if !expected.headers.iter().any(|sent| sent.name == *name) {
                self.unsent_headers.insert(name);
            } else if !expected.headers.contains(header) {
                self.changed_headers.insert(name);
                difference.get_or_insert_with(|| format!("has header {name:?}, but waljet would send another value"));
            }
        }
        difference
    }

    /// Returns one note for each kind of change.
    pub(super) fn notes(&self) -> impl Iterator<Item = String> {
        let subjects = self.subjects.as_ref();
        [
            subjects.map(|(count, first)| format!("the subject differs in {count} of the messages: one {first}")),
            self.changed_headers
                .list()
                .map(|names| format!("waljet would send other values in these headers: {names}")),
            self.unsent_headers.list().map(|names| format!("waljet would not send these headers: {names}")),
        ]
        .into_iter()
        .flatten()
    }
}

/// A bounded set of names, since a publisher can use a new one in each message.
#[derive(Debug, Default)]
struct HeaderNames {
    names: BTreeSet<String>,
    has_more: bool,
}

impl HeaderNames {
    fn insert(&mut self, name: &str) {
        if self.names.contains(name) {
            return;
        }
        if self.names.len() < MAX_NAMES {
            self.names.insert(name.to_owned());
        } else {
            self.has_more = true;
        }
    }

    fn list(&self) -> Option<String> {
        let quoted = self.names.iter().map(|name| format!("{name:?}"));
        let items: Vec<String> = quoted.chain(self.has_more.then(|| "and others".to_owned())).collect();
        (!items.is_empty()).then(|| items.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_header_that_both_relays_send_can_differ() {
        for (expected, found, differs) in [
            (r#"id: {"a": 1, "b": "x"}"#, r#"id:{"b":"x","a":1}"#, false),
            ("at: 2026-01-01T00:00:00.000000Z", "at: 2026-01-01T01:00:00+01:00", false),
            ("ce-time: 2026-01-01T00:00:00Z", "ce-time: 2026-02-02T00:00:00Z", false),
            ("Waljet-Position: 1", "Waljet-Position: 2", false),
            ("a: 1", "b: 2", false),
            ("id: 7", "id: \"7\"", true),
            ("version: 1", "version: 1.0", true),
            ("Nats-Msg-Id: 7", "Nats-Msg-Id: \"7\"", true),
            ("name: =?UTF-8?Q?Zo=C3=AB?=", "name: Zo\u{eb}", true),
        ] {
            let [one, other] = [expected, found].map(|headers| Metadata::new(None, headers));
            assert_eq!(MetadataChanges::default().compare(&one, &other).is_some(), differs, "{expected} and {found}");
        }
    }

    #[test]
    fn the_list_of_header_names_is_bounded() {
        let mut changes = MetadataChanges::default();
        for number in 0..1000 {
            changes.compare(&Metadata::default(), &Metadata::new(None, &format!("h{number}: x")));
        }
        let note = changes.notes().collect::<String>();
        assert!(note.matches("\"h").count() == MAX_NAMES && note.ends_with("and others"), "{note}");
    }
}
