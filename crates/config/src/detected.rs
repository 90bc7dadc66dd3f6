//! Helpers for `waljet config detect`, which writes a configuration for an existing outbox table.
//!
//! The command copies the user's server settings into its output (`server_settings`). It then parses the output again
//! (`read_back`), to find out which messages the relay would publish with that configuration.

use waljet_fault::Fault;
use waljet_postgres::TableName;

use super::key::ValueKind;
use super::origin::{GivenValue, ValueOrigin};
use super::resolve::{Effective, ResolvedKey, resolve};
use super::secret::HIDDEN;
use super::value::{self, ConfigValue, RawValue};
use super::{Config, build, check, environment, file, layers};

/// The sections that decide which message a row becomes.
const MESSAGE_SECTIONS: [&str; 4] = ["outbox.", "route.", "headers.", "cloudevents."];

/// Reads the name of a table as `outbox.table` does.
#[must_use]
pub fn parse_table(text: &str) -> Option<TableName> {
    match ConfigValue::parse(ValueKind::Table, &RawValue::Text(text.to_owned()))? {
        ConfigValue::Table(table) => Some(table),
        _ => None,
    }
}

/// Writes the name of a table so that [`parse_table`] reads it.
#[must_use]
pub fn table_text(table: &TableName) -> String {
    value::table_text(table)
}

/// Returns the `[postgres]` and `[nats]` keys that the file or a flag sets. The value is `None` if it has a secret.
#[must_use]
pub fn server_settings(values: &Effective) -> Vec<(String, Option<serde_json::Value>)> {
    let without_list = |json| match json {
        serde_json::Value::Array(mut items) if items.len() == 1 => items.remove(0),
        json => json,
    };
    let is_server_key = |path: &str| matches!(path.split_once('.'), Some(("postgres" | "nats", _)));
    let settings = file_settings(values).into_iter().filter(|(path, _)| is_server_key(path));
    settings.map(|(path, json)| (path, json.map(without_list))).collect()
}

/// Like [`server_settings`], but for all keys.
#[must_use]
pub fn file_settings(values: &Effective) -> Vec<(String, Option<serde_json::Value>)> {
    let mut settings = Vec::new();
    for ResolvedKey { path, value, origin, secret_file } in &values.entries {
        if !matches!(origin, ValueOrigin::File { .. } | ValueOrigin::Flag(_)) {
            continue;
        }
        if let Some(file) = secret_file {
            settings.push((format!("{path}_file"), Some(serde_json::Value::from(file.as_str()))));
        } else if let Some(value) = value {
            let json = value.to_json();
            // `to_json` replaces each secret with `HIDDEN`.
            let has_secret = json.to_string().contains(HIDDEN);
            settings.push((path.clone(), (!has_secret).then_some(json)));
        }
    }
    settings
}

/// Returns whether the configuration file sets a key.
#[must_use]
pub fn is_from_file(values: &Effective, path: &str) -> bool {
    values.entry(path).is_some_and(|entry| matches!(entry.origin, ValueOrigin::File { .. }))
}

/// Returns the configured tables and patterns.
#[must_use]
pub fn configured_tables(values: &Effective) -> Vec<TableName> {
    check::tables(values).into_iter().map(|(_, table)| table).collect()
}

/// Parses the sections of a configuration that shape messages, including overrides from the environment. The other
/// sections are dropped, so the servers in the result are placeholders.
///
/// # Errors
///
/// All faults that were found.
pub fn read_back(text: &str) -> Result<Config, Vec<Fault>> {
    let mut given = file::read("the detected configuration", text).map_err(|fault| vec![fault])?;
    given.extend(environment::read(&std::env::vars_os().collect::<Vec<_>>()).0);
    given.retain(|given| MESSAGE_SECTIONS.iter().any(|section| given.path.starts_with(section)));
    // Validation requires a database, so add a placeholder.
    let raw = RawValue::Text("postgres://nobody@nowhere.invalid/none".to_owned());
    given.push(GivenValue { path: "postgres.url".to_owned(), raw, origin: ValueOrigin::Database });
    let mut faults = Vec::new();
    let values = resolve(&given, &layers::read_cached, &mut faults);
    check::check(&values, &mut faults);
    if faults.is_empty() { Ok(build::build(&values)) } else { Err(faults) }
}
