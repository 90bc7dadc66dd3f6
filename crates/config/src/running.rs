//! The settings of a running `waljet dev` or `waljet serve`. Other commands in its folder use them, too, so they find
//! the same servers.
//!
//! They count only while that process holds the lock of their file. So a file that a crash has left changes nothing.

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
use super::origin::{Given, ValueOrigin};
use super::value::Raw;

/// The command that adds settings to a configuration.
#[derive(Clone, Copy, Debug, Default, Deserialize, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Command {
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
    /// Which of the two it is.
    pub command: Command,
    /// The file that its `--config` names.
    pub file: Option<PathBuf>,
    /// The values by their keys, written as in environment variables.
    pub values: BTreeMap<String, String>,
    /// The NATS servers, with commas between them. The libraries for workers read this member, so its name must stay.
    pub nats_url: String,
    /// The path of the program. The libraries' helpers for tests run it, so the name of this member must stay.
    pub program: Option<PathBuf>,
    /// The keys of `values` that even the variables `WALJET_*` do not change.
    pub fixed: Vec<String>,
    /// Its database. Release 0.4.0 does not write this.
    pub database: Option<Address>,
    /// The setting that has named that database, for people.
    pub database_origin: Option<String>,
    /// The `DATABASE_URL` with which it was started.
    pub database_url: Option<String>,
    /// What the variables of libpq said when `waljet dev` took its database from the file `.env`.
    pub passed_over: Option<Address>,
    /// Whether the NATS server is that of `waljet serve` itself.
    pub has_own_nats: bool,
}

// The values can have passwords.
impl std::fmt::Debug for Settings {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Settings").field("command", &self.command).finish_non_exhaustive()
    }
}

impl Settings {
    /// The folder of their file, relative to the one in which the command runs.
    pub const FOLDER: &str = ".waljet";
    /// The name of that file.
    pub const FILE: &str = "settings.json";
    /// The folder in which each `waljet dev` has a folder for its database, also with that file.
    pub const DATABASES: &str = ".waljet/databases";

    /// Returns the folder that `waljet serve` uses if it may not write into its own, as in many containers.
    #[must_use]
    pub fn spare_folder() -> PathBuf {
        std::env::temp_dir().join(format!("waljet-of-user-{}", geteuid().as_raw()))
    }

    /// Sets a value.
    pub fn set(&mut self, key: &str, value: &str) {
        self.values.insert(key.to_owned(), value.to_owned());
    }

    /// Adds the values of the variables `WALJET_*` of this process, except for secrets.
    pub fn add_variables(&mut self) {
        let variables: Vec<_> = std::env::vars_os().collect();
        for Given { path, raw, .. } in environment::read(&variables).0 {
            if let (Raw::Untyped(value), Some(key)) = (raw, Key::find(&path))
                && !key.kind.is_secret()
            {
                self.values.insert(path, value);
            }
        }
    }

    /// Returns those of all processes that run in this folder. The one that workers find comes first.
    #[must_use]
    pub fn running() -> Vec<Self> {
        let open = |folder: PathBuf| File::open(folder.join(Self::FILE)).ok();
        // Every user can create a file in the temporary folder.
        let is_own = |file: &File| file.metadata().is_ok_and(|found| found.uid() == geteuid().as_raw());
        let of_databases = fs::read_dir(Self::DATABASES).into_iter().flatten().flatten().map(|folder| folder.path());
        let files = [PathBuf::from(Self::FOLDER)].into_iter().chain(of_databases).filter_map(open);
        let mut all: Vec<Self> = Vec::new();
        for settings in files.filter_map(if_locked) {
            if all.iter().all(|other| other.database != settings.database) {
                all.push(settings);
            }
        }
        if all.is_empty() {
            all.extend(open(Self::spare_folder()).filter(is_own).and_then(if_locked));
        }
        all
    }

    /// Adds the values as a layer.
    pub(crate) fn add_to(&self, given: &mut Vec<Given>) {
        let origin = if self.command == Command::Dev { ValueOrigin::Dev } else { ValueOrigin::Serve };
        given.retain(|other| self.fixed.iter().all(|key| key != other.path.trim_end_matches("_file")));
        given.extend(self.values.iter().map(|(path, value)| Given {
            path: path.clone(),
            raw: Raw::Untyped(value.clone()),
            origin: origin.clone(),
        }));
    }
}

fn if_locked(file: File) -> Option<Settings> {
    let is_locked = matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock));
    is_locked.then(|| serde_json::from_reader(io::BufReader::new(file)).ok())?
}
