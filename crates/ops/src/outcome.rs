//! Types shared by all operations: the caller, the choice between a dry run and a real run, and the outcome.

use std::pin::Pin;

use waljet_fault::{Fault, Hint};
use waljet_job::error::CONFIRMATION;
use waljet_job::{Exit, Failure, halt};

/// The future of an operation. It returns an error only if there is no report at all.
///
/// It is boxed so that it is compiled once, in this crate, and not again for each command and route.
pub type Operation<'a, R> = Pin<Box<dyn Future<Output = Result<OperationOutcome<R>, Failure>> + Send + 'a>>;

/// Who asks for a change, and why.
#[derive(Clone, Debug)]
pub struct Caller {
    /// The name that is recorded in the event's history.
    pub name: String,
    /// The reason, if one was given.
    pub reason: Option<String>,
}

/// Whether an irreversible operation is carried out, or is only a dry run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// The operation only reports what it would do.
    DryRun,
    /// The operation is carried out.
    Confirmed,
}

impl Effect {
    /// Returns whether the operation is carried out.
    pub fn is_confirmed(self) -> bool {
        self == Self::Confirmed
    }

    /// Fails in a dry run. `what` names the operation and its object, and says what would have happened.
    pub fn confirm(self, what: &str) -> Result<(), Failure> {
        self.confirm_with("--yes", what)
    }

    /// Like [`confirm`](Self::confirm), for a command that needs `flags` instead of just `--yes`.
    pub(crate) fn confirm_with(self, flags: &str, what: &str) -> Result<(), Failure> {
        if self.is_confirmed() {
            return Ok(());
        }
        let message = format!("nothing was changed, because this operation needs confirmation: {what}");
        let hint = format!("repeat the command, and add {flags} to confirm it");
        Err(Failure::usage([halt(CONFIRMATION, message).hint(hint)]))
    }
}

/// The result of an operation that produced a report, even if it failed in part.
#[derive(Debug)]
pub struct OperationOutcome<R> {
    /// What the operation found or did.
    pub report: R,
    /// Additional notes for the user, such as the next command to run.
    pub remarks: Vec<Hint>,
    /// The exit status.
    pub exit: Exit,
    /// The errors that made the operation incomplete.
    pub faults: Vec<Fault>,
}

impl<R> OperationOutcome<R> {
    /// Reports a success.
    pub fn of(report: R) -> Self {
        Self { report, remarks: Vec::new(), exit: Exit::Done, faults: Vec::new() }
    }

    /// Changes the report, and keeps the rest.
    pub fn map<T>(self, change: impl FnOnce(R) -> T) -> OperationOutcome<T> {
        OperationOutcome { report: change(self.report), remarks: self.remarks, exit: self.exit, faults: self.faults }
    }

    /// Sets the exit status to [`Exit::CheckFault`] if `does` is true.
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

    /// Merges the result of a final step: its failure replaces the exit status and the faults.
    pub fn and(mut self, last: Result<(), impl Into<Failure>>) -> Self {
        if let Err(failure) = last {
            Failure { exit: self.exit, faults: self.faults } = failure.into();
        }
        self
    }

    /// Marks the outcome as failed if `faults`, which explain missing parts of the report, is not empty.
    pub(crate) fn missing(self, faults: Vec<Fault>) -> Self {
        self.and(if faults.is_empty() { Ok(()) } else { Err(Failure { exit: Exit::Failed, faults }) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dry_run_has_its_report_and_ends_as_wrong_usage() {
        let outcome = OperationOutcome::of(7).and(Effect::DryRun.confirm("x"));
        assert_eq!((outcome.report, outcome.exit, outcome.faults[0].code), (7, Exit::Usage, CONFIRMATION));
        assert_eq!(OperationOutcome::of(7).and(Effect::Confirmed.confirm("x")).exit, Exit::Done);
    }
}
