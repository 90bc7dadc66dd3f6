//! The settings that `waljet serve` keeps in its database, so that commands on other machines need only that.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::{Value as Json, json};

use super::key::{Key, Kind};
use super::origin::{Given, ValueOrigin};
use super::resolve::{Effective, Entry, File};
use super::templates;
use super::value::{Raw, Value};

/// The sections and keys that say what the events are, and who gets them. None of them names a server, a file or an
/// allowed network, so whoever can write to the database cannot direct a command anywhere.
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

/// The keys without which a command would miss consumers. Their values have passwords.
const WITHHELD: [&str; 2] = ["dispatch.databases", "consumers.databases"];

/// **Stored data**: the settings of a process with the built-in NATS server, without its secrets.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct StoredSettings {
    /// The values that are not defaults, by their keys, as in `waljet config show --json`.
    values: BTreeMap<String, Json>,
    /// The keys of further databases that the process has.
    ///
    /// If templates are set, the list also has an object. Releases without templates ignore unknown keys, and would
    /// replay events with other bodies. They expect only strings here, so they stop with an error instead.
    withheld: Vec<Json>,
}

impl StoredSettings {
    /// Takes them from the configuration of the process.
    #[must_use]
    pub fn of(effective: &Effective) -> Self {
        let value = |Entry { path, value, origin, .. }: &Entry| {
            let is_default = matches!(origin, ValueOrigin::Default | ValueOrigin::Preset(_));
            stored_key(path).filter(|_| !is_default)?;
            // `to_json` hides parts of a text that looks like a URL with a password, which would change a template.
            let json = match value.as_ref()? {
                Value::Text(text) if templates::is_key(path) => json!(text),
                Value::List(items) if templates::is_key(path) => json!(items),
                value => value.to_json(),
            };
            Some((path.clone(), json))
        };
        let values: BTreeMap<_, _> = effective.entries.iter().filter_map(value).collect();
        let withheld = WITHHELD.into_iter().filter(|key| effective.is_set(key)).map(Json::from);
        let marker = values.keys().any(|path| templates::is_key(path)).then(|| json!({ "requires": "templates" }));
        Self { withheld: withheld.chain(marker).collect(), values }
    }

    /// Returns the key of further databases that the process has, and a command has not.
    pub(crate) fn missing_in(&self, effective: &Effective) -> Option<&'static str> {
        WITHHELD.into_iter().find(|key| self.withheld.iter().any(|own| own == *key) && !effective.is_set(key))
    }

    /// Adds the values as a layer below the command's own. Those that only a later release knows are left out.
    pub(crate) fn add_to(&self, given: &mut Vec<Given>, file: &File) {
        // Two arrays cannot be merged by their numbers. And a target that a file no longer has is about to be removed.
        let is_replaced =
            |list: &str| given.iter().any(|own| own.path.starts_with(list)) || list == "targets" && *file == File::Read;
        let layer = |(path, value): (&String, &Json)| {
            stored_key(path).filter(|key| !key.list().is_some_and(is_replaced))?;
            let raw = match value {
                Json::Array(_) => Raw::List(Vec::deserialize(value).ok()?),
                Json::String(text) => Raw::Untyped(text.clone()),
                other => Raw::Untyped(other.to_string()),
            };
            Some(Given { path: path.clone(), raw, origin: ValueOrigin::Database })
        };
        let stored: Vec<Given> = self.values.iter().filter_map(layer).collect();
        given.extend(stored);
    }
}

fn stored_key(path: &str) -> Option<&'static Key> {
    let key = Key::find(path)?;
    let is_listed = STORED.contains(&key.path) || STORED.contains(&key.path.split('.').next()?);
    // A section may get such a key later.
    let is_private = key.kind.is_secret() || key.has_file_twin() || matches!(key.kind, Kind::Path);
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
        stored.add_to(&mut given, &File::Absent { expected: String::new() });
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
        let differs = |entry: &&Entry| entry.value.as_ref() != command.value(&entry.path);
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
