//! Filters for the output of `init`, used by commands that run the setup at every start.

use waljet_fault::Hint;
use waljet_job::{Progress, Reporter, Silent};

use super::{InitStep, StepReporter};

/// Forwards only changes and warnings. The other output of `init` is meant for someone who ran that command.
#[derive(Debug)]
pub struct ChangesOnlyReporter<'a>(pub &'a dyn StepReporter);

impl Reporter for ChangesOnlyReporter<'_> {
    fn begin(&self, step: &'static str) -> Box<dyn Progress> {
        Silent.begin(step)
    }

    fn advise(&self, _: &Hint) {}

    fn warn(&self, text: &Hint) {
        self.0.warn(text);
    }
}

impl StepReporter for ChangesOnlyReporter<'_> {
    fn step(&self, step: InitStep<'_>) {
        if !matches!(step, InitStep::Exists(_)) {
            self.0.step(step);
        }
    }
}

/// Forwards only warnings, for a command that summarizes the steps in one line.
#[derive(Debug)]
pub struct Warnings<'a>(pub &'a dyn StepReporter);

impl Reporter for Warnings<'_> {
    fn begin(&self, step: &'static str) -> Box<dyn Progress> {
        Silent.begin(step)
    }

    fn advise(&self, _: &Hint) {}

    fn warn(&self, text: &Hint) {
        self.0.warn(text);
    }
}

impl StepReporter for Warnings<'_> {
    fn step(&self, _: InitStep<'_>) {}
}
