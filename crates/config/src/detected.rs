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
    let mut settings = Vec::new();
    for ResolvedKey { path, value, origin, secret_file } in &values.entries {
        let is_from_file_or_flag = matches!(origin, ValueOrigin::File { .. } | ValueOrigin::Flag(_));
        let is_server_key = matches!(path.split_once('.'), Some(("postgres" | "nats", _)));
        if !is_from_file_or_flag || !is_server_key {
            continue;
        }
        if let Some(file) = secret_file {
            settings.push((format!("{path}_file"), Some(serde_json::Value::from(file.as_str()))));
        } else if let Some(value) = value {
            let json = match value.to_json() {
                serde_json::Value::Array(mut items) if items.len() == 1 => items.remove(0),
                json => json,
            };
            // `to_json` replaces each secret with `HIDDEN`.
            let has_secret = json.to_string().contains(HIDDEN);
            settings.push((path.clone(), (!has_secret).then_some(json)));
        }
    }
    settings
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
