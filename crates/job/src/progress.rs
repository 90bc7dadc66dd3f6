//! How long work tells its caller how far it is.

use std::fmt::Debug;

use waljet_fault::{Hint, hint};

/// Whoever waits for a job: a person at a terminal, a log, or nobody.
pub trait Reporter: Debug + Send + Sync {
    /// Begins a step, such as "reading the stream". It ends when the result is dropped.
    fn begin(&self, step: &'static str) -> Box<dyn Progress>;

    /// Says something that must not wait for the report, such as what a person has to do meanwhile.
    fn advise(&self, text: &Hint);

    /// Does the same with a text that names no command.
    fn remark(&self, text: &str) {
        self.advise(&text.into());
    }

    /// Says something that matters also to those who get no other remarks.
    fn warn(&self, text: &Hint) {
        self.advise(&hint!("warning: {}", text));
    }
}

/// The progress of one step.
pub trait Progress: Debug + Send + Sync {
    /// Shows how much of it is done.
    fn show(&mut self, done: u64, of: u64);

    /// Shows what it waits for; `None` if it does not wait.
    fn waits_for(&mut self, reason: Option<Hint>);

    /// Ends it, and says how much was done.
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
