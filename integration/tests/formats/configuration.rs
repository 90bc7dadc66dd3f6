//! A configuration keeps its meaning, as a file and as environment variables.

use std::collections::BTreeMap;

use anyhow::{Result, ensure};
use serde_json::Value;
use waljet_integration::formats::{Format, shown};

/// Fails where a recorded key is gone or has another value.
fn means_the_same(format: Format, name: &str, now: &BTreeMap<String, Value>) -> Result<()> {
    let recorded: BTreeMap<String, Value> =
        serde_json::from_str(&format.recorded(&format!("configuration/{name}.json"))?)?;
    for (key, value) in recorded {
        ensure!(now.get(&key) == Some(&value), "{name}: {key} was {value} and is {:?}", now.get(&key));
    }
    Ok(())
}

#[test]
fn every_key_of_a_file_means_the_same() -> Result<()> {
    for format in Format::WITH_CONFIGURATIONS {
        for name in format.configurations() {
            means_the_same(format, name, &shown(format, &["--config", &format!("{name}.toml")], &BTreeMap::new())?)?;
        }
    }
    Ok(())
}

#[test]
fn every_key_is_an_environment_variable() -> Result<()> {
    Format::WITH_CONFIGURATIONS.into_iter().try_for_each(works_as_variables)
}

fn works_as_variables(format: Format) -> Result<()> {
    let keys: BTreeMap<String, Value> = serde_json::from_str(&format.recorded("configuration/parts.json")?)?;
    let text = |value: &Value| match value {
        // What is not shown may be any header, password or token.
        Value::String(hidden) if hidden == HIDDEN => "secret=0123456789abcdef".to_owned(),
        Value::String(text) => text.clone(),
        Value::Array(items) => items.iter().filter_map(Value::as_str).collect::<Vec<_>>().join(","),
        other => other.to_string(),
    };
    let variable = |key: &str| format!("WALJET_{}", key.replace('.', "__").to_uppercase());
    let variables = keys.iter().map(|(key, value)| (variable(key), text(value))).collect();
    means_the_same(format, "parts", &shown(format, &[], &variables)?)
}

/// What is shown in place of a secret.
const HIDDEN: &str = "<hidden>";
