//! The report of `init`, for a command that sets up at each of its starts.

use waljet_fault::Hint;
use waljet_job::{Progress, Reporter, Silent};

use super::{Step, StepReporter};

/// Passes on what was changed, and warnings. The other remarks of `init` are about typing that command.
#[derive(Debug)]
pub struct Changes<'a>(pub &'a dyn StepReporter);

impl Reporter for Changes<'_> {
    fn begin(&self, step: &'static str) -> Box<dyn Progress> {
        Silent.begin(step)
    }

    fn advise(&self, _: &Hint) {}

    fn warn(&self, text: &Hint) {
        self.0.warn(text);
    }
}

impl StepReporter for Changes<'_> {
    fn step(&self, step: Step<'_>) {
        if !matches!(step, Step::Exists(_) | Step::Outdated(..)) {
            self.0.step(step);
        }
    }
}

/// Passes on no steps, for a command that sums them up in one line.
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
    fn step(&self, _: Step<'_>) {}
}
