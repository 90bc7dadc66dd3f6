//! What `waljet config show` makes of a configuration.

use std::collections::BTreeMap;
use std::process::Command;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::Format;
use crate::program;

/// Returns the value of each key that these arguments and environment variables set.
pub fn shown(format: Format, args: &[&str], variables: &BTreeMap<String, String>) -> Result<BTreeMap<String, Value>> {
    let is_given = |shown: &Value| {
        !shown["origin"].as_str().is_some_and(|from| from.starts_with("default") || from.starts_with("preset"))
    };
    let given =
        all(format, args, variables)?.into_iter().filter(|(_, shown)| !shown["value"].is_null() && is_given(shown));
    Ok(given.map(|(key, shown)| (key, shown["value"].clone())).collect())
}

/// Returns the names of all keys, set or not.
pub fn keys(format: Format) -> Result<Vec<String>> {
    Ok(all(format, &["--config", "parts.toml"], &BTreeMap::new())?.into_keys().collect())
}

/// Returns what is shown of each key.
fn all(format: Format, args: &[&str], variables: &BTreeMap<String, String>) -> Result<BTreeMap<String, Value>> {
    let mut command = Command::new(program()?);
    command.args(["config", "show", "--json"]).args(args).env_clear().envs(variables);
    let output = command.current_dir(format.fixture("configuration")).output()?;
    ensure!(output.status.success(), "{args:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(serde_json::from_slice(&output.stdout)?)
}
