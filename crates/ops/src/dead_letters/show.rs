//! One dead letter with its error and history, without the values that must stay hidden.

use std::path::PathBuf;

use bytes::Bytes;
use serde::Serialize;
use serde_json::{Value, json};
use waljet_config::Config;
use waljet_fault::Fault;
use waljet_job::halt;
use waljet_job::units::human_bytes;
use waljet_pipeline::dead_letter::{DeadLetterRecord, HistoryEntry};
use waljet_pipeline::{CloudEventMode, CloudEventOptions, DeadLetterState, EventError, preview};

use super::{DeadLetters, Store, Summary, time_text};
use crate::error::DEAD_LETTER;
use crate::{Operation, Outcome};

/// What is shown instead of a value.
const HIDDEN: &str = "[hidden]";

/// Which dead letter is shown, and how much of it.
#[derive(Debug)]
pub struct ShowRequest {
    /// Its number.
    pub number: u64,
    /// Whether payload and header values are shown, except those that `dead_letter.redact` names.
    pub values: bool,
    /// A file to which the payload is written, with nothing hidden.
    pub save: Option<PathBuf>,
}

/// All that is known of a dead letter.
#[derive(Debug, Serialize)]
pub struct Details {
    /// What a list shows.
    #[serde(flatten)]
    pub summary: Summary,
    /// The subject that an edit has set.
    pub subject: Option<String>,
    /// The event's own headers.
    pub headers: Value,
    /// The payload, if it was requested.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payload: Option<Value>,
    /// The subject that it would be published to now.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub would_go_to: Option<String>,
    /// Why it would be refused again.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub would_be_refused: Option<String>,
    /// Who did what with it, oldest first.
    pub history: Vec<HistoryEntry>,
}

impl DeadLetters<'_> {
    /// Reads one dead letter.
    pub fn show(&self, ShowRequest { number, values, save }: ShowRequest) -> Operation<'_, Details> {
        Box::pin(async move {
            let record = self.store.one(number).await?;
            let payload = if values || save.is_some() { self.store.payload(number).await? } else { None };
            let mut saved = None;
            if let Some(file) = save {
                let missing = || halt(DEAD_LETTER, format!("dead letter {number} has no payload"));
                let payload = payload.as_ref().ok_or_else(missing)?;
                std::fs::write(&file, payload)
                    .map_err(|error| halt(DEAD_LETTER, format!("could not write {file:?}")).cause(error))?;
                saved = Some(format!("{} written to {}", human_bytes(payload.len() as u64), file.display()));
            }
            let would = match (&self.store, record.letter.state) {
                (Store::Relay(_), DeadLetterState::Dead) => Some(self.preview(&record).await?),
                _ => None,
            };
            let redaction = Redaction { names: &self.config.redact, shows_values: values };
            let details = Details {
                summary: self.summary(&record),
                headers: record.letter.event.headers.as_deref().map_or(Value::Null, |text| redaction.headers(text)),
                payload: payload.filter(|_| values).map(|payload| redaction.payload(&payload)),
                would_be_refused: would.as_ref().and_then(|would| would.as_ref().err()).map(ToString::to_string),
                would_go_to: would.and_then(Result::ok),
                subject: record.letter.subject,
                history: redaction.history(record.history),
            };
            Ok(Outcome::of(details).remarks(saved))
        })
    }

    /// Describes a dead letter without the values that must stay hidden. The relay's own errors have no values.
    pub(super) fn summary(&self, record: &DeadLetterRecord) -> Summary {
        let (letter, event) = (&record.letter, &record.letter.event);
        let redaction = Redaction { names: &self.config.redact, shows_values: true };
        let field = |name, value: &Option<Bytes>| {
            let text = String::from_utf8_lossy(value.as_ref()?);
            Some(if redaction.hides(name) { HIDDEN.to_owned() } else { text.into_owned() })
        };
        let error = letter.error.clone();
        Summary {
            letter: record.number,
            state: letter.state,
            reason: letter.reason.clone(),
            error: if matches!(self.store, Store::Relay(_)) { error } else { redacted(self.config, error) },
            id: field("id", &event.id),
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
        }
    }

    /// Returns the subject that a dead letter would be published to now, or why it would not. The broker's limits are
    /// not known here.
    pub(super) async fn preview(&self, record: &DeadLetterRecord) -> Result<Result<String, EventError>, Fault> {
        let (relay, mut letter) = (&self.config.relay, record.letter.clone());
        // Elsewhere the payload makes no difference.
        let structured = |options: &CloudEventOptions| options.mode == CloudEventMode::Structured;
        let is_checked = relay.outbox.tables.iter().any(|table| table.json_only);
        if is_checked || relay.headers.cloud_events.as_ref().is_some_and(structured) {
            letter.event.payload = self.store.payload(record.number).await?;
        }
        Ok(preview(&relay.message_options(), &letter).map(|subject| subject.to_string()))
    }
}

/// Returns the error of a handler or the answer of a customer, without the values that `dead_letter.redact` names.
///
/// In free text, nothing marks where a value ends. So a text that mentions such a name is hidden as a whole.
pub(crate) fn redacted(config: &Config, text: String) -> String {
    let lowercase = text.to_lowercase();
    let Some(name) = config.redact.iter().find(|name| lowercase.contains(&name.to_lowercase())) else { return text };
    let redaction = Redaction { names: &config.redact, shows_values: true };
    match redaction.payload(text.as_bytes()) {
        json @ (Value::Object(_) | Value::Array(_)) => json.to_string(),
        _ => format!("{HIDDEN}: it mentions {name}, which dead_letter.redact names"),
    }
}

/// Hides values. What cannot be read as members may hold any of them, so it is hidden as a whole.
struct Redaction<'a> {
    /// The members that are always hidden.
    names: &'a [String],
    shows_values: bool,
}

impl Redaction<'_> {
    fn hides(&self, name: &str) -> bool {
        self.names.iter().any(|hidden| hidden.eq_ignore_ascii_case(name))
    }

    fn headers(&self, text: &[u8]) -> Value {
        let Ok(mut headers @ Value::Object(_)) = serde_json::from_slice(text) else { return json!(HIDDEN) };
        redact(&mut headers, &|name| !self.shows_values || self.hides(name));
        headers
    }

    fn payload(&self, payload: &[u8]) -> Value {
        match (serde_json::from_slice(payload), std::str::from_utf8(payload)) {
            (Ok(mut value), _) => {
                redact(&mut value, &|name| self.hides(name));
                value
            }
            (Err(_), Ok(text)) if self.names.is_empty() => json!(text),
            (Err(_), Ok(_)) => {
                json!(format!("{HIDDEN}: it is not JSON, and dead_letter.redact names members; --save writes it"))
            }
            (Err(_), Err(_)) => {
                json!(format!("{} that are not text: --save writes them", human_bytes(payload.len() as u64)))
            }
        }
    }

    fn history(&self, mut history: Vec<HistoryEntry>) -> Vec<HistoryEntry> {
        for change in history.iter_mut().flat_map(|entry| &mut entry.changes) {
            let whole = !self.shows_values || self.hides(&change.field);
            for value in [&mut change.before, &mut change.after].into_iter().flatten() {
                match serde_json::from_str::<Value>(value) {
                    _ if whole => HIDDEN.clone_into(value),
                    Ok(mut json) if !json.is_number() => {
                        redact(&mut json, &|name| self.hides(name));
                        *value = json.to_string();
                    }
                    Err(_) if !self.names.is_empty() && change.field == "headers" => HIDDEN.clone_into(value),
                    _ => {}
                }
            }
        }
        history
    }
}

/// Hides the members of these names at any depth, and in texts that are JSON themselves.
fn redact(value: &mut Value, hides: &impl Fn(&str) -> bool) {
    match value {
        Value::Object(members) => {
            for (name, value) in members {
                if hides(name) { *value = json!(HIDDEN) } else { redact(value, hides) }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(|item| redact(item, hides)),
        Value::String(text) if text.trim_start().starts_with(['{', '[']) => {
            if let Ok(mut inner) = serde_json::from_str(text) {
                redact(&mut inner, hides);
                *text = inner.to_string();
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_error_is_hidden_as_far_as_it_may_have_a_redacted_value() {
        let config =
            waljet_config::parsed("[postgres]\nurl = \"postgres://a@b/c\"\n[dead_letter]\nredact = [\"iban\"]\n");
        let shown = |text: &str| redacted(&config, text.to_owned());
        assert_eq!(shown("no such order"), "no such order");
        assert_eq!(shown(r#"{"IBAN": "DE7", "why": "late"}"#), r#"{"IBAN":"[hidden]","why":"late"}"#);
        assert!(!shown("Key (iban)=(DE7) already exists").contains("DE7"));
    }

    #[test]
    fn members_are_hidden_at_any_depth_and_in_any_case() {
        let mut value = json!({ "a": [{ "Password": { "x": 1 }, "b": 2 }], "token": null });
        redact(&mut value, &|name| ["password", "token"].iter().any(|hidden| hidden.eq_ignore_ascii_case(name)));
        assert_eq!(value, json!({ "a": [{ "Password": HIDDEN, "b": 2 }], "token": HIDDEN }));
        let mut value = json!({ "inner": "{\"token\":1,\"b\":2}", "text": "[no JSON" });
        redact(&mut value, &|name| name == "token");
        assert_eq!(value, json!({ "inner": "{\"b\":2,\"token\":\"[hidden]\"}", "text": "[no JSON" }));
    }
}
