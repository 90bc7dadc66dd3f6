//! What `waljet wait` reports: the unfinished events of each part (the timers, the relay, a consumer or a webhook
//! target). Scripts rely on the member names.

use serde::Serialize;
use waljet_fault::Hint;
use waljet_fault::hint::command;

use crate::consumers::FailedEvents;
use crate::overview::SystemPart;
use crate::problem::dead_letters;

/// The result of a wait.
#[derive(Debug, Serialize)]
pub struct Waited {
    /// Whether every event has been fully processed.
    pub done: bool,
    /// The parts that still have unfinished events.
    pub unfinished: Vec<Unfinished>,
}

/// The unfinished events of one part.
#[derive(Clone, Debug, Serialize)]
pub struct Unfinished {
    /// The part in which the events are waiting.
    pub part: SystemPart,
    /// The name of the consumer or the target.
    pub name: String,
    /// The database of a consumer.
    pub database: Option<String>,
    /// Whether waiting may help.
    pub state: UnfinishedState,
    /// A description of the state, with the reason.
    pub what: String,
    /// A command that helps.
    pub hint: Option<Hint>,
    /// The first events of a consumer that have failed.
    #[serde(flatten)]
    pub failed: FailedEvents,
}

/// Whether waiting may help.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum UnfinishedState {
    /// The events may still be processed.
    Waiting,
    /// The events are dead letters, wait behind one, or were dropped with their table.
    Dead,
}

impl Unfinished {
    pub(super) fn waiting(part: SystemPart, name: &str, what: impl Into<String>) -> Self {
        let (name, what) = (name.to_owned(), what.into());
        Self {
            part,
            name,
            database: None,
            state: UnfinishedState::Waiting,
            what,
            hint: None,
            failed: FailedEvents::default(),
        }
    }

    /// Describes dead letters. `flag` selects their consumer or target in the suggested command.
    pub(super) fn dead(part: SystemPart, name: &str, (dead, behind): (u64, u64), flag: &str) -> Self {
        let dead = Self { state: UnfinishedState::Dead, ..Self::waiting(part, name, dead_letters(dead, behind)) };
        dead.hint(command(format!("dead-letters list {flag}")))
    }

    pub(super) fn hint(self, hint: impl Into<Hint>) -> Self {
        Self { hint: Some(hint.into()), ..self }
    }

    /// Says on one line what is unfinished, and what helps.
    pub fn line(&self) -> Hint {
        self.part.line(&self.name, &self.what.clone().into(), self.hint.as_ref())
    }
}
