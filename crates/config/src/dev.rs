//! The settings of a running `waljet dev`. Other commands in its folder use them, too, so they find the same servers.
//!
//! They count only while that process holds the lock of their file. So a file that a crash has left changes nothing.

use std::collections::BTreeMap;
use std::fs::{File, TryLockError};
use std::io;
use std::path::{Path, PathBuf};

use serde::{Deserialize, Serialize};

use super::origin::{Given, ValueOrigin};
use super::value::Raw;

/// The file, relative to the folder in which `waljet dev` runs.
pub const DEV_SETTINGS: &str = ".waljet/settings.json";

/// What `waljet dev` adds to a configuration.
#[derive(Debug, Default, Deserialize, Serialize)]
pub struct DevSettings {
    /// The file that its `--config` names.
    pub file: Option<PathBuf>,
    /// The values by their keys, written as in environment variables.
    pub values: BTreeMap<String, String>,
    /// The NATS servers, with commas between them. The libraries for workers read this member, so its name must stay.
    #[serde(default)]
    pub nats_url: String,
}

/// Returns the values for a command with this `--config` and these other values.
pub(crate) fn read(file: Option<&Path>, others: &[Given]) -> Vec<Given> {
    let Some(settings) = running(Path::new(DEV_SETTINGS)).filter(|settings| settings.apply(file, others)) else {
        return Vec::new();
    };
    let given = |(path, value)| Given { path, raw: Raw::Untyped(value), origin: ValueOrigin::Dev };
    settings.values.into_iter().map(given).collect()
}

fn running(path: &Path) -> Option<DevSettings> {
    let file = File::open(path).ok()?;
    let is_locked = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    is_locked.then(|| serde_json::from_reader(io::BufReader::new(file)).ok())?
}

impl DevSettings {
    /// A command that names another file or another database is about another installation.
    fn apply(&self, file: Option<&Path>, others: &[Given]) -> bool {
        let names_another = |given: &Given| {
            let is_ours = matches!(&given.raw, Raw::Untyped(url) if self.values.get("postgres.url") == Some(url));
            given.origin > ValueOrigin::Dev && given.path == "postgres.url" && !is_ours
        };
        self.file.as_deref() == file && !others.iter().any(names_another)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn they_are_not_for_another_file_or_database() {
        let values = [("postgres.url".into(), "postgres://a/dev".into())].into();
        let settings = DevSettings { values, ..DevSettings::default() };
        let variable = |url: &str| {
            let origin = ValueOrigin::Environment("WALJET_POSTGRES__URL".into());
            [Given { path: "postgres.url".into(), raw: Raw::Untyped(url.into()), origin }]
        };
        assert!(settings.apply(None, &[]) && settings.apply(None, &variable("postgres://a/dev")));
        assert!(!settings.apply(None, &variable("postgres://a/production")));
        assert!(!settings.apply(Some(Path::new("production.toml")), &[]));
    }
}
