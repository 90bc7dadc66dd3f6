//! Shows the progress of long work on standard error: a bar on a terminal, otherwise a line at intervals.

use std::io::{self, IsTerminal};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressStyle};
use waljet_fault::{Hint, Invocation};
use waljet_job::Reporter;
use waljet_ops::init::{Step, StepReporter};

use crate::render::{data, note};
use crate::stderr;

/// How often a plain line is written.
const WRITE: Duration = Duration::from_secs(5);

/// Waiting is reported only after this time, because connecting always takes a moment.
const REPORT_WAIT_AFTER: Duration = Duration::from_secs(2);

/// The layout of the bar. It has no colours, so `NO_COLOR` needs no handling.
const BAR: &str = "{msg} [{bar:30}] {percent}%, {human_pos} of {human_len}, {per_sec:0}, {eta} left";

/// Reports to the person who has typed a command.
#[derive(Debug)]
pub(crate) struct Terminal(pub(crate) Invocation);

impl Reporter for Terminal {
    fn begin(&self, step: &'static str) -> Box<dyn waljet_job::Progress> {
        Box::new(Progress { invocation: self.0.clone(), ..Progress::new(step, false) })
    }

    fn advise(&self, text: &Hint) {
        note(&text.text(&self.0));
    }
}

impl StepReporter for Terminal {
    fn step(&self, step: Step<'_>) {
        // The work goes on if nobody reads about it.
        let _ = data(&self.0.printing(|| format!("{step}\n")));
    }
}

/// Like [`Terminal`], and leaves standard output to the report of the command.
#[derive(Debug)]
pub(crate) struct Remarks(pub(crate) Terminal);

impl Reporter for Remarks {
    fn begin(&self, step: &'static str) -> Box<dyn waljet_job::Progress> {
        self.0.begin(step)
    }

    fn advise(&self, text: &Hint) {
        self.0.advise(text);
    }
}

impl StepReporter for Remarks {
    fn step(&self, step: Step<'_>) {
        let Self(Terminal(invocation)) = self;
        note(&invocation.printing(|| step.to_string()));
    }
}

/// Reports to the log of a running process.
#[derive(Debug)]
pub(crate) struct Log;

impl Reporter for Log {
    fn begin(&self, step: &'static str) -> Box<dyn waljet_job::Progress> {
        Box::new(Progress::new(step, true))
    }

    fn advise(&self, text: &Hint) {
        tracing::info!("{}", text.printed());
    }

    fn warn(&self, text: &Hint) {
        tracing::warn!("{}", text.printed());
    }
}

impl StepReporter for Log {
    fn step(&self, step: Step<'_>) {
        tracing::info!("{step}");
    }
}

/// Shows the progress of one piece of work.
#[derive(Debug)]
struct Progress {
    what: &'static str,
    /// Whether lines go to the log, which already reports what the relay waits for.
    logs: bool,
    /// Whether a bar is drawn: where standard error is a terminal.
    draws: bool,
    /// The bar, once there is something to count. It is cleared when it is dropped.
    bar: Option<ProgressBar>,
    written: Instant,
    /// What it waits for, since when, and whether that was reported.
    waits: Option<(Hint, Instant, bool)>,
    invocation: Invocation,
}

impl Progress {
    fn new(what: &'static str, logs: bool) -> Self {
        Self {
            what,
            logs,
            draws: io::stderr().is_terminal(),
            bar: None,
            written: Instant::now(),
            waits: None,
            invocation: Invocation::default(),
        }
    }

    fn write_line(&self, done: u64, of: u64) {
        if self.logs {
            tracing::info!(done, of, "{}", self.what);
        } else {
            note(&format!("{}: {done} of {of}", self.what));
        }
    }

    fn bar(&self) -> ProgressBar {
        let bar = ProgressBar::new(0);
        if let Ok(style) = ProgressStyle::with_template(BAR) {
            bar.set_style(style.progress_chars("=> "));
        }
        bar.set_message(self.what);
        stderr::share_with(&bar);
        bar
    }
}

impl waljet_job::Progress for Progress {
    fn show(&mut self, done: u64, of: u64) {
        // With a total of zero, the bar would look full.
        if of == 0 {
            return;
        }
        if self.draws && self.bar.is_none() {
            self.bar = Some(self.bar());
        }
        if let Some(bar) = &self.bar {
            bar.set_length(of);
            bar.set_position(done);
        } else if self.written.elapsed() >= WRITE {
            self.written = Instant::now();
            self.write_line(done, of);
        }
    }

    fn finish(mut self: Box<Self>, done: u64, of: u64) {
        self.bar = None;
        let what = self.what;
        match of {
            0 if self.logs => tracing::info!("{what}: there was nothing to publish"),
            0 => note(&format!("{what}: there was nothing to publish")),
            _ => self.write_line(done, of),
        }
    }

    fn waits_for(&mut self, reason: Option<Hint>) {
        let Some(reason) = reason.filter(|_| !self.logs) else {
            self.waits = None;
            return;
        };
        match &mut self.waits {
            Some((known, since, reported)) if *known == reason => {
                if !*reported && since.elapsed() >= REPORT_WAIT_AFTER {
                    *reported = true;
                    note(&format!("{}: waiting: {}", self.what, reason.text(&self.invocation)));
                }
            }
            _ => self.waits = Some((reason, Instant::now(), false)),
        }
    }
}

#[cfg(test)]
mod tests {
    use waljet_job::Progress as _;

    use super::*;

    #[test]
    fn a_terminal_gets_no_bar_for_0_of_0() {
        let mut progress = Progress::new("catch-up", true);
        progress.draws = true;
        progress.show(0, 0);
        assert!(progress.bar.is_none());
    }
}
