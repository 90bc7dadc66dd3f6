//! The messages during the demo: a progress line on a terminal, and plain lines otherwise.

use std::io::{IsTerminal, Write};
use std::sync::Arc;
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};
use tokio::task::JoinHandle;
use waljet_testbed::{Counters, stored};

/// How often the progress line is updated.
const PROGRESS_BAR_INTERVAL: Duration = Duration::from_millis(250);

/// How often a plain line is written.
const PROGRESS_LINE_INTERVAL: Duration = Duration::from_secs(2);

/// Writes a line to standard error. If that is closed, the error cannot be reported.
pub(crate) fn note(text: &str) {
    let _ = writeln!(std::io::stderr(), "{text}");
}

/// The output of the demo's messages.
#[derive(Clone, Debug)]
pub(crate) struct DemoProgress {
    /// The progress line; `None` if standard error is not a terminal.
    bar: Option<ProgressBar>,
}

impl DemoProgress {
    /// Creates the output on standard error.
    pub(crate) fn new() -> Self {
        let bar = std::io::stderr().is_terminal().then(|| {
            let bar = ProgressBar::new_spinner();
            if let Ok(style) = ProgressStyle::with_template("{spinner} {elapsed_precise} {msg}") {
                bar.set_style(style);
            }
            bar.enable_steady_tick(PROGRESS_BAR_INTERVAL);
            bar
        });
        Self { bar }
    }

    /// Prints the present step.
    pub(crate) fn show(&self, text: &str) {
        match &self.bar {
            Some(bar) => bar.println(format!("demo: {text}")),
            None => note(&format!("demo: {text}")),
        }
    }

    /// Shows the numbers of committed and stored events until the task is aborted.
    pub(crate) fn watch(&self, counters: Arc<Counters>, nats: String) -> JoinHandle<()> {
        let progress = self.clone();
        tokio::spawn(async move {
            loop {
                tokio::time::sleep(if progress.bar.is_some() { PROGRESS_BAR_INTERVAL } else { PROGRESS_LINE_INTERVAL })
                    .await;
                let committed = Counters::get(&counters.events);
                // A server that was killed does not respond; the next attempt will succeed.
                let response = tokio::time::timeout(PROGRESS_LINE_INTERVAL, stored(&nats)).await;
                let stored = match response {
                    Ok(Ok(stored)) => stored.to_string(),
                    _ => "broker not available".to_owned(),
                };
                let text = format!("events committed by the producers {committed}, messages stored {stored}");
                match &progress.bar {
                    Some(bar) => bar.set_message(text),
                    None => note(&format!("demo: {text}")),
                }
            }
        })
    }
}

impl Drop for DemoProgress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}
