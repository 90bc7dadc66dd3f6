//! What consumers get: subjects, headers and payloads of messages in every form.

use anyhow::{Context, Result, ensure};
use async_nats::{HeaderMap, Message};
use serde_json::{Map, Value, json};
use waljet_testbed::{Rig, connect, wait_for};

use super::Format;
use crate::LIMIT;
use crate::{messages, slot_free, status};

/// What is set for each form, besides what was set for the one before.
const FORMS: [&[(&str, &str)]; 3] = [
    &[
        ("headers.aggregate_type", "true"),
        ("headers.event_type", "true"),
        ("headers.schema_version", "true"),
        ("headers.tenant_id", "true"),
        ("headers.content_type", "\"application/json\""),
        ("headers.columns", "[\"tenant_id:X-Tenant\"]"),
    ],
    &[
        ("cloudevents.mode", "\"binary\""),
        ("cloudevents.source", "\"/shop\""),
        ("cloudevents.type_prefix", "\"com.example.\""),
        ("cloudevents.extensions", "[\"tenant_id:tenant\"]"),
    ],
    &[("cloudevents.mode", "\"structured\"")],
];

/// Headers whose values differ from one run to the next.
const CHANGING: [&str; 7] = [
    "Waljet-Position",
    "Waljet-Commit-Time",
    "Waljet-Replay",
    "Waljet-Replay-Position",
    "Waljet-Row-Time",
    "Waljet-Row-Xid",
    "ce-time",
];

/// Publishes events in each form, one of them as a dead letter and one a second time, and returns all messages.
pub async fn published(mut rig: Rig) -> Result<Vec<Value>> {
    rig.set("outbox.message_prefix", "outbox")?;
    rig.set("publisher.mode", "atomic")?;
    rig.set_raw("window.max_events", "4")?;
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    let events = Format::One.recorded("events/0-forms.sql")?;
    let in_each = u64::try_from(events.matches("-FORM-").count())?;
    for (form, settings) in (1..).zip(FORMS) {
        for (key, value) in settings {
            rig.set_raw(key, value)?;
        }
        rig.start_relay()?;
        rig.ready().await?;
        let events = events.replace("FORM", &format!("000{form}"));
        for transaction in events.split("\n\n").filter(|text| !text.starts_with("--")) {
            client.batch_execute(transaction).await.with_context(|| format!("run {transaction}"))?;
        }
        // Each form before had a copy, too, and here the dead letter is missing.
        wait_until_dead(&rig, form * (in_each + 1) - 2).await?;
        let (letter, id) = (form.to_string(), format!("00000000-0000-000{form}-0000-000000000001"));
        succeeds(&rig, &["dead-letters", "edit", &letter, "--set", "headers={}", "--reason", "a reserved header"])
            .await?;
        succeeds(&rig, &["dead-letters", "retry", &letter, "--wait", "60s"]).await?;
        rig.relay()?.terminate(LIMIT)?;
        slot_free(&rig).await?;
        succeeds(&rig, &["replay", "--id", &id, "--yes"]).await?;
    }
    Ok(messages(&rig).await?.iter().map(written).collect())
}

async fn succeeds(rig: &Rig, command: &[&str]) -> Result<()> {
    let output = rig.waljet(command).await?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

/// Waits until the stream has this many messages, and one event is a dead letter.
async fn wait_until_dead(rig: &Rig, messages: u64) -> Result<()> {
    wait_for("the events to be stored", LIMIT, async || {
        let stored = rig.stored().await?;
        let dead = status(rig).await?["dead_letter_store"]["dead"].as_u64();
        ensure!(stored == messages && dead == Some(1), "{stored} of {messages} are stored, dead letters: {dead:?}");
        Ok::<_, anyhow::Error>(true)
    })
    .await
}

/// Returns whether a value has all that another has: members may be added.
#[must_use]
pub fn has_all(now: &Value, before: &Value) -> bool {
    match (now, before) {
        (Value::Object(now), Value::Object(before)) => {
            before.iter().all(|(name, value)| now.get(name).is_some_and(|now| has_all(now, value)))
        }
        _ => now == before,
    }
}

/// Writes a message without what differs from one run to the next.
fn written(message: &Message) -> Value {
    let payload =
        std::str::from_utf8(&message.payload).map_or_else(|_| json!(&message.payload[..]), |text| json!(text));
    let event = payload.as_str().and_then(|text| serde_json::from_str::<Value>(text).ok());
    let mut payload = event.filter(|event| event["specversion"].is_string()).unwrap_or(payload);
    if let Some(Value::String(time)) = payload.get_mut("time") {
        *time = outline(time);
    }
    let headers = message.headers.as_ref().map(steady).unwrap_or_default();
    json!({ "subject": message.subject.as_str(), "headers": headers, "payload": payload })
}

/// Returns the headers for consumers, without those that only control publishing.
fn steady(headers: &HeaderMap) -> Map<String, Value> {
    let is_copy = headers.get("Waljet-Replay").is_some();
    let mut steady = Map::new();
    for (name, values) in headers.iter() {
        let name = name.to_string();
        let value = values.iter().map(|value| value.as_str()).collect::<Vec<_>>().join(", ");
        let value = match name.as_str() {
            "Nats-Msg-Id" if is_copy => outline(&value),
            "Nats-Msg-Id" => value,
            name if name.starts_with("Nats-") => continue,
            name if CHANGING.contains(&name) => outline(&value),
            _ => value,
        };
        steady.insert(name, json!(value));
    }
    steady
}

/// Returns what a value is made of: `2026-11-18T11:06:40Z` becomes `#-#-#:#:#`.
fn outline(value: &str) -> String {
    let mut outline = String::new();
    for c in value.chars() {
        match c.is_ascii_alphanumeric() {
            false => outline.push(c),
            true if !outline.ends_with('#') => outline.push('#'),
            true => {}
        }
    }
    outline
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_a_message_lacks_or_has_otherwise_is_noticed() {
        let before = json!({ "subject": "a", "headers": { "X": "1" } });
        assert!(has_all(&json!({ "subject": "a", "headers": { "X": "1", "Y": "2" }, "payload": "" }), &before));
        assert!(!has_all(&json!({ "subject": "a", "headers": { "X": "2" } }), &before));
        assert!(!has_all(&json!({ "subject": "a", "headers": { "Y": "1" } }), &before));
        assert_eq!(outline("7431:1:0/16B3748:0"), "#:#:#/#:#");
    }
}
