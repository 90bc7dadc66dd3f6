//! Reads the logs of servers and programs.

use std::io::{self, Write};
use std::path::Path;
use std::{fs, thread};

/// How many lines of a log an error contains.
const LOG_LINES: usize = 30;

/// Returns the content of a log; empty if it does not exist.
pub(crate) fn read_log(path: &Path) -> String {
    fs::read(path).map(|bytes| String::from_utf8_lossy(&bytes).into_owned()).unwrap_or_default()
}

/// Returns the last lines of a log, for an error.
pub(crate) fn log_tail(path: &Path) -> String {
    let log = read_log(path);
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
}

/// Prints the last lines of a log if the test that used the server is failing.
pub(crate) fn show_log_if_failing(what: &str, path: &Path) {
    if thread::panicking() {
        let tail = log_tail(path);
        let _ = writeln!(io::stderr(), "--- the last lines of the log of {what}\n{tail}\n---");
    }
}
