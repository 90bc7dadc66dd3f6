//! A fault is waljet's error type: a description for operators, and the action that the pipeline takes.

use std::error::Error;
use std::fmt;
use std::time::Duration;

use serde::{Serialize, Serializer};

use crate::hint::Hint;
use crate::remedy::Remedy;

/// A stable code for a kind of fault, with the action that it requires; each has a section in
/// `docs/reference/errors.md`.
///
/// `waljet docs errors` prints the table of all codes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct Code {
    name: &'static str,
    action: Action,
    class: Class,
}

/// Why a server did not do what was asked, as far as the code says.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
enum Class {
    Outage,
    Rejection,
    Other,
}

impl Code {
    /// A server cannot be reached or cannot answer yet, so the relay retries. That says nothing about the
    /// configuration.
    #[must_use]
    pub const fn outage(name: &'static str) -> Self {
        Self { class: Class::Outage, ..Self::retry(name) }
    }

    /// A server rejects what was asked, until somebody changes a setting. A running relay retries, so that it needs no
    /// restart afterwards.
    #[must_use]
    pub const fn rejection(name: &'static str) -> Self {
        Self { class: Class::Rejection, ..Self::retry(name) }
    }

    /// A fault that may disappear by itself, so the relay retries.
    #[must_use]
    pub const fn retry(name: &'static str) -> Self {
        Self { name, action: Action::Retry, class: Class::Other }
    }

    /// A fault of one event, which can never be stored as it is.
    #[must_use]
    pub const fn dead_letter(name: &'static str) -> Self {
        Self { name, action: Action::DeadLetter, class: Class::Other }
    }

    /// A fault that an operator must fix.
    #[must_use]
    pub const fn halt(name: &'static str) -> Self {
        Self { name, action: Action::Halt, class: Class::Rejection }
    }

    /// Events may be missing.
    #[must_use]
    pub const fn gap(name: &'static str) -> Self {
        Self { name, action: Action::Gap, class: Class::Other }
    }

    /// Returns the name that messages, metrics and documents use.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.name
    }

    /// Returns the default action of a running relay. A single fault can override it.
    #[must_use]
    pub const fn action(self) -> Action {
        self.action
    }

    /// Returns whether the code is that of an [outage](Self::outage).
    #[must_use]
    pub const fn is_outage(self) -> bool {
        matches!(self.class, Class::Outage)
    }

    /// Returns whether retrying cannot help until somebody changes a setting.
    #[must_use]
    pub const fn is_rejection(self) -> bool {
        matches!(self.class, Class::Rejection)
    }
}

impl fmt::Display for Code {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

impl Serialize for Code {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name)
    }
}

/// What the pipeline must do after a fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Action {
    /// Retry without limit, with a backoff. Nothing is confirmed meanwhile.
    Retry,
    /// Make the event a dead letter, because it can never be stored as it is. Other events are not affected.
    DeadLetter,
    /// Stop, because an operator must change something first. Exit code 1, or 3 if a check before the start found it.
    Halt,
    /// Stop, because events may be missing between those that are stored and those that the source can send. Exit code
    /// 4.
    Gap,
}

/// A fault: the operation and its object, what was expected and found, and how to fix it.
#[derive(Debug)]
pub struct Fault {
    /// The error code.
    pub code: Code,
    /// The action that the fault requires.
    pub action: Action,
    /// Lowercase, without a full stop; never contains a payload, a header value or a row value.
    pub message: String,
    /// The advice (a hint with its commands): how to fix the fault with a command, a statement or a setting.
    pub advice: Option<Hint>,
    /// The advice as [plain](Hint::plain) text, for the users of libraries.
    pub hint: Option<String>,
    /// The action that the hint recommends, for programs. The hint itself is only for people.
    pub remedy: Remedy,
    /// The cause.
    pub cause: Option<Box<dyn Error + Send + Sync>>,
    /// An upper bound for the next retry delay, if the usual backoff would be too long. For example, a standby must
    /// take over soon after the slot is free.
    pub retry_within: Option<Duration>,
}

impl Fault {
    /// Creates a fault without a hint and a cause, with the action of its code.
    #[must_use]
    pub fn new(code: Code, message: impl Into<String>) -> Self {
        Self::acting(code, code.action, message)
    }

    /// Creates a fault that overrides the action of its code, for example because a one-off command does not retry.
    #[must_use]
    pub fn acting(code: Code, action: Action, message: impl Into<String>) -> Self {
        Self {
            code,
            action,
            message: message.into(),
            advice: None,
            hint: None,
            remedy: Remedy::Other,
            cause: None,
            retry_within: None,
        }
    }

    /// Returns whether the fault lasts until an operator acts. A gap is not a rejection: a repair may close it.
    #[must_use]
    pub fn is_rejection(&self) -> bool {
        self.action == Action::Halt || self.action == Action::Retry && self.code.class == Class::Rejection
    }

    /// Adds a hint that says how to fix the fault.
    #[must_use]
    pub fn hint(self, hint: impl Into<Hint>) -> Self {
        self.with_advice(Some(hint.into()))
    }

    /// Replaces the hint, for example with that of the fault's cause.
    #[must_use]
    pub fn with_advice(mut self, advice: Option<Hint>) -> Self {
        self.set_advice(advice);
        self
    }

    /// Replaces the hint in place.
    pub fn set_advice(&mut self, advice: Option<Hint>) {
        self.hint = advice.as_ref().map(Hint::plain);
        self.advice = advice;
    }

    /// Returns the hint, formatted for [the log](Hint::printed).
    #[must_use]
    pub fn printed_hint(&self) -> Option<impl fmt::Display + use<>> {
        self.advice.as_ref().map(Hint::printed)
    }

    /// Sets the action that the hint recommends.
    #[must_use]
    pub fn asking_for(self, remedy: Remedy) -> Self {
        Self { remedy, ..self }
    }

    /// Adds the cause.
    #[must_use]
    pub fn cause(mut self, cause: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        self.cause = Some(cause.into());
        self
    }

    /// Sets an upper bound for the next retry delay.
    #[must_use]
    pub fn retry_within(mut self, pause: Duration) -> Self {
        self.retry_within = Some(pause);
        self
    }

    /// Returns the causes of the fault, nearest first. It omits a cause that the message or an earlier cause contains:
    /// many errors repeat the ones that caused them.
    #[must_use]
    pub fn causes(&self) -> Vec<String> {
        let mut causes: Vec<String> = Vec::new();
        let mut cause = self.source();
        while let Some(error) = cause {
            let text = error.to_string();
            if !self.message.contains(&text) && !causes.iter().any(|before| before.contains(&text)) {
                causes.push(text);
            }
            cause = error.source();
        }
        causes
    }

    /// Returns the message and its causes in one line.
    #[must_use]
    pub fn summary(&self) -> String {
        let mut text = self.message.clone();
        for cause in self.causes() {
            text.push_str(": ");
            text.push_str(&cause);
        }
        text
    }
}

impl fmt::Display for Fault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}

impl Error for Fault {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        self.cause.as_deref().map(|cause| cause as &(dyn Error + 'static))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_was_said_already_is_not_said_again() {
        let code = Code::retry("x");
        let inner = Fault::new(code, "refused").cause("refused");
        let fault = Fault::new(code, "connect to h").cause(Fault::new(code, "no way: refused").cause(inner));
        assert_eq!(fault.causes(), ["no way: refused"]);
        assert_eq!(fault.summary(), "connect to h: no way: refused");
        assert_eq!(Fault::new(code, "a: b").cause("b").summary(), "a: b");
    }
}
