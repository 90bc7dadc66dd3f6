//! The faults that checks report about keys. Each says where the values come from.

use waljet_event::InvalidPattern;
use waljet_fault::Fault;
use waljet_job::halt;

use super::key::variable;
use super::resolve::{Effective, File};
use crate::error::{CONFIG_CONFLICT, CONFIG_MISSING, CONFIG_VALUE};

impl Effective {
    /// `key (origin)`.
    fn place(&self, path: &str) -> String {
        let origin = self.entry(path).map(|entry| entry.origin.to_string());
        format!("{path} ({})", origin.unwrap_or_default())
    }

    /// Returns the fault of a key that has to be set, unless it is. A misspelt one was reported already.
    pub(super) fn missing(&self, path: &str, what: &str) -> Option<Fault> {
        if self.is_set(path) || self.misspelt.contains(path) {
            return None;
        }
        let (fault, variable) = (halt(CONFIG_MISSING, format!("{path} is not set: {what}")), variable(path));
        Some(match &self.file {
            File::Absent { expected } => fault.hint(format!(
                "there is no file {expected}: name yours with --config, or set the environment variable {variable}"
            )),
            _ => fault.hint(format!("set {path} in the configuration file, or the environment variable {variable}")),
        })
    }

    pub(super) fn conflict(&self, one: &str, other: &str) -> Fault {
        halt(CONFIG_CONFLICT, format!("{} and {} exclude each other", self.place(one), self.place(other)))
            .hint("remove one of them")
    }

    pub(super) fn conflict_text(&self, path: &str, what: &str) -> Fault {
        halt(CONFIG_CONFLICT, format!("{}: {what}", self.place(path)))
    }

    pub(super) fn needs(&self, path: &str, other: &str) -> Option<Fault> {
        let lacking = self.is_set(path) && !self.is_set(other) && !self.misspelt.contains(other);
        lacking.then(|| {
            halt(CONFIG_MISSING, format!("{} needs {other}, which is not set", self.place(path)))
                .hint(format!("set {other} in the configuration file, or the environment variable {}", variable(other)))
        })
    }

    pub(super) fn wrong(&self, path: &str, what: &str) -> Fault {
        halt(CONFIG_VALUE, format!("{}: {what}", self.place(path)))
    }

    /// Reports an item of a list of types that would match no event.
    pub(super) fn wrong_pattern(&self, path: &str, pattern: &str, why: InvalidPattern) -> Fault {
        self.wrong(path, &format!("the type {pattern:?} {why}")).hint(why.hint())
    }
}
