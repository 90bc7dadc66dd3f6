//! The result of a check: one line, with the remedy.

use crate::{Fault, Hint, Remedy};

/// One check of PostgreSQL, NATS or the configuration.
#[derive(Debug)]
pub struct Check {
    /// The checked object, in a few words: `wal_level`, `publication "waljet"`.
    pub name: String,
    /// The result.
    pub finding: Finding,
    /// How to fix a warning. A fault has its own advice, and a good result never asks for action.
    pub advice: Option<Hint>,
    /// The action that the hint recommends, for programs. The hint itself is only for people.
    pub remedy: Remedy,
}

/// The result of a check.
#[derive(Debug)]
pub enum Finding {
    /// Everything is correct; the text describes the state.
    Good(String),
    /// The setup works, but may cause surprises.
    Warning {
        /// What was found.
        message: String,
        /// The check's advice as [plain](Hint::plain) text.
        hint: String,
    },
    /// The relay cannot work like this.
    Fault(Fault),
}

impl Check {
    /// Creates a check that found no problem.
    #[must_use]
    pub fn good(name: impl Into<String>, found: impl Into<String>) -> Self {
        Self { name: name.into(), finding: Finding::Good(found.into()), advice: None, remedy: Remedy::Other }
    }

    /// Creates a check that found something that works, but may cause surprises.
    #[must_use]
    pub fn warning(name: impl Into<String>, message: impl Into<String>, hint: impl Into<Hint>) -> Self {
        let advice = hint.into();
        Self {
            name: name.into(),
            finding: Finding::Warning { message: message.into(), hint: advice.plain() },
            advice: Some(advice),
            remedy: Remedy::Other,
        }
    }

    /// Creates a check that found a fault.
    #[must_use]
    pub fn fault(name: impl Into<String>, fault: Fault) -> Self {
        Self { name: name.into(), remedy: fault.remedy, finding: Finding::Fault(fault), advice: None }
    }

    /// Sets the action that the hint recommends.
    #[must_use]
    pub fn asking_for(self, remedy: Remedy) -> Self {
        Self { remedy, ..self }
    }
}
