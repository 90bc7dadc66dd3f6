//! `waljet dead-letters show`: reports one dead letter with its error and history, and redacts sensitive values.

use std::collections::BTreeMap;
use std::path::PathBuf;

use bytes::Bytes;
use serde::Serialize;
use waljet_dispatch::StoredTry;
use waljet_fault::{Fault, Hint, hint};
use waljet_jetstream::error::size_limit_hint;
use waljet_job::halt;
use waljet_job::units::human_bytes;
use waljet_pipeline::dead_letter::{COLUMN_FIELD, DeadLetterRecord, FieldChange, HistoryEntry};
use waljet_pipeline::error::{DUE_LATER, KEEP_POLLER, SAME_ID, same_id_hint};
use waljet_pipeline::{CloudEventMode, CloudEventOptions, DeadLetterState, EventError, preview};

use super::{DeadLetterBackend, DeadLetters, Summary};
use crate::error::DEAD_LETTER;
use crate::history::time_text;
use crate::redaction::HIDDEN;
use crate::{ExactJson, Operation, OperationOutcome};

/// Which dead letter is shown, and how much of it.
#[derive(Debug)]
pub struct ShowRequest {
    /// The number of the dead letter.
    pub number: u64,
    /// Whether the values of the payload, the headers and the columns are shown, except those that
    /// `dead_letter.redact` names.
    pub values: bool,
    /// A file to which the payload is written, with nothing hidden.
    pub save: Option<PathBuf>,
}

/// The full details of a dead letter.
#[derive(Debug, Serialize)]
pub struct Details {
    /// The fields that also appear in a list.
    #[serde(flatten)]
    pub summary: Summary,
    /// The subject that an edit has set.
    pub subject: Option<String>,
    /// The event's own headers.
    pub headers: Option<ExactJson>,
    /// The payload, if it was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<ExactJson>,
    /// The subject to which the event would be published now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub would_go_to: Option<String>,
    /// Why the event would be rejected again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub would_be_refused: Option<String>,
    /// The operators' actions on the dead letter, oldest first.
    pub history: Vec<HistoryEntry>,
    /// The most recent failed attempts of a consumer's handler, oldest first.
    pub last_tries: Vec<FailedTry>,
    /// The stack trace of the last error, if the client library reported one.
    pub stack: Option<String>,
}

/// A dead letter together with what an operator needs to fix it.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct ExplainedDeadLetter {
    /// The dead letter.
    #[serde(flatten)]
    pub details: Details,
    /// The columns that only templates, rules and headers use. `None` stands for NULL.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub columns: BTreeMap<String, Option<String>>,
    /// How to fix a dead letter of the relay.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub hint: Option<Hint>,
}

/// A failed attempt of a handler.
#[derive(Debug, Serialize)]
pub struct FailedTry {
    /// The attempt number that the handler saw. An attempt that does not count has the same number as the next one.
    pub attempt: u32,
    /// When the attempt failed.
    pub at: String,
    /// The error message.
    pub error: String,
}

impl DeadLetters<'_> {
    /// Reads one dead letter, and says how to fix it.
    pub fn explain(&self, ShowRequest { number, values, save }: ShowRequest) -> Operation<'_, ExplainedDeadLetter> {
        Box::pin(async move {
            let record = self.numbered(&[number]).await?.remove(&number).ok_or_else(|| self.store.missing(number))?;
            let payload = if values || save.is_some() { self.store.payload(number).await? } else { None };
            let mut saved = None;
            if let Some(file) = save {
                let missing = || halt(DEAD_LETTER, format!("dead letter {number} has no payload"));
                let payload = payload.as_ref().ok_or_else(missing)?;
                std::fs::write(&file, payload)
                    .map_err(|error| halt(DEAD_LETTER, format!("could not write {file:?}")).cause(error))?;
                saved = Some(format!("{} written to {}", human_bytes(payload.len() as u64), file.display()));
            }
            // For a dead letter of the relay: the subject that a retry would publish to, or why it would fail again.
            let retry_preview = match (&self.store, record.letter.state) {
                (DeadLetterBackend::Relay(_), DeadLetterState::Dead) => Some(self.preview(&record).await?),
                _ => None,
            };
            let hint = retry_preview.as_ref().map(|retry_preview| self.hint(&record, retry_preview.as_ref().err()));
            let mut columns = record.letter.event.further_columns();
            for (name, value) in &mut columns {
                let is_hidden = !values || self.redaction.hides(name);
                *value = value
                    .as_deref()
                    .map(|value| if is_hidden { HIDDEN.into() } else { self.redaction.text(value).into() });
            }
            let is_binary = values && payload.as_ref().is_some_and(|payload| str::from_utf8(payload).is_err());
            let remark = saved.or_else(|| is_binary.then(|| "--save FILE writes the payload".to_owned()));
            let attempts = self.store.last_tries(number).await?;
            let hidden = |text: &str| self.redaction.text(text).into_owned();
            let stack = attempts.last().and_then(|last| last.stack.as_deref()).map(hidden);
            let shown = |StoredTry { attempt, at, error, .. }| FailedTry { attempt, at, error: hidden(&error) };
            let details = Details {
                last_tries: attempts.into_iter().map(shown).collect(),
                stack,
                summary: self.summary(&record),
                headers: record.letter.event.headers.as_deref().map(|column| self.headers(column, values)),
                payload: payload.filter(|_| values).map(|payload| self.redaction.payload(&payload)),
                would_be_refused: retry_preview
                    .as_ref()
                    .and_then(|retry_preview| retry_preview.as_ref().err())
                    .map(ToString::to_string),
                would_go_to: retry_preview.and_then(Result::ok),
                subject: record.letter.subject,
                history: self.history(record.history, values),
            };
            Ok(OperationOutcome::of(ExplainedDeadLetter { details, columns, hint }).remarks(remark))
        })
    }

    /// Says how to fix a dead letter of the relay. Hints are not stored, so this one follows from the `error` that the
    /// current configuration finds, or else from the code of a rejection by NATS.
    fn hint(&self, record: &DeadLetterRecord, error: Option<&EventError>) -> Hint {
        let (number, reason) = (record.number, &record.letter.reason);
        let retry = self.store.command(&format!("retry {number}"));
        match (error, size_limit_hint(reason, &self.config.relay.stream.stream)) {
            (Some(error), _) => error.hint(),
            (None, Some(fix)) => hint!("{fix}; then run: {}", retry),
            (None, None) if reason == SAME_ID.name() => {
                hint!("{}; then run: {}", same_id_hint(&number.to_string()), retry)
            }
            (None, None) if reason == DUE_LATER.name() => hint!("{KEEP_POLLER}; to publish it at once: {}", retry),
            (None, None) => hint!("to publish it, run: {}", retry),
        }
    }

    /// Summarizes a dead letter with sensitive values redacted. The error is redacted only for a consumer, because only
    /// a handler's error message can contain event data.
    pub(super) fn summary(&self, record: &DeadLetterRecord) -> Summary {
        let (letter, event) = (&record.letter, &record.letter.event);
        let field = |name, value: &Option<Bytes>| {
            value.as_deref().map(|value| self.redaction.column(name, String::from_utf8_lossy(value)))
        };
        let is_handler_error = matches!(self.store, DeadLetterBackend::Consumer(..));
        Summary {
            letter: record.number,
            state: letter.state,
            reason: letter.reason.clone(),
            error: if is_handler_error {
                self.redaction.text(&letter.error).into_owned()
            } else {
                letter.error.clone()
            },
            id: field("id", &event.id),
            table: event.table(),
            aggregate_type: field("aggregate_type", &event.aggregate_type),
            aggregate_id: field("aggregate_id", &event.aggregate_id),
            event_type: field("event_type", &event.event_type),
            tenant_id: field("tenant_id", &event.tenant_id),
            schema_version: field("schema_version", &event.schema_version),
            position: letter.position.to_string(),
            commit_time: time_text(letter.commit_time),
            set_aside_at: time_text(letter.at),
            last_at: time_text(record.last_at),
            attempts: letter.attempts,
            payload_bytes: record.payload_bytes,
            sequence: record.sequence,
            more: None,
        }
    }

    /// Returns the subject to which a dead letter would be published now, or as the inner error why it would be
    /// rejected. The outer error is a failure to read the payload. Does not check the limits of NATS.
    pub(super) async fn preview(&self, record: &DeadLetterRecord) -> Result<Result<String, EventError>, Fault> {
        let (relay, mut letter) = (&self.config.relay, record.letter.clone());
        // Load the payload only if it can affect the result.
        let structured = |options: &CloudEventOptions| options.mode == CloudEventMode::Structured;
        let uses_payload = relay.outbox.tables.iter().any(|table| {
            table.json_only || table.columns.template_columns().any(|name| *name == table.columns.payload)
        });
        if uses_payload || relay.headers.cloud_events.as_ref().is_some_and(structured) {
            letter.event.payload = self.store.payload(record.number).await?;
        }
        Ok(preview(&relay.message_options(), &letter).map(|subject| subject.to_string()))
    }

    /// Redacts the event's own headers. A value that is not a JSON object may contain any secret, so all of it is
    /// hidden.
    fn headers(&self, column: &[u8], shows_values: bool) -> ExactJson {
        let hidden = || ExactJson::Text(HIDDEN.to_owned());
        match self.redaction.payload(column) {
            headers @ ExactJson::Object(_) if shows_values => headers,
            ExactJson::Object(headers) => ExactJson::Object(headers.into_keys().map(|name| (name, hidden())).collect()),
            _ => hidden(),
        }
    }

    /// Redacts the old and new values that edits have recorded in the history.
    fn history(&self, mut history: Vec<HistoryEntry>, shows_values: bool) -> Vec<HistoryEntry> {
        for FieldChange { field, before, after } in history.iter_mut().flat_map(|entry| &mut entry.changes) {
            let column = field.strip_prefix(COLUMN_FIELD).unwrap_or(field);
            for value in [before, after].into_iter().flatten() {
                *value = match field.as_str() {
                    _ if !shows_values || self.redaction.hides(column) => HIDDEN.to_owned(),
                    "headers" => self.redaction.payload_text(value).into_owned(),
                    _ => self.redaction.text(value).into_owned(),
                };
            }
        }
        history
    }
}
