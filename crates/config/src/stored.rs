//! The settings that `waljet serve` stores in its database, so that commands on other machines need only its URL.
//!
//! `waljet serve` is the all-in-one process, which can run a built-in NATS server. `StoredSettings::of` extracts the
//! keys to store from its configuration, without any secrets. Another command, such as `waljet replay`, loads them and
//! calls `add_to`, which adds them to its own (`given`) values with lower precedence.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::key::{Key, ValueKind};
use super::origin::{GivenValue, ValueOrigin};
use super::resolve::{ConfigFileState, Effective, ResolvedKey};
use super::templates;
use super::value::{ConfigValue, RawValue};

/// The sections and keys that are stored. They define the events and who receives them. None of them specifies a
/// server, a file or an allowed network, so write access to the database is not enough to redirect a command.
const STORED: [&str; 24] = [
    "postgres.source",
    "postgres.slot",
    "postgres.publication",
    "postgres.on_gap",
    "outbox",
    "route",
    "headers",
    "cloudevents",
    "nats.stream",
    "retention",
    "dead_letter",
    "dispatch.subjects",
    "dispatch.max_moved_events",
    "deliver.replays",
    "targets.*.name",
    "targets.*.events",
    "targets.*.tenant_id",
    "targets.*.schema_versions",
    "targets.*.final_statuses",
    "targets.*.order",
    "targets.*.concurrency",
    "targets.*.rate",
    "targets.*.body",
    "targets.*.signature",
];

/// The keys that list consumer databases. Their values contain passwords, so only the fact that they are set is stored.
const WITHHELD: [&str; 2] = ["dispatch.databases", "consumers.databases"];

/// The settings of a process with the built-in NATS server, without its secrets. Their JSON is a stored format.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct StoredSettings {
    /// The values that are not defaults, by their keys, as in `waljet config show --json`.
    values: BTreeMap<String, Json>,
    /// The keys in [`WITHHELD`] that the process has set.
    ///
    /// If templates are set, the list also has an object, on purpose. Releases without templates would ignore the
    /// template keys, and replay events with the wrong bodies. They expect only strings here, so they fail instead.
    withheld: Vec<Json>,
}

impl StoredSettings {
    /// Extracts the settings to store from the process's configuration.
    #[must_use]
    pub fn of(effective: &Effective) -> Self {
        let value = |ResolvedKey { path, value, origin, .. }: &ResolvedKey| {
            let is_default = matches!(origin, ValueOrigin::Default | ValueOrigin::Preset(_));
            if is_default || stored_key(path).is_none() {
                return None;
            }
            // `to_json` hides parts of a text that looks like a URL with a password, which would change a template.
            let json = match value.as_ref()? {
                ConfigValue::Text(text) if templates::is_key(path) => json!(text),
                ConfigValue::List(items) if templates::is_key(path) => json!(items),
                value => value.to_json(),
            };
            Some((path.clone(), json))
        };
        let values: BTreeMap<_, _> = effective.entries.iter().filter_map(value).collect();
        let withheld = WITHHELD.into_iter().filter(|key| effective.is_set(key)).map(Json::from);
        let marker = values.keys().any(|path| templates::is_key(path)).then(|| json!({ "requires": "templates" }));
        Self { withheld: withheld.chain(marker).collect(), values }
    }

    /// Returns a key for consumer databases that the process has set but this command has not.
    pub(crate) fn missing_in(&self, effective: &Effective) -> Option<&'static str> {
        WITHHELD.into_iter().find(|key| self.withheld.iter().any(|own| own == *key) && !effective.is_set(key))
    }

    /// Adds the values with lower precedence than the command's own. Keys that only a later release knows are skipped.
    pub(crate) fn add_to(&self, given: &mut Vec<GivenValue>, file: &ConfigFileState) {
        // A stored array of tables is dropped if the command has its own, because two arrays cannot be merged by index.
        // Stored targets are also dropped if there is a configuration file, because the file is the complete list of
        // webhook targets: a target that is missing from it is about to be removed.
        let is_replaced = |list: &str| {
            given.iter().any(|own| own.path.starts_with(list)) || (list == "targets" && *file == ConfigFileState::Read)
        };
        let layer = |(path, value): (&String, &Json)| {
            if stored_key(path)?.list().is_some_and(is_replaced) {
                return None;
            }
            let raw = match value {
                Json::Array(_) => RawValue::List(Vec::deserialize(value).ok()?),
                Json::String(text) => RawValue::Untyped(text.clone()),
                other => RawValue::Untyped(other.to_string()),
            };
            Some(GivenValue { path: path.clone(), raw, origin: ValueOrigin::Database })
        };
        let stored: Vec<GivenValue> = self.values.iter().filter_map(layer).collect();
        given.extend(stored);
    }
}

/// Returns the key at `path`, if its value may be stored in the database.
fn stored_key(path: &str) -> Option<&'static Key> {
    let key = Key::find(path)?;
    let is_listed = STORED.contains(&key.path) || STORED.contains(&key.path.split('.').next()?);
    // Guard against a secret or path key being added to a stored section in the future.
    let is_private = key.kind.is_secret() || key.has_file_twin() || matches!(key.kind, ValueKind::Path);
    (is_listed && !is_private).then_some(key)
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;
    use crate::{check, file, resolve};

    const OF_PROCESS: &str = r#"
        postgres = { url = "postgres://u:s3cret@h/d", slot = "shop" }
        outbox = { table = '"a.b".events', preset = "debezium", timers = false, tables = [{ table = "more" }] }
        dead_letter = { redact = ["iban", "a,b"], max_events = 7, keep = "36h" }
        dispatch.databases = "postgres://u:s3cret@h/other"
        deliver = { master_key = "s3cret", allow_http = true }
        [[targets]]
        name = "acme"
        url = "https://s3cret.example/"
        headers = { X-Key = "s3cret" }
        rate = "3/s"
        schema_versions = [1, 2]
    "#;

    fn read(text: &str, stored: &StoredSettings) -> Effective {
        let (mut given, mut faults) = (file::read("w.toml", text).unwrap(), Vec::new());
        stored.add_to(&mut given, &ConfigFileState::Absent { expected: String::new() });
        let effective = resolve::resolve(&given, &|_| Ok(String::new()), &mut faults);
        check::check(&effective, &mut faults);
        assert!(faults.is_empty(), "{faults:?}");
        effective
    }

    #[test]
    fn a_command_gets_the_values_of_the_process_but_no_secret() {
        let process = read(OF_PROCESS, &StoredSettings::default());
        let json = serde_json::to_string(&StoredSettings::of(&process)).unwrap();
        assert!(!json.contains("s3cret"), "{json}");
        let stored: StoredSettings = serde_json::from_str(&json).unwrap();
        let command = read("postgres.url = 'postgres://u@h/d'\ndead_letter.max_events = 8", &stored);
        let differs = |entry: &&ResolvedKey| entry.value.as_ref() != command.value(&entry.path);
        let others: Vec<&str> = process.entries.iter().filter(differs).map(|entry| &*entry.path).collect();
        let expected = "postgres.url dead_letter.max_events dispatch.databases deliver.master_key deliver.allow_http \
                        targets.0.url targets.0.headers";
        assert_eq!(others.join(" "), expected);
        assert_eq!((stored.missing_in(&command), stored.missing_in(&process)), (Some("dispatch.databases"), None));
    }

    #[test]
    fn templates_are_stored_unchanged_and_a_release_without_them_cannot_read_the_settings() {
        let text = r#"
            postgres.url = 'postgres://u@h/d'
            outbox.body = '{"@context": "https://a.example/?password=1", "id": "{column.id}"}'
            headers.json = ['id: {"a": "{column.id}", "b": 1}']
        "#;
        let process = read(text, &StoredSettings::default());
        let json = serde_json::to_value(StoredSettings::of(&process)).unwrap();
        assert!(Vec::<String>::deserialize(&json["withheld"]).is_err());
        let command = read("postgres.url = 'postgres://u@h/d'", &serde_json::from_value(json).unwrap());
        for key in ["outbox.body", "headers.json"] {
            assert_eq!(command.plain(key), process.plain(key));
        }
    }

    #[test]
    fn the_database_sets_no_other_keys() {
        let json = r#"{ "values": { "deliver.ca": "ca.pem", "nats.user": "u", "outbox.of_a_later_release": 1 } }"#;
        let command = read("postgres.url = 'postgres://u@h/d'", &serde_json::from_str(json).unwrap());
        assert!(command.entries.iter().all(|entry| entry.origin != ValueOrigin::Database));
    }
}
