//! Prints the logs of a test that hangs.
//!
//! cargo-nextest ends such a test with SIGTERM. Nothing unwinds then, and the next test removes the folders with the logs.

use std::collections::BTreeSet;
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};
use std::{env, thread};

use tokio::runtime;
use tokio::signal::unix::{SignalKind, signal};

use crate::log::log_tail;

static LOGS: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// Notes a log, whose end is printed if cargo-nextest ends this test.
pub(crate) fn show_log_if_hanging(path: &Path) -> io::Result<()> {
    // The demo and the benchmarks keep the usual meaning of the signal.
    if env::var_os("NEXTEST").is_none() {
        return Ok(());
    }
    let mut logs = LOGS.lock().unwrap_or_else(PoisonError::into_inner);
    if logs.is_empty() {
        watch_for_sigterm()?;
    }
    logs.insert(path.to_owned());
    Ok(())
}

/// It has its own thread and runtime, because those of the test may be blocked.
fn watch_for_sigterm() -> io::Result<()> {
    let runtime = runtime::Builder::new_current_thread().enable_io().build()?;
    let mut sigterm = {
        let _context = runtime.enter();
        signal(SignalKind::terminate())?
    };
    thread::Builder::new().name("sigterm".to_owned()).spawn(move || {
        runtime.block_on(sigterm.recv());
        let logs = LOGS.lock().unwrap_or_else(PoisonError::into_inner);
        for path in logs.iter().filter(|path| path.exists()) {
            let _ = writeln!(io::stderr(), "--- the last lines of {}\n{}\n---", path.display(), log_tail(path));
        }
        #[allow(
            clippy::disallowed_methods,
            reason = "the test does not return, and its servers end with this process"
        )]
        std::process::exit(128 + libc::SIGTERM);
    })?;
    Ok(())
}
