//! The last step of `waljet config detect`: tests the detected configuration against the user's present relay.
//!
//! A pair is a message of that relay (`old`) with the row that it came from. This module renders each such row with
//! waljet's real mapping (`new`), and lists how the stream, the subject, the headers and the body would differ.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;
use serde_json::Value;
use waljet_config::Config;
use waljet_event::filter::covers;
use waljet_event::headers::{AGGREGATE_ID, AGGREGATE_TYPE, EVENT_TYPE, MSG_ID, SCHEMA_VERSION, TENANT_ID, is_word};
use waljet_fault::Fault;
use waljet_jetstream::{ExistingStream, RecentMessage};
use waljet_pipeline::foreign_json::{digest, digest_of_header};
use waljet_pipeline::{AssemblerStep, CommitTimes, OutboundMessage};

use super::pairing::Pairs;
use super::secrets::masked;
use super::values::{instant, is_same, json};

/// The most differences that are listed.
const MAX_DIFFERENCES: usize = 100;

/// The headers that waljet adds by itself, apart from those that begin with `Waljet-`.
const OWN_HEADERS: [&str; 6] = [MSG_ID, AGGREGATE_ID, AGGREGATE_TYPE, EVENT_TYPE, SCHEMA_VERSION, TENANT_ID];

const NOT_FROM_THE_ROW: &str = "not from the row, so waljet would not send it";
const ADDED: &str = "waljet would add it";
const CHANGED: &str = "waljet would send another value";

/// How waljet's messages would compare with those of the user's current relay.
#[derive(Debug, Default, Serialize)]
pub struct MessageComparison {
    /// How many messages were read from the streams.
    pub read: usize,
    /// How many messages were paired with a row, and compared.
    pub compared: usize,
    /// How many of the compared messages would be identical.
    pub identical: usize,
    /// What would differ in the others.
    pub differences: Vec<Difference>,
    /// The event types in the table that no pair covers.
    pub uncovered_event_types: Vec<String>,
    /// How many messages on the relay's subjects have no row, although their rows cannot have been cleaned up.
    pub unpaired: usize,
    /// How many of the identical messages have equivalent JSON or timestamps, but different bytes.
    pub reformatted: usize,
    /// How many paired messages are in other streams, and would be dropped by a rule.
    pub dropped: usize,
}

/// One way in which messages would differ. It contains no value of a payload or a header.
#[derive(Debug, Serialize)]
pub struct Difference {
    /// The part of the message.
    pub part: MessagePart,
    /// The stream, a subject as an example, the name of the header, or the JSON path.
    pub name: String,
    /// What is different.
    pub reason: String,
    /// The number of messages.
    pub messages: usize,
}

/// A part of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum MessagePart {
    /// The row would give no message at all.
    Row,
    /// The stream that stores the message.
    Stream,
    /// The subject of the message.
    Subject,
    /// One header.
    Header,
    /// The body, or one of its JSON values.
    Body,
}

/// The differences of one message.
#[derive(Default)]
struct Diff {
    /// Each difference as its part, name and reason.
    found: BTreeSet<(MessagePart, String, String)>,
    /// Whether some bytes differ although their JSON or time may be equivalent.
    is_reformatted: bool,
}

impl MessageComparison {
    /// Compares the pairs of all tables. `stream` is the one in `config`.
    pub(super) fn of(tables: &[Pairs<'_>], stream: &ExistingStream, config: &Config) -> Result<Self, Fault> {
        // `counts` has the number of messages with each difference.
        let (mut comparison, mut counts) = (Self::default(), BTreeMap::<_, usize>::new());
        // Subjects can contain ids, so one example stands for all of them.
        let mut subject_example = None;
        let times = CommitTimes::of(&config.relay.message_options());
        for pairs in tables.iter().filter(|pairs| !pairs.messages.is_empty()) {
            // One step for each row: the message that waljet would build, or why it would build none.
            let steps = pairs.rows.steps(config.relay.message_options())?;
            for (step, (stored_in, old)) in steps.into_iter().zip(&pairs.messages) {
                let mut diff = Diff::default();
                match step {
                    AssemblerStep::Dropped(_) if stored_in.name != stream.name => {
                        comparison.dropped += 1;
                        continue;
                    }
                    _ if stored_in.name != stream.name => {
                        let reason = format!("a relay has one stream, and this one publishes to {:?}", stream.name);
                        diff.add(MessagePart::Stream, &stored_in.name, reason);
                    }
                    AssemblerStep::Event(new) => {
                        let subject = new.subject.as_str();
                        if subject != old.subject || stream.transforms_subjects {
                            let (name, other) =
                                subject_example.get_or_insert_with(|| (masked(&old.subject), masked(subject)));
                            let mut reason = format!("waljet would publish to {other}");
                            if stream.transforms_subjects {
                                reason.push_str(
                                    "; the stream's subject_transform hides where your present relay publishes",
                                );
                            }
                            diff.add(MessagePart::Subject, name, reason);
                        }
                        if !stream.subjects.iter().any(|filter| covers(filter, subject)) {
                            diff.add(MessagePart::Stream, &stream.name, "it does not listen on waljet's subject");
                        }
                        diff.headers(old, &new, &times);
                        diff.body(&times.blank_body(&old.body), &times.blank_body(&new.payload));
                    }
                    AssemblerStep::Refused(event) => {
                        let reason = format!("it would become a dead letter: {}", event.fault.summary());
                        diff.add(MessagePart::Row, &pairs.rows.name.to_string(), reason);
                    }
                    _ => diff.add(MessagePart::Row, &pairs.rows.name.to_string(), "waljet would not publish it"),
                }
                comparison.compared += 1;
                comparison.identical += usize::from(diff.found.is_empty());
                comparison.reformatted += usize::from(diff.found.is_empty() && diff.is_reformatted);
                diff.found.into_iter().for_each(|difference| *counts.entry(difference).or_default() += 1);
            }
        }
        let difference = |((part, name, reason), messages)| Difference { part, name, reason, messages };
        comparison.differences = counts.into_iter().take(MAX_DIFFERENCES).map(difference).collect();
        Ok(comparison)
    }
}

/// Returns the headers as they are sent, with non-ASCII values in their encoded form.
pub(super) fn sent_headers(message: &OutboundMessage) -> impl Iterator<Item = (&str, &str)> {
    let lines = message.headers.as_str().split_terminator("\r\n");
    lines.filter_map(|line| line.split_once(':')).map(|(name, value)| (name, value.trim_ascii()))
}

impl Diff {
    fn add(&mut self, part: MessagePart, name: &str, reason: impl Into<String>) {
        self.found.insert((part, name.to_owned(), reason.into()));
    }

    fn headers(&mut self, old: &RecentMessage, new: &OutboundMessage, times: &CommitTimes) {
        // For each header name: its values in the old message, and in the new one.
        let mut values: BTreeMap<&str, (Vec<&str>, Vec<&str>)> = BTreeMap::new();
        old.headers.iter().for_each(|(name, value)| values.entry(name).or_default().0.push(value));
        sent_headers(new).for_each(|(name, value)| values.entry(name).or_default().1.push(value));
        // Ignore bookkeeping headers, and those that tell NATS what to check or how to commit a batch.
        let is_instruction =
            |name: &str| ["Waljet-", "Nats-Expected-", "Nats-Batch-"].iter().any(|prefix| name.starts_with(prefix));
        for (name, (old, new)) in values.into_iter().filter(|(name, (old, new))| old != new && !is_instruction(name)) {
            let blank = |value: &str| times.blank_header(name, value).into_owned();
            // Harmless differences are skipped: the headers that waljet always adds, and equivalent notations.
            let reason = match (old.as_slice(), new.as_slice()) {
                ([], _) if OWN_HEADERS.contains(&name) => continue,
                ([], _) => ADDED,
                (_, []) => NOT_FROM_THE_ROW,
                ([old], [new]) if digest_of_header(&blank(old)) == digest_of_header(&blank(new)) => {
                    self.is_reformatted |= blank(old) != blank(new);
                    continue;
                }
                ([old], [new]) if is_word(new) && !is_word(old) => {
                    "waljet would encode the value as an RFC 2047 word (=?UTF-8?…?=), because it is not plain ASCII"
                }
                _ if name == MSG_ID => "waljet would send another value: its ids are id_prefix and one unique column",
                ([old], [new]) => changed_text(old, new),
                _ => CHANGED,
            };
            self.add(MessagePart::Header, &masked(name), reason);
        }
    }

    fn body(&mut self, old: &[u8], new: &[u8]) {
        if old == new {
            return;
        }
        self.is_reformatted = true;
        if digest(old) == digest(new) {
            return;
        }
        let known = self.found.len();
        if let Some((old, new)) = json(old).zip(json(new)) {
            self.value("$", &old, &new);
        }
        // The bodies are not JSON, or differ only in digits that a parsed number does not keep.
        if self.found.len() == known {
            self.add(MessagePart::Body, "$", "waljet would send other bytes");
        }
    }

    /// Compares two JSON values recursively, and records each difference under its path.
    fn value(&mut self, path: &str, old: &Value, new: &Value) {
        match (old, new) {
            (Value::Object(old), Value::Object(new)) => {
                for name in old.keys().chain(new.keys().filter(|name| !old.contains_key(*name))) {
                    let path = format!("{path}.{}", masked(name));
                    match (old.get(name), new.get(name)) {
                        (Some(old), Some(new)) => self.value(&path, old, new),
                        (None, Some(Value::Null)) => {
                            self.add(MessagePart::Body, &path, "waljet would send null instead of omitting it");
                        }
                        (None, _) => self.add(MessagePart::Body, &path, ADDED),
                        (_, None) => self.add(MessagePart::Body, &path, NOT_FROM_THE_ROW),
                    }
                }
            }
            (Value::Array(old), Value::Array(new)) if old.len() == new.len() => {
                old.iter().zip(new).for_each(|(old, new)| self.value(&format!("{path}[*]"), old, new));
            }
            _ if is_same(old, new) => {}
            (Value::String(old), Value::String(new)) => self.add(MessagePart::Body, path, changed_text(old, new)),
            _ => self.add(MessagePart::Body, path, CHANGED),
        }
    }
}

/// Describes how two different strings differ.
fn changed_text(old: &str, new: &str) -> &'static str {
    if digest_of_header(old) == digest_of_header(new) {
        "the string would contain the same JSON with other spacing or another order of members"
    } else if instant(old).zip(instant(new)).is_some_and(|(old, new)| old.0.abs_diff(new.0) < 1_000_000) {
        "waljet would send the time with all its microseconds"
    } else {
        CHANGED
    }
}
