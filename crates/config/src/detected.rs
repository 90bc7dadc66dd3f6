//! Helpers with which `waljet config detect` writes a configuration and parses it again.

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
    let is_kept = |entry: &&ResolvedKey| {
        matches!(entry.origin, ValueOrigin::File { .. } | ValueOrigin::Flag(_))
            && matches!(entry.path.split_once('.'), Some(("postgres" | "nats", _)))
    };
    let setting = |ResolvedKey { path, value, secret_file, .. }: &ResolvedKey| {
        if let Some(file) = secret_file {
            return Some((format!("{path}_file"), Some(file.as_str().into())));
        }
        let value = match value.as_ref()?.to_json() {
            serde_json::Value::Array(mut items) if items.len() == 1 => items.remove(0),
            value => value,
        };
        Some((path.clone(), Some(value).filter(|value| !value.to_string().contains(HIDDEN))))
    };
    values.entries.iter().filter(is_kept).filter_map(setting).collect()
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
