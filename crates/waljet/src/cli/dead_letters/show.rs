//! Dead letters as a person or a script sees them.

use std::path::PathBuf;

use bytes::Bytes;
use clap::Args;
use serde_json::{Value, json};
use waljet_fault::Fault;
use waljet_pipeline::dead_letter::DeadLetterRecord;
use waljet_pipeline::{CloudEventMode, CloudEventOptions, DeadLetterState, EventError, preview as compose};

use super::store::Store;
use crate::error::DEAD_LETTER;
use crate::render::{data, note, table};
use waljet_config::Config;
use waljet_job::halt;
use waljet_job::units::human_bytes;
use waljet_job::{Exit, Failure};
use waljet_relay::dead_letters::{summary, text_of};

/// What is printed instead of a value.
const HIDDEN: &str = "[hidden]";

/// Shows a dead letter.
#[derive(Debug, Args)]
pub(crate) struct Show {
    /// The dead letter's number
    #[arg(value_name = "NUMBER")]
    number: u64,
    /// Print payload and header values, too, except those that `dead_letter.redact` names
    #[arg(long)]
    payload: bool,
    /// Write the payload to this file, byte for byte and with nothing hidden
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    /// Print JSON
    #[arg(long)]
    json: bool,
}

/// Runs the command.
pub(super) async fn run(config: &Config, store: &Store, args: &Show) -> Result<Exit, Failure> {
    let record = store.one(args.number).await?;
    let payload = if args.payload || args.save.is_some() { store.payload(record.number).await? } else { None };
    if let Some(file) = &args.save {
        let Some(payload) = &payload else {
            return Err(halt(DEAD_LETTER, format!("dead letter {} has no payload", record.number)).into());
        };
        std::fs::write(file, payload).map_err(|error| halt(DEAD_LETTER, format!("write {file:?}")).cause(error))?;
        note(&format!("{} written to {}", human_bytes(payload.len() as u64), file.display()));
    }
    let would = match (store, record.letter.state) {
        (Store::Relay(_), DeadLetterState::Dead) => Some(preview(config, store, &record).await?),
        _ => None,
    };
    let report = report(config, args.payload, &record, payload.as_ref(), would.as_ref());
    data(&if args.json { format!("{report:#}\n") } else { text(&report) })?;
    Ok(Exit::Done)
}

/// Returns the subject that a dead letter would be published to now, or why it would not. The broker's limits are not known here.
pub(super) async fn preview(
    config: &Config,
    store: &Store,
    record: &DeadLetterRecord,
) -> Result<Result<String, EventError>, Fault> {
    let mut letter = record.letter.clone();
    // Elsewhere it makes no difference.
    let structured = |options: &CloudEventOptions| options.mode == CloudEventMode::Structured;
    let reads = config.outbox.tables.iter().any(|table| table.json_only);
    if reads || config.headers.cloud_events.as_ref().is_some_and(structured) {
        letter.event.payload = store.payload(record.number).await?;
    }
    Ok(compose(&config.making(), &letter).map(|subject| subject.to_string()))
}

fn report(
    config: &Config,
    open: bool,
    record: &DeadLetterRecord,
    payload: Option<&Bytes>,
    would: Option<&Result<String, EventError>>,
) -> Value {
    let hides = |name: &str| config.redact.iter().any(|hidden| hidden.eq_ignore_ascii_case(name));
    // What cannot be read as members may hold any of those that are to be hidden.
    let hides_texts = !config.redact.is_empty();
    let mut report = summary(record);
    for column in ["id", "aggregate_type", "aggregate_id", "event_type", "tenant_id", "schema_version"] {
        if hides(column) && report[column].is_string() {
            report[column] = json!(HIDDEN);
        }
    }
    report["subject"] = json!(record.letter.subject);
    report["headers"] = match record.letter.event.headers.as_deref().map(serde_json::from_slice::<Value>) {
        None => Value::Null,
        Some(Ok(Value::Object(headers))) => {
            let mut headers = Value::Object(headers);
            redact(&mut headers, &|name| !open || hides(name));
            headers
        }
        Some(_) => json!(HIDDEN),
    };
    if let (true, Some(payload)) = (open, payload) {
        match (serde_json::from_slice::<Value>(payload), std::str::from_utf8(payload)) {
            (Ok(mut value), _) => {
                redact(&mut value, &hides);
                report["payload"] = value;
            }
            (Err(_), Ok(_)) if hides_texts => {
                report["payload"] =
                    json!(format!("{HIDDEN}: it is not JSON, and dead_letter.redact names members; --save writes it"));
            }
            (Err(_), Ok(text)) => report["payload"] = json!(text),
            (Err(_), Err(_)) => {
                report["payload"] =
                    json!(format!("{} that are not text: --save writes them", human_bytes(payload.len() as u64)));
            }
        }
    }
    match would {
        Some(Ok(subject)) => report["would_go_to"] = json!(subject),
        Some(Err(error)) => report["would_be_refused"] = json!(error.to_string()),
        None => {}
    }
    let mut history = record.history.clone();
    for change in history.iter_mut().flat_map(|entry| &mut entry.changes) {
        let whole = !open || hides(&change.field);
        for value in [&mut change.before, &mut change.after].into_iter().flatten() {
            match serde_json::from_str::<Value>(value) {
                _ if whole => HIDDEN.clone_into(value),
                Ok(mut json) if !json.is_number() => {
                    redact(&mut json, &hides);
                    *value = json.to_string();
                }
                Err(_) if hides_texts && change.field == "headers" => HIDDEN.clone_into(value),
                _ => {}
            }
        }
    }
    report["history"] = json!(history);
    report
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

/// Writes dead letters as a table, one line each.
pub(super) fn table_of(records: &[DeadLetterRecord]) -> String {
    if records.is_empty() {
        return String::new();
    }
    let head = ["number", "state", "reason", "since", "aggregate", "event", "id", "payload"].map(str::to_owned);
    let row = |record: &DeadLetterRecord| {
        let of = summary(record);
        let word = |name: &str| short(of[name].as_str().unwrap_or("-"));
        vec![
            record.number.to_string(),
            word("state"),
            word("reason"),
            text_of(record.letter.at).chars().take(19).collect(),
            format!("{}/{}", word("aggregate_type"), word("aggregate_id")),
            word("event_type"),
            word("id"),
            record.payload_bytes.map_or_else(|| "-".to_owned(), human_bytes),
        ]
    };
    let rows: Vec<_> = std::iter::once(head.to_vec()).chain(records.iter().map(row)).collect();
    table(&rows)
}

/// What a row holds may be long.
fn short(text: &str) -> String {
    text.char_indices().nth(40).map_or_else(|| text.to_owned(), |(end, _)| format!("{}…", &text[..end]))
}

fn text(report: &Value) -> String {
    let line = |name: &str, value: String| vec![name.to_owned(), value];
    let word = |name: &str| match &report[name] {
        Value::Null => "-".to_owned(),
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    let mut rows = vec![
        line("dead letter", format!("{}, {}", word("letter"), word("state"))),
        line("reason", format!("{} [{}]", word("error"), word("reason"))),
        line(
            "event",
            format!("{} of {}/{}, id {}", word("event_type"), word("aggregate_type"), word("aggregate_id"), word("id")),
        ),
        line("tenant", word("tenant_id")),
        line("committed", format!("{}, at {}", word("commit_time"), word("position"))),
        line("since", format!("{}, attempts {}", word("set_aside_at"), word("attempts"))),
        line("headers", word("headers")),
        line("payload", report["payload_bytes"].as_u64().map_or_else(|| "-".to_owned(), human_bytes)),
    ];
    if report["subject"].is_string() {
        rows.push(line("subject", word("subject")));
    }
    if report["would_go_to"].is_string() {
        rows.push(line("now", format!("it would be published to {}, if the broker takes it", word("would_go_to"))));
    }
    if report["would_be_refused"].is_string() {
        rows.push(line("now", format!("it would be refused: {}", word("would_be_refused"))));
    }
    if report["sequence"].is_u64() {
        rows.push(line("stream", format!("sequence {}", word("sequence"))));
    }
    for entry in report["history"].as_array().into_iter().flatten() {
        let word = |name: &str| entry[name].as_str().unwrap_or("-").to_owned();
        let changes: Vec<String> = entry["changes"]
            .as_array()
            .into_iter()
            .flatten()
            .map(|change| {
                format!("{}: {} became {}", change["field"].as_str().unwrap_or("-"), change["before"], change["after"])
            })
            .collect();
        let changes = if changes.is_empty() { String::new() } else { format!(" ({})", changes.join("; ")) };
        let all = format!("{} {} by {}: {}{changes}", word("at"), word("did"), word("by"), word("reason"));
        rows.push(line("history", all));
    }
    let text = table(&rows);
    let payload = match &report["payload"] {
        Value::Null => return text,
        Value::String(payload) => payload.clone(),
        payload => format!("{payload:#}"),
    };
    format!("{text}\n{payload}\n")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_are_hidden_at_any_depth_and_in_any_case() {
        let mut value = json!({ "a": [{ "Password": { "x": 1 }, "b": 2 }], "token": null });
        redact(&mut value, &|name| ["password", "token"].iter().any(|hidden| hidden.eq_ignore_ascii_case(name)));
        assert_eq!(value, json!({ "a": [{ "Password": HIDDEN, "b": 2 }], "token": HIDDEN }));
        let mut value = json!({ "inner": "{\"token\":1,\"b\":2}", "text": "[no JSON" });
        redact(&mut value, &|name| name == "token");
        assert_eq!(value, json!({ "inner": "{\"b\":2,\"token\":\"[hidden]\"}", "text": "[no JSON" }));
    }

    #[test]
    fn a_long_text_is_cut_in_the_list() {
        assert_eq!(short(&"ä".repeat(40)), "ä".repeat(40));
        assert_eq!(short(&"x".repeat(50)).chars().count(), 41);
    }
}
