//! Shows the progress of long work on standard error: a bar on a terminal, otherwise a line at intervals.
//!
//! Operations report their progress through the `Reporter` trait, without knowing who reads it. This module has one
//! implementation for interactive commands, one for commands whose standard output is reserved for a report, and one
//! for the log of a long-running process.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use waljet_fault::{Hint, Invocation};
use waljet_job::Reporter;
use waljet_ops::init::{InitStep, StepReporter};

use crate::render::{print_data, print_note};
use crate::stderr;

/// How often a progress line is written when there is no progress bar.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(5);

/// How long a wait must last before it is reported, because connecting always takes a moment.
const WAIT_REPORT_THRESHOLD: Duration = Duration::from_secs(2);

/// The layout of the bar. It has no colours, so `NO_COLOR` needs no handling.
const BAR_TEMPLATE: &str = "{msg} [{bar:30}] {percent}%, {human_pos} of {human_len}, {per_sec:0}, {eta} left";

/// Reports progress and setup steps to the user who is running a command.
#[derive(Debug)]
pub(crate) struct Terminal(pub(crate) Invocation);

impl Reporter for Terminal {
    fn begin(&self, step: &'static str) -> Box<dyn waljet_job::Progress> {
        Box::new(ProgressDisplay { invocation: self.0.clone(), ..ProgressDisplay::new(step, false) })
    }

    fn advise(&self, text: &Hint) {
        print_note(&text.text(&self.0));
    }
}

impl StepReporter for Terminal {
    fn step(&self, step: InitStep<'_>) {
        // Continue the work even if standard output is closed.
        let _ = print_data(&self.0.printing(|| format!("{step}\n")));
    }
}

/// Like [`Terminal`], but writes steps to standard error, so that standard output has only the command's report.
#[derive(Debug)]
pub(crate) struct StderrReporter(pub(crate) Terminal);

impl Reporter for StderrReporter {
    fn begin(&self, step: &'static str) -> Box<dyn waljet_job::Progress> {
        self.0.begin(step)
    }

    fn advise(&self, text: &Hint) {
        self.0.advise(text);
    }
}

impl StepReporter for StderrReporter {
    fn step(&self, step: InitStep<'_>) {
        let Self(Terminal(invocation)) = self;
        print_note(&invocation.printing(|| step.to_string()));
    }
}

/// Reports to the log of a running process.
#[derive(Debug)]
pub(crate) struct LogReporter;

impl Reporter for LogReporter {
    fn begin(&self, step: &'static str) -> Box<dyn waljet_job::Progress> {
        Box::new(ProgressDisplay::new(step, true))
    }

    fn advise(&self, text: &Hint) {
        tracing::info!("{}", text.printed());
    }

    fn warn(&self, text: &Hint) {
        tracing::warn!("{}", text.printed());
    }
}

impl StepReporter for LogReporter {
    fn step(&self, step: InitStep<'_>) {
        tracing::info!("{step}");
    }
}

/// Displays the progress of one long-running step.
#[derive(Debug)]
struct ProgressDisplay {
    /// The name of the step.
    what: &'static str,
    /// Whether lines go to the log instead of the terminal. Waits are then not reported, because the relay logs them.
    writes_to_log: bool,
    /// Whether to draw a progress bar, which requires standard error to be a terminal.
    draws_bar: bool,
    /// The bar, once there is something to count. It is cleared when it is dropped.
    bar: Option<ProgressBar>,
    last_line_at: Instant,
    /// What the step is waiting for, since when, and whether the wait has been reported.
    current_wait: Option<(Hint, Instant, bool)>,
    /// The global flags that commands in hints must repeat.
    invocation: Invocation,
}

impl ProgressDisplay {
    fn new(what: &'static str, writes_to_log: bool) -> Self {
        Self {
            what,
            writes_to_log,
            draws_bar: io::stderr().is_terminal(),
            bar: None,
            last_line_at: Instant::now(),
            current_wait: None,
            invocation: Invocation::default(),
        }
    }

    fn write_line(&self, done: u64, of: u64) {
        if self.writes_to_log {
            tracing::info!(done, of, "{}", self.what);
        } else {
            print_note(&format!("{}: {done} of {of}", self.what));
        }
    }

    fn bar(&self) -> ProgressBar {
        let bar = ProgressBar::new(0);
        if let Ok(style) = ProgressStyle::with_template(BAR_TEMPLATE) {
            bar.set_style(style.progress_chars("=> "));
        }
        bar.set_message(self.what);
        stderr::share_with(&bar);
        bar
    }
}

impl waljet_job::Progress for ProgressDisplay {
    fn show(&mut self, done: u64, of: u64) {
        // With a total of zero, the bar would look full.
        if of == 0 {
            return;
        }
        if self.draws_bar && self.bar.is_none() {
            self.bar = Some(self.bar());
        }
        if let Some(bar) = &self.bar {
            bar.set_length(of);
            bar.set_position(done);
        } else if self.last_line_at.elapsed() >= PROGRESS_LINE_INTERVAL {
            self.last_line_at = Instant::now();
            self.write_line(done, of);
        }
    }

    fn finish(mut self: Box<Self>, done: u64, of: u64) {
        self.bar = None;
        let what = self.what;
        match of {
            0 if self.writes_to_log => tracing::info!("{what}: there was nothing to publish"),
            0 => print_note(&format!("{what}: there was nothing to publish")),
            _ => self.write_line(done, of),
        }
    }

    fn waits_for(&mut self, reason: Option<Hint>) {
        let Some(reason) = reason.filter(|_| !self.writes_to_log) else {
            self.current_wait = None;
            return;
        };
        match &mut self.current_wait {
            Some((current_reason, since, reported)) if *current_reason == reason => {
                if !*reported && since.elapsed() >= WAIT_REPORT_THRESHOLD {
                    *reported = true;
                    print_note(&format!("{}: waiting: {}", self.what, reason.text(&self.invocation)));
                }
            }
            _ => self.current_wait = Some((reason, Instant::now(), false)),
        }
    }
}

#[cfg(test)]
mod tests {
    use waljet_job::Progress as _;

    use super::*;

    #[test]
    fn a_terminal_gets_no_bar_for_0_of_0() {
        let mut progress = ProgressDisplay::new("catch-up", true);
        progress.draws_bar = true;
        progress.show(0, 0);
        assert!(progress.bar.is_none());
    }
}
