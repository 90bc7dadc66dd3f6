//! What a wait reports. Scripts rely on the member names.

use serde::Serialize;
use waljet_fault::Hint;
use waljet_fault::hint::command;

use crate::consumers::FailedEvents;
use crate::overview::Part;
use crate::problem::dead_letters;

/// The end of a wait.
#[derive(Debug, Serialize)]
pub struct Waited {
    /// Whether each event has had all of its effects.
    pub done: bool,
    /// Where that is not so.
    pub unfinished: Vec<Unfinished>,
}

/// Events that have not had their effect at one place.
#[derive(Clone, Debug, Serialize)]
pub struct Unfinished {
    /// Where they are.
    pub part: Part,
    /// The name of the consumer or the target.
    pub name: String,
    /// The database of a consumer.
    pub database: Option<String>,
    /// Whether waiting may help.
    pub state: State,
    /// The same for a person, with the reason.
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
pub enum State {
    /// The events may still have their effect.
    Waiting,
    /// They are dead letters, or wait behind one.
    Dead,
}

impl Unfinished {
    pub(super) fn waiting(part: Part, name: &str, what: impl Into<String>) -> Self {
        let (name, what) = (name.to_owned(), what.into());
        Self { part, name, database: None, state: State::Waiting, what, hint: None, failed: FailedEvents::default() }
    }

    /// `flag` names their owner in a command.
    pub(super) fn dead(part: Part, name: &str, (dead, behind): (u64, u64), flag: &str) -> Self {
        let dead = Self { state: State::Dead, ..Self::waiting(part, name, dead_letters(dead, behind)) };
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
