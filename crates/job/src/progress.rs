//! Progress reporting for long-running jobs.

use std::fmt::Debug;

use waljet_fault::{Hint, hint};

/// Receives the progress of a job, on behalf of a terminal, a log, or nobody.
pub trait Reporter: Debug + Send + Sync {
    /// Begins a step, such as "reading the stream". It ends when the result is dropped.
    fn begin(&self, step: &'static str) -> Box<dyn Progress>;

    /// Prints advice that cannot wait for the final report, such as what the operator has to do in the meantime.
    fn advise(&self, text: &Hint);

    /// Like [`advise`](Self::advise), for a text that names no command.
    fn remark(&self, text: &str) {
        self.advise(&text.into());
    }

    /// Prints a warning, even if the reporter suppresses other remarks.
    fn warn(&self, text: &Hint) {
        self.advise(&hint!("warning: {}", text));
    }
}

/// The progress of one step.
pub trait Progress: Debug + Send + Sync {
    /// Shows how much of the step is done.
    fn show(&mut self, done: u64, of: u64);

    /// Shows what the step is waiting for; `None` if it is not waiting.
    fn waits_for(&mut self, reason: Option<Hint>);

    /// Ends the step, and reports how much was done.
    fn finish(self: Box<Self>, done: u64, of: u64);
}

/// Reports to nobody.
#[derive(Clone, Copy, Debug)]
pub struct Silent;

impl Reporter for Silent {
    fn begin(&self, _: &'static str) -> Box<dyn Progress> {
        Box::new(Self)
    }

    fn advise(&self, _: &Hint) {}
}

impl Progress for Silent {
    fn show(&mut self, _: u64, _: u64) {}

    fn waits_for(&mut self, _: Option<Hint>) {}

    fn finish(self: Box<Self>, _: u64, _: u64) {}
}
