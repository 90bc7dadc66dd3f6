//! The settings file of a running `waljet dev` or `waljet serve`. Other commands in the same directory read it, so that
//! they use the same servers.
//!
//! The settings apply only while the process holds a lock on the file, so a file left behind by a crash has no effect.
//!
//! `waljet dev` runs all components for local development, and `waljet serve` runs them in production. Both choose some
//! settings themselves, such as the address of a NATS server that they start. `Settings::running` finds their files,
//! and `Settings::add_to` adds the values to another command's configuration.

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::PathBuf;

use rustix::process::geteuid;
use serde::{Deserialize, Serialize};

use super::address::Address;
use super::environment;
use super::key::Key;
use super::origin::{GivenValue, ValueOrigin};
use super::value::RawValue;

/// The command that adds settings to a configuration.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ProcessCommand {
    /// `waljet dev`.
    #[default]
    Dev,
    /// `waljet serve`.
    Serve,
}

/// What `waljet dev` or `waljet serve` adds to a configuration.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Settings {
    /// The command that wrote the settings.
    pub command: ProcessCommand,
    /// The configuration file that the process was given with `--config`.
    pub file: Option<PathBuf>,
    /// The values by their keys, written as in environment variables.
    pub values: BTreeMap<String, String>,
    /// The NATS servers, separated by commas. The worker libraries read this field, so do not rename it.
    pub nats_url: String,
    /// The path of the binary. The libraries' test helpers read this field to run it, so do not rename it.
    pub program: Option<PathBuf>,
    /// The keys in `values` that not even `WALJET_*` variables can override.
    pub fixed: Vec<String>,
    /// The database of the process. `None` only until the process has loaded its configuration.
    pub database: Option<Address>,
    /// A human-readable description of the setting that selected the database.
    pub database_origin: Option<String>,
    /// The `DATABASE_URL` with which the process was started.
    pub database_url: Option<String>,
    /// The database in libpq's variables that `waljet dev` ignored, because it took its database from the `.env` file.
    pub passed_over: Option<Address>,
    /// Whether the NATS server is the built-in server of `waljet serve`.
    pub has_own_nats: bool,
}

// The values can have passwords.
impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Settings").field("command", &self.command).finish_non_exhaustive()
    }
}

impl Settings {
    /// The directory of the settings file, relative to the working directory.
    pub const FOLDER: &str = ".waljet";
    /// The name of the settings file.
    pub const FILE: &str = "settings.json";
    /// The directory in which each `waljet dev` has a subdirectory for its database, with its own settings file.
    pub const DATABASES: &str = ".waljet/databases";

    /// Returns the fallback directory for `waljet serve` if the working directory is read-only, as in many containers.
    #[must_use]
    pub fn spare_folder() -> PathBuf {
        std::env::temp_dir().join(format!("waljet-of-user-{}", geteuid().as_raw()))
    }

    /// Sets a value.
    pub fn set(&mut self, key: &str, value: &str) {
        self.values.insert(key.to_owned(), value.to_owned());
    }

    /// Adds the values of this process's `WALJET_*` variables, except for secrets.
    pub fn add_variables(&mut self) {
        let variables: Vec<_> = std::env::vars_os().collect();
        for GivenValue { path, raw, .. } in environment::read(&variables).0 {
            if let (RawValue::Untyped(value), Some(key)) = (raw, Key::find(&path))
                && !key.kind.is_secret()
            {
                self.values.insert(path, value);
            }
        }
    }

    /// Returns the settings of all processes running in this directory. The process that workers find comes first.
    #[must_use]
    pub fn running() -> Vec<Self> {
        let open = |directory: PathBuf| File::open(directory.join(Self::FILE)).ok();
        // Any user can create a file in the temporary directory, so only trust a file that this user owns.
        let is_owned_by_user = |file: &File| file.metadata().is_ok_and(|found| found.uid() == geteuid().as_raw());
        let database_directories =
            fs::read_dir(Self::DATABASES).into_iter().flatten().flatten().map(|directory| directory.path());
        let files = [PathBuf::from(Self::FOLDER)].into_iter().chain(database_directories).filter_map(open);
        let mut all: Vec<Self> = Vec::new();
        for settings in files.filter_map(read_if_locked) {
            // The first process has a file in both places, so keep only one entry for each database.
            if all.iter().all(|other| other.database != settings.database) {
                all.push(settings);
            }
        }
        if all.is_empty() {
            all.extend(open(Self::spare_folder()).filter(is_owned_by_user).and_then(read_if_locked));
        }
        all
    }

    /// Adds the values as a configuration layer, and removes the other sources' values for the `fixed` keys.
    pub(crate) fn add_to(&self, given: &mut Vec<GivenValue>) {
        let origin = if self.command == ProcessCommand::Dev { ValueOrigin::Dev } else { ValueOrigin::Serve };
        given.retain(|other| self.fixed.iter().all(|key| key != other.path.trim_end_matches("_file")));
        given.extend(self.values.iter().map(|(path, value)| GivenValue {
            path: path.clone(),
            raw: RawValue::Untyped(value.clone()),
            origin: origin.clone(),
        }));
    }
}

/// Parses a settings file, unless its process has ended and so no longer holds the lock.
fn read_if_locked(file: File) -> Option<Settings> {
    let is_locked = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    is_locked.then(|| serde_json::from_reader(io::BufReader::new(file)).ok())?
}
