//! Constructors for validation errors. Each message names the key and where its value was set.

use waljet_event::InvalidPattern;
use waljet_fault::Fault;
use waljet_job::halt;

use super::key::variable;
use super::resolve::{ConfigFileState, Effective};
use crate::error::{CONFIG_CONFLICT, CONFIG_MISSING, CONFIG_VALUE, SECRET_FILE};

impl Effective {
    /// Formats a key as `key (origin)`.
    fn key_with_origin(&self, path: &str) -> String {
        let origin = self.entry(path).map(|entry| entry.origin.to_string());
        format!("{path} ({})", origin.unwrap_or_default())
    }

    /// Returns an error if a required key is not set; `what` says what the key specifies. Returns `None` for a key that
    /// is only misspelt, because that is already reported.
    pub(super) fn missing(&self, path: &str, what: &str) -> Option<Fault> {
        if self.is_set(path) || self.misspelt.contains(path) {
            return None;
        }
        let fault = halt(CONFIG_MISSING, format!("{path} is not set: it must specify {what}"));
        let variable = variable(path);
        Some(match &self.file {
            ConfigFileState::Absent { expected } => fault.hint(format!(
                "there is no file {expected}: specify your configuration file with --config, or set the environment \
                 variable {variable}"
            )),
            _ => fault.hint(format!("set {path} in the configuration file, or the environment variable {variable}")),
        })
    }

    /// Says that the file of a key does not exist, if that is so.
    fn absence(&self, path: &str) -> Option<String> {
        let (file, origin) = (self.absent_file(path)?, &self.entry(path)?.origin);
        Some(format!("{path}_file ({origin}): file {file:?} does not exist"))
    }

    /// Describes each secret file that does not exist.
    pub fn absent_secrets(&self) -> Vec<String> {
        self.entries.iter().filter_map(|entry| self.absence(&entry.path)).collect()
    }

    /// Returns an error if the file of a key does not exist; `why` says what the command needs the value for.
    pub fn needed_secret(&self, path: &str, why: &str) -> Option<Fault> {
        Some(halt(SECRET_FILE, format!("{}, but {why}", self.absence(path)?)))
    }

    /// Returns the error for two keys that exclude each other.
    pub(super) fn conflict(&self, one: &str, other: &str) -> Fault {
        halt(
            CONFIG_CONFLICT,
            format!("{} and {} cannot both be set", self.key_with_origin(one), self.key_with_origin(other)),
        )
        .hint("remove one of them")
    }

    /// Returns the error for a key that conflicts with other settings, for the reason `what`.
    pub(super) fn conflict_because(&self, path: &str, what: &str) -> Fault {
        halt(CONFIG_CONFLICT, format!("{}: {what}", self.key_with_origin(path)))
    }

    /// Returns an error if `path` is set but `other`, which it requires, is not.
    pub(super) fn needs(&self, path: &str, other: &str) -> Option<Fault> {
        let lacking = self.is_set(path) && !self.is_set(other) && !self.misspelt.contains(other);
        lacking.then(|| {
            halt(CONFIG_MISSING, format!("{} needs {other}, which is not set", self.key_with_origin(path)))
                .hint(format!("set {other} in the configuration file, or the environment variable {}", variable(other)))
        })
    }

    pub(super) fn invalid_value(&self, path: &str, what: &str) -> Fault {
        halt(CONFIG_VALUE, format!("{}: {what}", self.key_with_origin(path)))
    }

    /// Returns the error for an event type pattern that would match no event.
    pub(super) fn invalid_pattern(&self, path: &str, pattern: &str, why: InvalidPattern) -> Fault {
        self.invalid_value(path, &format!("the type {pattern:?} {why}")).hint(why.hint())
    }
}
