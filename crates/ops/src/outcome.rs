//! What all operations have in common: who asks, whether anything may change, and how they end.

use std::pin::Pin;

use waljet_fault::{Fault, Hint};
use waljet_job::error::CONFIRMATION;
use waljet_job::{Exit, Failure, halt};

/// An operation that has not begun yet. It fails if there is nothing to report.
///
/// It is boxed so that it is compiled once, in this crate, and not again for each command and route.
pub type Operation<'a, R> = Pin<Box<dyn Future<Output = Result<Outcome<R>, Failure>> + Send + 'a>>;

/// Who asks for a change, and why.
#[derive(Clone, Debug)]
pub struct Caller {
    /// A name for the history.
    pub name: String,
    /// The reason, if one was given.
    pub reason: Option<String>,
}

/// Whether an operation that cannot be undone is done.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// It only reports what it would do.
    DryRun,
    /// It is done.
    Confirmed,
}

impl Effect {
    /// Returns whether it is done.
    pub fn is_confirmed(self) -> bool {
        self == Self::Confirmed
    }

    /// Fails in a dry run. `what` says what would have happened.
    pub fn confirm(self, what: &str) -> Result<(), Failure> {
        self.confirm_with("--yes", what)
    }

    /// Like [`confirm`](Self::confirm), for a command that needs these flags to do it.
    pub(crate) fn confirm_with(self, flags: &str, what: &str) -> Result<(), Failure> {
        if self.is_confirmed() {
            return Ok(());
        }
        Err(Failure::usage([
            halt(CONFIRMATION, format!("nothing was done: {what}")).hint(format!("add {flags} to do it"))
        ]))
    }
}

/// The end of an operation that has something to report, even if it could not do everything.
#[derive(Debug)]
pub struct Outcome<R> {
    /// What it has found or done.
    pub report: R,
    /// What a person should know besides, such as the next command.
    pub remarks: Vec<Hint>,
    /// What a script learns from it.
    pub exit: Exit,
    /// Why it could not do everything.
    pub faults: Vec<Fault>,
}

impl<R> Outcome<R> {
    /// Reports a success.
    pub fn of(report: R) -> Self {
        Self { report, remarks: Vec::new(), exit: Exit::Done, faults: Vec::new() }
    }

    /// Changes the report, and keeps the rest.
    pub fn map<T>(self, change: impl FnOnce(R) -> T) -> Outcome<T> {
        Outcome { report: change(self.report), remarks: self.remarks, exit: self.exit, faults: self.faults }
    }

    /// Says that the report shows a fault, if it does.
    pub fn shows_fault(self, does: bool) -> Self {
        if does { Self { exit: Exit::CheckFault, ..self } } else { self }
    }

    pub(crate) fn remark(self, text: impl Into<Hint>) -> Self {
        self.remarks([text])
    }

    /// Adds any number of remarks, such as one that is optional.
    pub(crate) fn remarks(mut self, texts: impl IntoIterator<Item = impl Into<Hint>>) -> Self {
        self.remarks.extend(texts.into_iter().map(Into::into));
        self
    }

    /// Adds the result of the last step.
    pub fn and(mut self, last: Result<(), impl Into<Failure>>) -> Self {
        if let Err(failure) = last {
            Failure { exit: self.exit, faults: self.faults } = failure.into();
        }
        self
    }

    /// Adds why parts of the report are missing, if any are.
    pub(crate) fn missing(self, faults: Vec<Fault>) -> Self {
        self.and(if faults.is_empty() { Ok(()) } else { Err(Failure { exit: Exit::Failed, faults }) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dry_run_has_its_report_and_ends_as_wrong_usage() {
        let outcome = Outcome::of(7).and(Effect::DryRun.confirm("x"));
        assert_eq!((outcome.report, outcome.exit, outcome.faults[0].code), (7, Exit::Usage, CONFIRMATION));
        assert_eq!(Outcome::of(7).and(Effect::Confirmed.confirm("x")).exit, Exit::Done);
    }
}
