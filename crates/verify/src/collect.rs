//! The first step of `waljet verify`: converts outbox rows and stream messages into compact entries, which are then
//! sorted by event id and compared. An entry has digests instead of the payload, the subject and the headers.
//!
//! A row is first turned into the message that waljet would publish for it, so that both sides are digested alike. The
//! messages may also come from *another relay*, such as Debezium or a poller that waljet is to replace. Only waljet's
//! own messages have a *position*: a header with the WAL position of the event's commit.

use std::borrow::Cow;

use waljet_event::{History, Position, Timestamp, headers};
use waljet_fault::Fault;
use waljet_jetstream::{ForeignId, StreamMessage};
use waljet_job::Reporter;
use waljet_pipeline::{AssemblerStep, CommitTimes, OutboundMessage};
use waljet_postgres::ScannedRow;

use super::digest::{self, HeaderDigest, header_lines};
use super::entry::{Content, EntryKind, Metadata, SortEntry, WalPosition};
use super::pairing::Pairing;
use super::schemas::Schemas;
use super::sort::Sorter;
use super::subjects::Subjects;

/// Collects the entries of all sides.
#[derive(Default)]
pub(super) struct Collector {
    /// The entries, by the digest of their id.
    pub(super) entries: Sorter,
    /// The JSON Schemas that payloads are validated against, if any were given.
    pub(super) schemas: Option<Schemas>,
    /// The messages by subject, if the stream has a limit for each subject.
    pub(super) subjects: Option<Subjects>,
    /// Whether the messages come from another relay, which has its own subjects and headers, and formats JSON
    /// differently.
    pub(super) other_relay: bool,
    /// Whether the relay's own stream begins with the messages of a previous relay, which formatted JSON in its own
    /// way.
    pub(super) follows_other_relay: bool,
    /// Whether the subjects and headers of another relay's messages are compared with those that waljet would send.
    pub(super) compares_metadata: bool,
    /// Whether the messages still have the subjects to which they were published. A stream can transform them.
    pub(super) has_subjects: bool,
    /// Whether payloads are inside CloudEvents.
    pub(super) structured: bool,
    /// Where templates put the commit time, which a row does not know.
    pub(super) commit_times: CommitTimes,
    /// The database histories (cluster and timeline) from which the messages come.
    pub(super) histories: Vec<History>,
    /// Finds the rows of another relay's messages that have no id header.
    pub(super) pairing: Pairing,
    /// The number of messages that have no event id.
    pub(super) without_id: u64,
}

/// The headers that describe the event of a message.
#[derive(Default)]
struct EventHeaders<'a> {
    id: Option<&'a str>,
    /// The id of the original event, if the message is a copy from a replay.
    copy_of: Option<&'a str>,
    position: Option<Position>,
    commit_time: Option<&'a str>,
    /// Whether the event was published by the retry of a dead letter.
    retried: bool,
    aggregate_type: Option<&'a str>,
    event_type: Option<&'a str>,
    version: Option<&'a str>,
}

impl Collector {
    /// Adds a row. `table` is the index of its table in the configuration.
    pub(super) fn row(&mut self, table: u32, row: ScannedRow) -> Result<(), Fault> {
        let only_id = |id| SortEntry { id, ..SortEntry::default() };
        if let AssemblerStep::Event(message) = &row.step
            && self.other_relay
        {
            let body = digest::of_json(&self.commit_times.blank_body(self.data(&message.payload)));
            self.pairing.add_row(message, body)?;
        }
        let (kind, entry) = match row.step {
            AssemblerStep::Event(message) if row.selected => (EntryKind::Row, self.expected_entry(&message)),
            AssemblerStep::Event(message) => (EntryKind::OtherRow, only_id(message.id.to_string())),
            AssemblerStep::Dropped(id) => (EntryKind::DroppedRow, only_id(id)),
            AssemblerStep::Refused(event) => (
                EntryKind::RefusedRow,
                only_id(String::from_utf8_lossy(&event.raw.id.unwrap_or_default()).into_owned()),
            ),
            _ => return Ok(()),
        };
        // A row that is not selected, such as one outside the time span, only explains why its message exists.
        let kind = if row.selected { kind } else { EntryKind::OtherRow };
        self.push(&SortEntry {
            kind: kind.into(),
            table,
            sequence: row.sequence,
            time: row.created_at.map(|at| at.0),
            ..entry
        })
    }

    /// Returns the part of a body that is compared as the payload.
    fn data<'a>(&self, body: &'a [u8]) -> &'a [u8] {
        if self.structured { HeaderDigest::default().open_envelope(body) } else { body }
    }

    /// Returns the entry for the message that a row should have.
    fn expected_entry(&self, message: &OutboundMessage) -> SortEntry {
        let (mut digest, block) = (HeaderDigest::default(), self.commit_times.blank_headers(message.headers.as_str()));
        header_lines(&block).for_each(|(name, value)| digest.add(name, value));
        let data = if self.structured { digest.open_envelope(&message.payload) } else { &message.payload };
        // Validate here too, not only in `message`: the row always has the schema's version, but the header is
        // optional.
        let violation = self.schemas.as_ref().and_then(|schemas| {
            let row = message.row.columns();
            let text = |bytes| std::str::from_utf8(bytes).ok();
            schemas.violation(
                (text(row.aggregate_type?)?, text(row.event_type?)?),
                row.schema_version.and_then(text),
                data,
            )
        });
        let subject = Some(message.subject.as_str().as_bytes());
        let content = self.content(data, Some((subject, digest)));
        SortEntry {
            id: String::from(&*message.id),
            metadata: self.compares_metadata.then(|| Metadata::new(subject, &block)),
            key: digest::of(message.key),
            subject: self.subjects.as_ref().map_or(0, |_| digest::of(message.subject.as_str().as_bytes())),
            content: Some(content),
            violation,
            ..SortEntry::default()
        }
    }

    /// Adds a message. One without an event id is only counted, unless it is from another relay.
    pub(super) fn message(&mut self, message: &StreamMessage<'_>) -> Result<(), Fault> {
        let subject = message.subject.filter(|_| self.has_subjects);
        let stored_at = message.stored_at;
        let block =
            std::str::from_utf8(message.headers).map_or_else(|_| String::from_utf8_lossy(message.headers), Into::into);
        let block = self.commit_times.blank_headers(&block);
        let (mut event, mut digest) = (EventHeaders::default(), HeaderDigest::default());
        for (name, value) in header_lines(&block) {
            digest.add(name, value);
            match name {
                headers::MSG_ID => event.id = Some(value),
                headers::REPLAY_ID => event.copy_of = Some(value),
                headers::POSITION => event.position = value.parse().ok(),
                headers::COMMIT_TIME => event.commit_time = Some(value),
                headers::DEAD_LETTER => event.retried = value == "retry",
                headers::AGGREGATE_TYPE => event.aggregate_type = Some(value),
                headers::EVENT_TYPE => event.event_type = Some(value),
                // This header has the complete type in one value, without a separate aggregate type.
                headers::WHOLE_TYPE => (event.aggregate_type, event.event_type) = (Some(""), Some(value)),
                headers::SCHEMA_VERSION => event.version = Some(value),
                _ => {}
            }
        }
        if let (Some(subjects), Some(subject)) = (&mut self.subjects, subject) {
            // This time is later compared with rows' times. The database's clock may be ahead of the NATS server's, so
            // take the later of the two.
            let time = stored_at.max(event.commit_time.and_then(headers::parse_commit_time));
            subjects.message(digest::of(subject), message.sequence, time.map(|at| at.0))?;
        }
        let (kind, id) = match (event.copy_of, self.event_id(&event, &block)) {
            (Some(id), _) => (EntryKind::Copy, headers::decoded(id)),
            (None, Some(id)) => (if event.retried { EntryKind::Retried } else { EntryKind::Message }, id),
            (None, None) if self.other_relay => {
                (EntryKind::Message, self.pairing.id_in(&block, message.payload).unwrap_or_default().into())
            }
            (None, None) => {
                self.without_id += 1;
                return Ok(());
            }
        };
        let data = if self.structured { digest.open_envelope(message.payload) } else { message.payload };
        let violation = self.schemas.as_ref().and_then(|schemas| {
            let types = (headers::decoded(event.aggregate_type?), headers::decoded(event.event_type?));
            schemas.violation((&types.0, &types.1), event.version, data)
        });
        let history = event.position.map(|position| position.history);
        self.histories.extend(history.filter(|history| !self.histories.contains(history)));
        let position = event.position.map(|position| WalPosition {
            history: digest::of(position.history) as u32,
            commit_lsn: position.commit_lsn.0,
            ordinal: position.ordinal,
            from_table: position.is_from_table(),
        });
        // Whether another relay has published the message.
        let is_foreign = kind != EntryKind::Copy && (self.other_relay || position.is_none());
        // A message without `Nats-Msg-Id` is from a previous relay, which formats JSON differently. Its content can be
        // compared only if payloads are compared as JSON documents.
        let is_comparable = event.id.is_some() || self.compares_json();
        let entry = SortEntry {
            id: id.into_owned(),
            kind: kind.into(),
            sequence: i64::try_from(message.sequence).ok(),
            time: stored_at.map(|at| at.0),
            // A message without a position comes from a replay or another publisher, which choose their own subjects
            // and headers.
            content: is_comparable.then(|| self.content(data, position.map(|_| (subject, digest)))),
            metadata: (self.compares_metadata && is_foreign).then(|| Metadata::new(subject, &block)),
            position,
            violation,
            ..SortEntry::default()
        };
        match entry.content {
            Some(content) if self.other_relay && entry.id.is_empty() => {
                self.pairing.add_message(&entry, content.payload)
            }
            _ => self.push(&entry),
        }
    }

    /// Adds the messages without an id whose body identifies their row, and counts the others. Call this last.
    pub(super) fn pair_by_body(&mut self, reporter: &dyn Reporter) -> Result<(), Fault> {
        if self.other_relay {
            let pairing = std::mem::take(&mut self.pairing);
            self.without_id += pairing.finish(&mut *reporter.begin("pairing messages"), |entry| self.push(&entry))?;
        }
        Ok(())
    }

    /// Finds the event id of a message. That of another relay may be in one of several headers.
    fn event_id<'a>(&self, event: &EventHeaders<'a>, block: &'a str) -> Option<Cow<'a, str>> {
        if event.position.is_some() {
            return event.id.map(headers::decoded);
        }
        let header = |name: &str| match name {
            headers::MSG_ID => event.id,
            _ => header_lines(block).find(|(found, _)| *found == name).map(|(_, value)| value),
        };
        // An ambiguous id may belong to something else. Accept it only with `--against`, by which the user says that
        // the messages are those of the rows.
        ForeignId::find(header).filter(|found| self.compares_json() || !found.is_ambiguous).map(|found| found.id)
    }

    /// Returns whether payloads are compared as JSON documents, because another relay may have written them.
    fn compares_json(&self) -> bool {
        self.other_relay || self.compares_metadata
    }

    /// Adds a reason why an event may be absent or different.
    pub(super) fn reason(&mut self, kind: EntryKind, id: &str, time: Timestamp) -> Result<(), Fault> {
        self.push(&SortEntry { id: id.to_owned(), kind: kind.into(), time: Some(time.0), ..SortEntry::default() })
    }

    /// Computes the digests that are compared. For another relay, only the payload counts.
    fn content(&self, data: &[u8], subject_and_headers: Option<(Option<&[u8]>, HeaderDigest)>) -> Content {
        let data = &*self.commit_times.blank_body(data);
        let payload =
            if self.compares_json() || self.follows_other_relay { digest::of_json(data) } else { digest::of(data) };
        match subject_and_headers.filter(|_| !self.other_relay) {
            Some((subject, headers)) => Content {
                payload,
                subject: subject.map(|subject| digest::of(subject) as u32),
                headers: Some(headers.required as u32),
                optional_headers: headers.optional,
            },
            None => Content { payload, ..Content::default() },
        }
    }

    fn push(&mut self, entry: &SortEntry) -> Result<(), Fault> {
        // The sort key is a 128-bit digest of the id, made of two salted 64-bit hashes, so that ids do not collide.
        let half = |salt: u8| u128::from(digest::of((salt, &entry.id)));
        self.entries.push(half(1) << 64 | half(2), entry)
    }
}
