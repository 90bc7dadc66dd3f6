//! Saves the logs of a test's processes, so that a failure can be examined.
//!
//! A test drops its servers before it returns an error, so they cannot know whether it fails. All tests therefore save
//! their logs in the folder `TEST_LOGS`, and `./test` removes those of the tests that have passed.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::process::Output;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::{env, thread};

use tokio::runtime;
use tokio::signal::unix::{SignalKind, signal};

use crate::log::log_tail;

static LOGS: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

fn noted_logs() -> MutexGuard<'static, BTreeSet<PathBuf>> {
    LOGS.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Notes the log of a process that this test starts.
pub(crate) fn note_log(path: &Path) -> io::Result<()> {
    // The demo and the benchmarks keep the usual meaning of SIGTERM.
    if env::var_os("NEXTEST").is_none() {
        return Ok(());
    }
    let mut logs = noted_logs();
    if logs.is_empty() {
        watch_for_sigterm()?;
    }
    logs.insert(path.to_owned());
    Ok(())
}

/// Saves the logs in a folder that is about to be removed.
pub(crate) fn save_logs_in(folder: &Path) {
    noted_logs().iter().filter(|log| log.starts_with(folder)).for_each(|log| save(log));
}

/// Saves what a command has printed.
pub(crate) fn save_output(command: &str, output: &Output) {
    let Some(folder) = folder_of_test() else { return };
    let heading = format!("$ {command} ({})\n", output.status);
    let text = [heading.as_bytes(), &output.stdout, &output.stderr].concat();
    if let Ok(mut file) = File::options().create(true).append(true).open(folder.join("commands.log")) {
        let _ = file.write_all(&text);
    }
}

fn save(log: &Path) {
    let Some(folder) = folder_of_test() else { return };
    // Several servers have logs of the same name.
    let [owner, name] = [log.parent().unwrap_or(log), log].map(|path| path.file_name().unwrap_or_default().display());
    let _ = fs::copy(log, folder.join(format!("{owner}-{name}")));
}

fn folder_of_test() -> Option<PathBuf> {
    let all = PathBuf::from(env::var_os("TEST_LOGS")?);
    // cargo-nextest starts a process for each test, with the test's name as an argument.
    let name = env::args().skip(1).find(|argument| !argument.starts_with('-'))?;
    let folder = all.join(name.replace("::", "."));
    fs::create_dir_all(&folder).ok().map(|()| folder)
}

/// cargo-nextest ends a test that hangs with SIGTERM. Nothing is dropped then, and the next test removes the folders.
///
/// It has its own thread and runtime, because those of the test may be blocked.
fn watch_for_sigterm() -> io::Result<()> {
    let runtime = runtime::Builder::new_current_thread().enable_io().build()?;
    let mut sigterm = {
        let _context = runtime.enter();
        signal(SignalKind::terminate())?
    };
    thread::Builder::new().name("sigterm".to_owned()).spawn(move || {
        runtime.block_on(sigterm.recv());
        let logs = noted_logs();
        for path in logs.iter().filter(|path| path.exists()) {
            save(path);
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
