//! Converts the waiting events of a consumer or webhook target to the relay's dead-letter format, so that the same
//! commands work for all three. Such an event is a database row, whose "head" column has the subject and the headers.

use std::borrow::Cow;

use bytes::Bytes;
use serde_json::Value;
use waljet_deliver::TargetRow;
use waljet_deliver::error::{PAUSED, REFUSED};
use waljet_event::{History, Lsn, Position, Timestamp, headers};
use waljet_fault::{Code, Fault};
use waljet_job::halt;
use waljet_pipeline::dead_letter::{DeadLetterRecord, Edit, FieldChange, HistoryEntry};
use waljet_pipeline::{DeadLetter, DeadLetterState, RawEvent};
use waljet_postgres::consumers::WaitingEvent;
use waljet_stream::{Event, StoredHead};

use crate::error::DEAD_LETTER;
use crate::history::SKIP;

/// The editable fields, with their headers. The id and the aggregate determine deduplication and order, so they cannot
/// be edited.
const EDITABLE: [(&str, &str); 3] = [
    ("event_type", headers::EVENT_TYPE),
    ("tenant_id", headers::TENANT_ID),
    ("schema_version", headers::SCHEMA_VERSION),
];

/// The position of a message that waljet has not published.
const NO_POSITION: Position =
    Position { history: History { system_id: 0, timeline: 0 }, commit_lsn: Lsn::ZERO, ordinal: 0 };

/// Parses the stored subject and headers. A malformed row gets empty values, so that it can be listed and discarded.
pub(super) fn head_of(waiting: &WaitingEvent) -> StoredHead {
    StoredHead::parse(&waiting.head).unwrap_or_default()
}

/// Returns the headers that are not shown as fields. The others must be left out: `dead_letter.redact` recognizes them
/// only by their field names, so they would appear unredacted here.
fn other_headers(event: &Event) -> Value {
    let is_field = |name: &str| {
        [headers::MSG_ID, headers::REPLAY_ID, headers::AGGREGATE_TYPE, headers::AGGREGATE_ID].contains(&name)
            || name == headers::OWN_TENANT_ID
            || EDITABLE.iter().any(|(_, header)| *header == name)
    };
    let others = event.sent_headers().filter(|(name, _)| !is_field(name));
    others.map(|(name, value)| (name, headers::decoded(value))).collect()
}

/// Converts a waiting event to a dead-letter record, with `code` as its reason.
pub(crate) fn record(waiting: WaitingEvent, code: Code) -> DeadLetterRecord {
    let stored = head_of(&waiting).with_payload(Bytes::new());
    let field = |value: Option<Cow<'_, str>>| value.map(|text| Bytes::from(text.into_owned()));
    let event = RawEvent {
        id: Some(stored.id().to_owned().into()),
        aggregate_type: field(stored.aggregate_type()),
        aggregate_id: field(stored.aggregate_id()),
        event_type: field(stored.event_type().or_else(|| stored.header(headers::WHOLE_TYPE))),
        tenant_id: field(stored.tenant_id()),
        schema_version: field(stored.header(headers::SCHEMA_VERSION)),
        headers: Some(other_headers(&stored).to_string().into()),
        ..RawEvent::default()
    };
    let is_skipped = waiting.history.last().is_some_and(|change| change.did == SKIP);
    let fallback_error =
        if is_skipped { "an operator has skipped it" } else { "an earlier event of its aggregate has failed" };
    let letter = DeadLetter {
        position: stored.header(headers::POSITION).and_then(|text| text.parse().ok()).unwrap_or(NO_POSITION),
        commit_time: stored.commit_time().map_or(waiting.stored_at, Timestamp),
        event,
        subject: Some(stored.subject().to_owned()),
        state: waiting.state,
        reason: code.name().to_owned(),
        error: waiting.error.unwrap_or_else(|| fallback_error.to_owned()),
        attempts: waiting.attempts,
        at: waiting.stored_at,
        sent_after: None,
    };
    let WaitingEvent { number, payload_bytes, changed_at, sequence, history, .. } = waiting;
    DeadLetterRecord { number, letter, payload_bytes, last_at: changed_at, sequence, history }
}

/// Like [`record`], for a target. A paused target also has waiting events that have not failed.
pub(super) fn record_of_target(waiting: WaitingEvent, target: &TargetRow) -> DeadLetterRecord {
    if target.paused && waiting.state == DeadLetterState::Parked {
        return record(WaitingEvent { error: Some("the target is paused".to_owned()), ..waiting }, PAUSED);
    }
    record(waiting, REFUSED)
}

/// Applies `edit` to the stored subject and headers, and returns the new head. Records each change in `entry`. The
/// message in the stream is not changed.
pub(crate) fn edited_head(before: &WaitingEvent, edit: &Edit, entry: &mut HistoryEntry) -> Result<Vec<u8>, Fault> {
    let mut head = head_of(before);
    for (field, value) in &edit.fields {
        let Some((_, header)) = EDITABLE.iter().find(|(name, _)| name == field) else {
            let fault = halt(DEAD_LETTER, format!("field {field} of this dead letter cannot be edited"));
            return Err(fault.hint("you can edit the payload, the subject, event_type, tenant_id and schema_version"));
        };
        if value.as_ref().is_some_and(|value| value.contains(char::is_control)) {
            return Err(halt(DEAD_LETTER, format!("expected a value without control characters for field {field}")));
        }
        let event = head.clone().with_payload(Bytes::new());
        let is_tenant = *header == headers::TENANT_ID;
        let before = if is_tenant { event.tenant_id() } else { event.header(header) };
        entry.changes.push(FieldChange {
            field: field.clone(),
            before: before.map(Cow::into_owned),
            after: value.clone(),
        });
        set_header(&mut head, header, value.as_deref());
        // If the event has the header of the tenant column, readers prefer that one, so update it too. It stays
        // present but empty for an event without a tenant.
        if is_tenant && event.header(headers::OWN_TENANT_ID).is_some() {
            set_header(&mut head, headers::OWN_TENANT_ID, Some(value.as_deref().unwrap_or_default()));
        }
    }
    if let Some(subject) = &edit.subject {
        if subject.is_empty() {
            return Err(halt(
                DEAD_LETTER,
                "--subject is empty, expected a subject: only the relay has a route (route.subject) to \
                 derive one from",
            ));
        }
        let before = Some(std::mem::replace(&mut head.subject, subject.clone()));
        entry.changes.push(FieldChange { field: "subject".to_owned(), before, after: Some(subject.clone()) });
    }
    Ok(head.to_bytes())
}

/// Replaces all values of a header. `None` removes it.
fn set_header(head: &mut StoredHead, name: &str, value: Option<&str>) {
    head.headers.retain(|(other, _)| other != name);
    head.headers.extend(value.map(|value| (name.to_owned(), headers::encoded(value).into_owned())));
}
