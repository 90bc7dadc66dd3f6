//! Tracks manual edits to a stream: settings that differ from what `waljet init` would choose. The relay's journal in
//! PostgreSQL stores them, so that a replacement for a lost stream gets the same settings. Some are applied only after
//! the *refill*, in which the relay republishes the lost events at their original sequences.
//!
//! Each edit has the form `"max_age": {"planned": 0, "actual": 3600000000000}`. If waljet's configuration has changed
//! the planned value since, the configuration is the more recent decision, and it wins.

use serde_json::{Map, Value, json};
use waljet_stream::{Copies, RefillNote, note_copies, note_creator};

use crate::subject::covers;

/// Settings that are never carried over: they can be removed only by recreating the stream, or they prevent publishing.
const NEVER_INHERITED: [&str; 7] =
    ["storage", "persist_mode", "first_seq", "mirror", "sealed", "no_ack", "allow_batched"];

/// Settings that are restored only after a refill: they would keep it from skipping sequences, or use up its sequences.
const AFTER_REFILL: [&str; 3] = ["deny_purge", "deny_delete", "sources"];

/// The entry that marks the edits of a stream that waljet did not create. It names no setting, so it is never applied.
const DECLARED: &str = "waljet.declared";

/// Returns whether these are the edits of a stream that waljet did not create.
pub(crate) fn is_declared(edits: &Map<String, Value>) -> bool {
    edits.contains_key(DECLARED)
}

/// Returns the edits: the settings of a stream that differ from the planned ones.
pub(crate) fn of(mut actual: Value, planned: &Value) -> Map<String, Value> {
    // waljet keeps notes in the settings: who created the stream, that a refill is possible, and where replays have
    // stored their copies. Remove them and the server's own metadata first, so that they do not count as edits.
    RefillNote::set(None, &mut actual, true);
    note_copies(&Copies::new(), &mut actual, true);
    note_creator(false, &mut actual, true);
    if let Some(metadata) = actual.get_mut("metadata").and_then(Value::as_object_mut) {
        metadata.retain(|name, _| !name.starts_with("_nats."));
    }
    // A setting that is not planned counts as edited unless it has one of these default values.
    let defaults = [json!(false), json!(0), json!(-1), json!(""), json!("none"), json!({})];
    let is_edited = |(name, value): &(&String, &Value)| {
        !NEVER_INHERITED.contains(&name.as_str())
            && planned.get(name).map_or(!defaults.contains(value), |plan| plan != *value)
    };
    let edited = actual.as_object().into_iter().flatten().filter(is_edited);
    edited.map(|(name, value)| (name.clone(), json!({ "planned": planned[name], "actual": value }))).collect()
}

/// Like [`of`], for a stream that a service declares. It also keeps settings that waljet would improve, because the
/// service's next start would fail if the stream differed from its declaration.
pub(crate) fn of_service(actual: Value, planned: &Value) -> Map<String, Value> {
    let edited =
        ["storage", "persist_mode", "allow_batched"].into_iter().filter(|name| actual[*name] != planned[*name]);
    let mut edits: Map<String, Value> =
        edited.map(|name| (name.to_owned(), json!({ "planned": planned[name], "actual": actual[name] }))).collect();
    edits.extend(of(actual, planned));
    edits.insert(DECLARED.to_owned(), json!({ "planned": true, "actual": true }));
    edits
}

/// Returns the planned settings, with those edits applied that do not interfere with a refill.
pub(crate) fn apply(edits: &Map<String, Value>, planned: &Value) -> Value {
    let mut settings = planned.clone();
    for (name, edit) in edits {
        // Apply an edit only if the configured value is still the one that was planned when the edit was recorded.
        if edit["planned"] == planned[name] && !AFTER_REFILL.contains(&name.as_str()) {
            settings[name] = edit["actual"].clone();
        }
    }
    // Edited subjects are kept only if they still cover all of the relay's.
    if !subjects(planned).all(|ours| subjects(&settings).any(|filter| covers(filter, ours))) {
        settings["subjects"] = planned["subjects"].clone();
    }
    // The server rejects a duplicate window that is longer than the messages are kept.
    if let Some(age @ 1..) = settings["max_age"].as_u64() {
        settings["duplicate_window"] = json!(settings["duplicate_window"].as_u64().unwrap_or(age).min(age));
    }
    settings
}

fn subjects(settings: &Value) -> impl Iterator<Item = &str> {
    settings["subjects"].as_array().into_iter().flatten().filter_map(Value::as_str)
}

/// Describes the limits in `settings` that differ from the planned ones, such as `max_msgs = 500`.
pub(crate) fn other_limits(settings: &Value, planned: &Value) -> Vec<String> {
    // Only a positive value is a limit.
    let differs_from_plan = |name: &&str| settings[*name] != planned[*name] && settings[*name].as_i64() > Some(0);
    let limits = [("max_age", " ns"), ("max_bytes", ""), ("max_msgs", ""), ("max_msg_size", "")];
    limits
        .iter()
        .filter(|(name, _)| differs_from_plan(name))
        .map(|(name, unit)| format!("{name} = {}{unit}", settings[*name]))
        .collect()
}

/// Returns whether a stream with these edits removes messages once they are consumed.
#[must_use]
pub fn removes_consumed(edits: &Map<String, Value>) -> bool {
    edits.get("retention").is_some_and(|edit| edit["actual"] != "limits")
}

/// Returns the values of the edits that have to wait for the end of the refill.
pub(crate) fn after_refill(edits: &Map<String, Value>) -> Map<String, Value> {
    AFTER_REFILL.iter().filter_map(|name| Some(((*name).to_owned(), edits.get(*name)?["actual"].clone()))).collect()
}
