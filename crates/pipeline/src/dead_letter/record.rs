//! A dead letter (an event that cannot be published) as an operator sees it, and what an operator can do with it: edit,
//! retry or discard.

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use waljet_event::Timestamp;

use super::{DeadLetter, DeadLetterState};
use crate::RawEvent;

/// A dead letter with everything that is stored about it, except the payload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadLetterRecord {
    /// The number of the dead letter.
    pub number: u64,
    /// The event, and why it became a dead letter.
    pub letter: DeadLetter,
    /// The size of the payload; `None` if that is SQL NULL.
    pub payload_bytes: Option<u64>,
    /// When it was last changed.
    pub last_at: Timestamp,
    /// The event's sequence in the stream, once it is published.
    pub sequence: Option<u64>,
    /// The audit trail of edits and decisions, oldest first.
    pub history: Vec<HistoryEntry>,
}

impl DeadLetterRecord {
    /// Returns whether an operator has edited it, so that it differs from its row.
    #[must_use]
    pub fn is_edited(&self) -> bool {
        self.history.iter().any(|entry| entry.did == "edit")
    }
}

/// Which dead letters to read.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// The dead letters that are not settled: neither published nor finally discarded.
    Open,
    /// All.
    All,
    /// The dead letters with these numbers.
    These(Vec<u64>),
}

/// One entry in the history of a dead letter.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryEntry {
    /// When: RFC 3339, UTC.
    pub at: String,
    /// Who did it.
    pub by: String,
    /// `edit`, `retry` or `discard`; `refused` if a retry failed.
    pub did: String,
    /// The reason that was given.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// What an edit changed, except the payload: its versions are stored separately.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<FieldChange>,
}

impl HistoryEntry {
    /// Returns the JSON form.
    #[must_use]
    pub fn to_json(&self) -> String {
        // A structure of texts always has a JSON form.
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Reads a history: a JSON array of entries.
    #[must_use]
    pub fn history(json: &str) -> Vec<Self> {
        serde_json::from_str(json).unwrap_or_default()
    }
}

/// A value that an edit changed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FieldChange {
    /// The name of the field.
    pub field: String,
    /// The old value; `None` for NULL.
    pub before: Option<String>,
    /// The new value.
    pub after: Option<String>,
}

/// The text fields of an event, with the column names of the table that `waljet init` creates.
pub const TEXT_FIELDS: [&str; 8] =
    ["id", "aggregate_type", "aggregate_id", "event_type", "headers", "tenant_id", "schema_version", "context"];

/// In an edit, this prefix and a column's name stand for an additional column, which the event's context holds.
pub const COLUMN_FIELD: &str = "column.";

/// The changes that an operator requests.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Edit {
    /// Text fields and [additional columns](COLUMN_FIELD), by name; `None` for NULL.
    pub fields: Vec<(String, Option<String>)>,
    /// The subject, instead of the route's; with an empty one, the route decides again.
    pub subject: Option<String>,
    /// The payload; `Some(None)` for NULL.
    pub payload: Option<Option<Bytes>>,
}

impl Edit {
    /// Changes a dead letter, and returns the changed values. Ignores unknown fields.
    pub fn apply(&self, letter: &mut DeadLetter) -> Vec<FieldChange> {
        let mut changes = Vec::new();
        let mut add_if_changed = |field: &str, before: Option<String>, after: &Option<String>| {
            if before != *after {
                changes.push(FieldChange { field: field.to_owned(), before, after: after.clone() });
            }
        };
        for (name, value) in &self.fields {
            if let Some(column) = name.strip_prefix(COLUMN_FIELD) {
                add_if_changed(name, letter.event.set_column(column, value.as_deref()), value);
            }
            let Some(field) = letter.event.text_field(name) else { continue };
            let before = field.as_ref().map(|value| String::from_utf8_lossy(value).into_owned());
            *field = value.clone().map(Bytes::from);
            add_if_changed(name, before, value);
        }
        if let Some(subject) = &self.subject {
            let after = (!subject.is_empty()).then(|| subject.clone());
            add_if_changed("subject", std::mem::replace(&mut letter.subject, after.clone()), &after);
        }
        if let Some(payload) = &self.payload {
            letter.event.payload.clone_from(payload);
        }
        changes
    }
}

impl<T> RawEvent<T> {
    /// Returns a text field by its name, one of [`TEXT_FIELDS`].
    pub(crate) fn text_field(&mut self, name: &str) -> Option<&mut Option<T>> {
        Some(match name {
            "id" => &mut self.id,
            "aggregate_type" => &mut self.aggregate_type,
            "aggregate_id" => &mut self.aggregate_id,
            "event_type" => &mut self.event_type,
            "headers" => &mut self.headers,
            "tenant_id" => &mut self.tenant_id,
            "schema_version" => &mut self.schema_version,
            "context" => &mut self.context,
            _ => return None,
        })
    }
}

/// The decision of an operator about a dead letter.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Retry it.
    Retry,
    /// Discard it.
    Discard,
}

impl Decision {
    /// Returns the name that the history uses.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Retry => "retry",
            Self::Discard => "discard",
        }
    }

    /// Returns the new state of a dead letter; `None` if this decision is not possible in the given state.
    #[must_use]
    pub fn from(self, state: DeadLetterState) -> Option<DeadLetterState> {
        match (self, state) {
            (Self::Retry, DeadLetterState::Dead) => Some(DeadLetterState::Retry),
            (Self::Discard, DeadLetterState::Dead | DeadLetterState::Parked | DeadLetterState::Retry) => {
                Some(DeadLetterState::Discarded)
            }
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use waljet_event::Timestamp;

    use super::*;

    #[test]
    fn an_edit_changes_the_named_fields_and_returns_the_old_values() {
        let mut letter = DeadLetter {
            position: "1:1:0/10:0".parse().unwrap(),
            commit_time: Timestamp(0),
            event: RawEvent { event_type: Some("a\nb".into()), ..RawEvent::default() },
            subject: None,
            state: DeadLetterState::Dead,
            reason: "control-character".into(),
            error: String::new(),
            attempts: 0,
            at: Timestamp(0),
            sent_after: None,
        };
        let fields = vec![("event_type".into(), Some("ab".into())), ("tenant_id".into(), None), ("other".into(), None)];
        let edit = Edit { fields, subject: Some("outbox.x".into()), payload: Some(None) };
        let changes = edit.apply(&mut letter);
        let change = |field: &str, before: Option<&str>, after: Option<&str>| FieldChange {
            field: field.into(),
            before: before.map(Into::into),
            after: after.map(Into::into),
        };
        let expected = [change("event_type", Some("a\nb"), Some("ab")), change("subject", None, Some("outbox.x"))];
        assert_eq!(changes, expected);
        assert_eq!(letter.event.event_type.as_deref(), Some(&b"ab"[..]));
        let back = Edit { subject: Some(String::new()), ..Edit::default() };
        assert_eq!(back.apply(&mut letter), [change("subject", Some("outbox.x"), None)]);
    }

    #[test]
    fn only_open_dead_letters_can_be_retried_or_discarded() {
        let after = |decision: Decision| DeadLetterState::ALL.map(|state| decision.from(state));
        assert_eq!(after(Decision::Retry), [Some(DeadLetterState::Retry), None, None, None, None]);
        let gone = Some(DeadLetterState::Discarded);
        assert_eq!(after(Decision::Discard), [gone, gone, gone, None, None]);
    }
}
