//! The stored form of a dead letter (an event that the relay could not publish) in the JetStream bucket: a JSON record
//! for listings, and the event itself as a binary block, which is split over separate keys.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use serde::{Deserialize, Serialize};
use waljet_event::{History, Lsn, OrderingKey, Position, Timestamp, headers};
use waljet_pipeline::dead_letter::{DeadLetterRecord, HistoryEntry};
use waljet_pipeline::{DeadLetter, DeadLetterOutcome, DeadLetterState, OpenDeadLetter, RawEvent};

/// The maximum number of characters of each field in a listing.
const MAX_LISTED_CHARS: usize = 1024;

/// A dead letter without its event. Times are microseconds since 1970.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct StoredDeadLetter {
    pub(super) state: DeadLetterState,
    /// Whether it is still unresolved: the relay has neither published it nor carried out a discard.
    pub(super) open: bool,
    pub(super) reason: String,
    pub(super) error: String,
    pub(super) attempts: u32,
    /// When it became a dead letter.
    pub(super) at: i64,
    /// When it was last changed.
    pub(super) last_at: i64,
    pub(super) position: String,
    pub(super) commit_time: i64,
    /// The ordering key, untruncated: aggregate type and aggregate id.
    pub(super) key: Option<[String; 2]>,
    /// The table's part of that key, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) key_scope: Option<String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) table: Option<String>,
    pub(super) event_id: Option<String>,
    pub(super) aggregate_type: Option<String>,
    pub(super) aggregate_id: Option<String>,
    pub(super) event_type: Option<String>,
    pub(super) tenant_id: Option<String>,
    pub(super) schema_version: Option<String>,
    pub(super) payload_bytes: Option<u64>,
    pub(super) size: usize,
    pub(super) event: Parts,
    pub(super) subject: Option<String>,
    /// The stream's last sequence before the event was sent; `None` if it was not sent, or was rejected.
    pub(super) sent_after: Option<u64>,
    /// The stream sequence at which a retry has stored it.
    pub(super) sequence: Option<u64>,
    pub(super) history: Vec<HistoryEntry>,
}

/// The location of a dead letter's event.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Parts {
    /// The name of the current version: each edit creates a new one.
    pub(super) version: String,
    pub(super) parts: u32,
}

impl StoredDeadLetter {
    pub(super) fn new(letter: &DeadLetter, event: Parts) -> Self {
        let mut record = Self {
            state: letter.state,
            open: true,
            reason: letter.reason.clone(),
            error: letter.error.clone(),
            attempts: letter.attempts,
            at: letter.at.unix_micros(),
            last_at: letter.at.unix_micros(),
            position: letter.position.to_string(),
            commit_time: letter.commit_time.unix_micros(),
            event,
            subject: letter.subject.clone(),
            sent_after: letter.sent_after,
            ..Self::default()
        };
        record.set_listed_fields(&letter.event);
        record
    }

    /// Copies the fields of `event` that listings show.
    pub(super) fn set_listed_fields(&mut self, event: &RawEvent) {
        let whole = |value: &Option<Bytes>| Some(std::str::from_utf8(value.as_ref()?).ok()?.to_owned());
        let shown = |value: &Option<Bytes>| {
            value
                .as_ref()
                .map(|value| String::from_utf8_lossy(value).chars().take(MAX_LISTED_CHARS).collect::<String>())
        };
        self.key = event.key().and_then(|_| Some([whole(&event.aggregate_type)?, whole(&event.aggregate_id)?]));
        (self.key_scope, self.table) = (event.key_scope(), event.table());
        self.event_id = shown(&event.id);
        self.aggregate_type = shown(&event.aggregate_type);
        self.aggregate_id = shown(&event.aggregate_id);
        self.event_type = shown(&event.event_type);
        self.tenant_id = shown(&event.tenant_id);
        self.schema_version = shown(&event.schema_version);
        self.payload_bytes = event.payload.as_ref().map(|payload| payload.len() as u64);
        self.size = event.size();
    }

    /// Returns JSON that fits into one message. Only long texts can exceed that size. Then the changes of edits are
    /// omitted first, and after that the ordering key; an event with such a key is too large to be published anyway.
    pub(super) fn to_json(&self, max_size: usize) -> Bytes {
        let json = |record: &Self| Bytes::from(serde_json::to_vec(record).unwrap_or_default());
        let whole = json(self);
        if whole.len() <= max_size {
            return whole;
        }
        let mut short = self.clone();
        short.history.iter_mut().for_each(|entry| entry.changes.clear());
        let shorter = json(&short);
        if shorter.len() <= max_size {
            return shorter;
        }
        json(&Self { key: None, ..short })
    }

    /// Returns the commit LSN, ordinal and commit time, which together identify the event.
    pub(super) fn event_identity(&self) -> Option<(Lsn, u64, Timestamp)> {
        let Position { commit_lsn, ordinal, .. } = self.position.parse().ok()?;
        Some((commit_lsn, ordinal, Timestamp::from_unix_micros(self.commit_time)))
    }

    /// Returns whether an operator has made a decision that is not executed yet.
    pub(super) fn has_pending_decision(&self) -> bool {
        matches!(self.state, DeadLetterState::Retry | DeadLetterState::Discarded)
    }

    pub(super) fn open_letter(&self, number: u64) -> OpenDeadLetter {
        OpenDeadLetter {
            number,
            key: self.key.as_ref().map(|[kind, id]| OrderingKey::of(kind, id).within(self.key_scope.as_deref())),
            state: self.state,
            reason: self.reason.clone(),
            size: self.size,
        }
    }

    /// Combines the record with its event.
    pub(super) fn with_event(&self, event: RawEvent) -> DeadLetter {
        let unknown_position =
            Position { history: History { system_id: 0, timeline: 0 }, commit_lsn: Lsn::ZERO, ordinal: 0 };
        DeadLetter {
            position: self.position.parse().unwrap_or(unknown_position),
            commit_time: Timestamp::from_unix_micros(self.commit_time),
            event,
            subject: self.subject.clone(),
            state: self.state,
            reason: self.reason.clone(),
            error: self.error.clone(),
            attempts: self.attempts,
            at: Timestamp::from_unix_micros(self.at),
            sent_after: self.sent_after,
        }
    }

    /// Returns the data for a list. Its event has neither payload nor headers.
    pub(super) fn summary(&self, number: u64) -> DeadLetterRecord {
        let bytes = |text: &Option<String>| text.clone().map(Bytes::from);
        let event = RawEvent {
            id: bytes(&self.event_id),
            aggregate_type: bytes(&self.aggregate_type),
            aggregate_id: bytes(&self.aggregate_id),
            event_type: bytes(&self.event_type),
            tenant_id: bytes(&self.tenant_id),
            schema_version: bytes(&self.schema_version),
            context: self.table.as_deref().map(RawEvent::context_of),
            ..RawEvent::default()
        };
        DeadLetterRecord {
            number,
            letter: self.with_event(event),
            payload_bytes: self.payload_bytes,
            last_at: Timestamp::from_unix_micros(self.last_at),
            sequence: self.sequence,
            history: self.history.clone(),
        }
    }

    /// Applies the outcome of a retry or a discard. Returns `false` if this failed retry was already recorded.
    pub(super) fn settle(&mut self, outcome: &DeadLetterOutcome, now: Timestamp) -> bool {
        if matches!(outcome, DeadLetterOutcome::Refused { .. }) && (self.sent_after.is_none() || !self.open) {
            return false;
        }
        self.last_at = now.unix_micros();
        match outcome {
            DeadLetterOutcome::Stored(sequence) => {
                (self.state, self.open, self.sequence) = (DeadLetterState::Stored, false, *sequence);
            }
            // Close it only if the operator's decision is still to discard it.
            DeadLetterOutcome::Discarded => self.open &= self.state != DeadLetterState::Discarded,
            DeadLetterOutcome::Refused { code, error } => {
                // A dead letter that an operator has discarded meanwhile stays discarded.
                if self.state != DeadLetterState::Discarded {
                    self.state = DeadLetterState::Dead;
                }
                (self.reason, self.error, self.sent_after) = (code.name().to_owned(), error.clone(), None);
                self.attempts += 1;
                self.history.push(HistoryEntry {
                    at: headers::commit_time(now).unwrap_or_default(),
                    by: "waljet run".to_owned(),
                    did: "refused".to_owned(),
                    reason: Some(code.name().to_owned()),
                    changes: Vec::new(),
                });
            }
        }
        true
    }
}

/// Marks a field that is NULL.
const NULL: u64 = u64::MAX;

/// Writes an event as one block of bytes: each field after its length. The block comes in parts of at most `size`
/// bytes, one at a time, so that a large event is not in memory twice.
pub(super) fn join(event: &RawEvent, size: usize) -> impl Iterator<Item = Bytes> + Send {
    let mut pieces = Vec::new();
    for field in fields(event.clone()) {
        let length = field.as_ref().map_or(NULL, |value| value.len() as u64);
        pieces.push(Bytes::copy_from_slice(&length.to_be_bytes()));
        pieces.extend(field);
    }
    std::iter::from_fn(move || {
        let mut part = BytesMut::new();
        for piece in &mut pieces {
            let taken = piece.len().min(size - part.len());
            part.put(piece.split_to(taken));
        }
        (!part.is_empty()).then(|| part.freeze())
    })
}

/// Parses the result of [`join`].
pub(super) fn split(all: &Bytes) -> Option<RawEvent> {
    let mut rest = all.clone();
    // Reads one field: `None` if the data is truncated, and `Some(None)` if the field is NULL.
    let mut next = || {
        let size = if rest.len() >= 8 { rest.get_u64() } else { return None };
        if size == NULL {
            return Some(None);
        }
        let size = usize::try_from(size).ok().filter(|size| *size <= rest.len())?;
        Some(Some(rest.split_to(size)))
    };
    Some(RawEvent {
        id: next()?,
        aggregate_type: next()?,
        aggregate_id: next()?,
        event_type: next()?,
        headers: next()?,
        tenant_id: next()?,
        schema_version: next()?,
        context: next()?,
        payload: next()?,
    })
}

fn fields(event: RawEvent) -> [Option<Bytes>; 9] {
    let RawEvent { id, aggregate_type, aggregate_id, event_type, headers, tenant_id, schema_version, context, payload } =
        event;
    [id, aggregate_type, aggregate_id, event_type, headers, tenant_id, schema_version, context, payload]
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use waljet_pipeline::dead_letter::FieldChange;

    use super::*;

    #[test]
    fn a_record_with_any_content_fits_into_a_message() {
        let letter = DeadLetter {
            position: "1:1:0/10:0".parse().expect("a position"),
            commit_time: Timestamp(0),
            event: RawEvent {
                aggregate_type: Some("a".into()),
                aggregate_id: Some("x".repeat(100_000).into()),
                ..RawEvent::default()
            },
            subject: None,
            state: DeadLetterState::Dead,
            reason: String::new(),
            error: String::new(),
            attempts: 0,
            at: Timestamp(0),
            sent_after: None,
        };
        let mut record = StoredDeadLetter::new(&letter, Parts { version: "v".into(), parts: 1 });
        let read = |max_size| {
            let json = record.to_json(max_size);
            assert!(json.len() <= max_size, "{} bytes", json.len());
            serde_json::from_slice::<StoredDeadLetter>(&json).expect("a record")
        };
        assert_eq!(read(200_000), record);
        assert_eq!(read(90_000), StoredDeadLetter { key: None, ..record.clone() });
        let change = FieldChange { field: "headers".into(), before: None, after: Some("y".repeat(100_000)) };
        record.history.push(HistoryEntry { by: "me".into(), changes: vec![change], ..HistoryEntry::default() });
        let json = record.to_json(150_000);
        let short: StoredDeadLetter = serde_json::from_slice(&json).expect("a record");
        assert!(short.key.is_some() && short.history[0].by == "me" && json.len() <= 150_000);
    }

    fn any_event() -> impl Strategy<Value = RawEvent> {
        prop::array::uniform9(any::<Option<Vec<u8>>>()).prop_map(|fields| {
            let [id, aggregate_type, aggregate_id, event_type, headers, tenant_id, schema_version, context, payload] =
                fields.map(|field| field.map(Bytes::from));
            RawEvent {
                id,
                aggregate_type,
                aggregate_id,
                event_type,
                headers,
                tenant_id,
                schema_version,
                context,
                payload,
            }
        })
    }

    proptest! {
        #[test]
        fn an_event_survives_writing_and_reading(event in any_event()) {
            prop_assert_eq!(split(&join(&event, 7).flatten().collect()), Some(event));
        }

        #[test]
        fn bytes_that_are_not_an_event_are_detected(all in any::<Vec<u8>>()) {
            // Their first eight bytes are a length far beyond their end.
            prop_assert_eq!(split(&all.into()), None);
        }

        #[test]
        fn an_event_whose_end_is_missing_is_detected(event in any_event()) {
            let all: Bytes = join(&event, 1024).flatten().collect();
            for end in 0..all.len() {
                prop_assert_eq!(split(&all.slice(..end)), None, "{} of {} bytes", end, all.len());
            }
        }
    }
}
