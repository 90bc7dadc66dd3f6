//! The waiting events of a consumer or a target in the form of the relay's dead letters, so that the same commands work
//! on all.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use waljet_event::{History, Lsn, Position, headers};
use waljet_fault::{Code, Fault};
use waljet_job::halt;
use waljet_pipeline::dead_letter::{Change, DeadLetterRecord, Edit, HistoryEntry};
use waljet_pipeline::{DeadLetter, RawEvent};
use waljet_postgres::consumers::WaitingEvent;

use crate::error::DEAD_LETTER;

/// The fields that can be edited, with their headers. The id and the aggregate decide about duplicates and order, so
/// they stay.
const EDITABLE: [(&str, &str); 3] = [
    ("event_type", headers::EVENT_TYPE),
    ("tenant_id", headers::TENANT_ID),
    ("schema_version", headers::SCHEMA_VERSION),
];

/// The position of a message that waljet has not published.
const NO_POSITION: Position =
    Position { history: History { system_id: 0, timeline: 0 }, commit_lsn: Lsn::ZERO, ordinal: 0 };

/// How the crate stores a message, except its payload.
#[derive(Debug, Default, Serialize, Deserialize)]
struct Head {
    id: String,
    subject: String,
    headers: Vec<(String, String)>,
}

impl Head {
    /// A row that cannot be read is listed without values, so that it can be discarded.
    fn of(event: &WaitingEvent) -> Self {
        serde_json::from_slice(&event.head).unwrap_or_default()
    }

    fn header(&self, wanted: &str) -> Option<String> {
        self.headers.iter().find(|(name, _)| name == wanted).map(|(_, value)| headers::decoded(value).into_owned())
    }

    /// Returns the headers that are not shown as fields. `dead_letter.redact` knows the others by the names of their
    /// fields only.
    fn other_headers(&self) -> Value {
        let is_field = |name: &str| {
            [headers::MSG_ID, headers::REPLAY_ID, headers::AGGREGATE_TYPE, headers::AGGREGATE_ID].contains(&name)
                || name == headers::OWN_TENANT_ID
                || EDITABLE.iter().any(|(_, header)| *header == name)
        };
        let others = self.headers.iter().filter(|(name, _)| !is_field(name));
        others.map(|(name, value)| (name.clone(), headers::decoded(value).into_owned())).collect()
    }
}

pub(crate) fn record(waiting: WaitingEvent, code: Code) -> DeadLetterRecord {
    let head = Head::of(&waiting);
    let field = |name| head.header(name).map(Bytes::from);
    let event = RawEvent {
        id: Some(head.id.clone().into()),
        aggregate_type: field(headers::AGGREGATE_TYPE),
        aggregate_id: field(headers::AGGREGATE_ID),
        event_type: field(headers::EVENT_TYPE),
        tenant_id: field(headers::TENANT_ID),
        schema_version: field(headers::SCHEMA_VERSION),
        headers: Some(head.other_headers().to_string().into()),
        ..RawEvent::default()
    };
    let commit_time = head.header(headers::COMMIT_TIME).and_then(|time| headers::parse_commit_time(&time));
    let letter = DeadLetter {
        position: head.header(headers::POSITION).and_then(|text| text.parse().ok()).unwrap_or(NO_POSITION),
        commit_time: commit_time.unwrap_or(waiting.stored_at),
        event,
        subject: Some(head.subject),
        state: waiting.state,
        reason: code.name().to_owned(),
        error: waiting.error.unwrap_or_else(|| "an earlier event of its aggregate has failed".to_owned()),
        attempts: waiting.attempts,
        at: waiting.stored_at,
        sent_after: None,
    };
    let WaitingEvent { number, payload_bytes, changed_at, sequence, history, .. } = waiting;
    DeadLetterRecord { number, letter, payload_bytes, last_at: changed_at, sequence, history }
}

/// Returns the head of an edited copy, and adds the changes to the entry. The stream keeps the original.
pub(crate) fn edited_head(before: &WaitingEvent, edit: &Edit, entry: &mut HistoryEntry) -> Result<Vec<u8>, Fault> {
    let mut head = Head::of(before);
    for (field, value) in &edit.fields {
        let Some((_, header)) = EDITABLE.iter().find(|(name, _)| name == field) else {
            let fault = halt(DEAD_LETTER, format!("field {field} of this dead letter cannot be edited"));
            return Err(fault.hint("you can edit the payload, the subject, event_type, tenant_id and schema_version"));
        };
        if value.as_ref().is_some_and(|value| value.contains(char::is_control)) {
            return Err(halt(DEAD_LETTER, format!("expected a value without control characters for field {field}")));
        }
        entry.changes.push(Change { field: field.clone(), before: head.header(header), after: value.clone() });
        // The column's value would have priority over the edited tenant.
        let is_outdated =
            |name: &str| name == *header || name == headers::OWN_TENANT_ID && *header == headers::TENANT_ID;
        head.headers.retain(|(name, _)| !is_outdated(name));
        head.headers.extend(value.iter().map(|value| ((*header).to_owned(), headers::encoded(value).into_owned())));
    }
    if let Some(subject) = &edit.subject {
        if subject.is_empty() {
            return Err(halt(DEAD_LETTER, "--subject is empty, expected a subject: only the relay has a route"));
        }
        let before = Some(std::mem::replace(&mut head.subject, subject.clone()));
        entry.changes.push(Change { field: "subject".to_owned(), before, after: Some(subject.clone()) });
    }
    // A structure of texts always has a JSON form.
    Ok(serde_json::to_vec(&head).unwrap_or_default())
}
