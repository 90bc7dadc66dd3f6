//! Other processes that end with this one, also if it is killed.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::io;
use std::path::Path;
use std::process::{ExitStatus, Stdio};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, Signal, WaitOptions, getpid, kill_process, kill_process_group, waitpid};
use tokio::process::{ChildStdin, Command};
use tokio::time::sleep;

const SHELL: &str = "/bin/sh";
/// Takes a signal and a command. It runs the command, and sends the signal to its process group when the input is closed.
const UNTIL_INPUT_ENDS: &str =
    r#"exec 3<&0; { read -r _ <&3; kill -s "$1" 0; } >/dev/null 2>&1 & shift; exec "$@" </dev/null 3<&-"#;
/// The pause between two looks for orphans.
const REAP_EVERY: Duration = Duration::from_secs(2);

/// The processes whose exit status a [`Child`] waits for.
static CHILDREN: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

/// How a process is ended if this one is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// It gets SIGINT, and can close its files.
    Interrupted,
    /// It is killed, too.
    Killed,
}

/// A process in a group of its own. So it does not get Ctrl-C before its turn.
pub(crate) struct Child {
    process: tokio::process::Child,
    id: Pid,
    ending: Ending,
    _input: Option<ChildStdin>,
}

impl Child {
    /// Starts a program. `prepare` adds its arguments, variables and outputs.
    pub(crate) fn start(program: &OsStr, ending: Ending, prepare: impl FnOnce(&mut Command)) -> io::Result<Self> {
        // An image without a shell has waljet as its first process, and all others end with that one.
        let has_shell = Path::new(SHELL).exists();
        let mut command = Command::new(if has_shell { OsStr::new(SHELL) } else { program });
        if has_shell {
            let signal = if ending == Ending::Killed { "KILL" } else { "INT" };
            command.args(["-c", UNTIL_INPUT_ENDS, "waljet", signal]).arg(program);
        }
        prepare(&mut command);
        let mut process = command.process_group(0).stdin(Stdio::piped()).spawn()?;
        let id = process.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).ok_or(io::ErrorKind::NotFound)?;
        children().push(id);
        Ok(Self { _input: process.stdin.take(), process, id, ending })
    }

    /// Waits until it has ended. Cancel safe.
    pub(crate) async fn ended(&mut self) -> io::Result<ExitStatus> {
        self.process.wait().await
    }

    /// Sends it a signal, unless it has ended.
    pub(crate) fn signal(&self, signal: Signal) {
        if self.process.id().is_some() {
            // It may be ending at this moment.
            let _ = kill_process(self.id, signal);
        }
    }

    /// Sends a signal to it and to the processes that it has started, as a terminal does.
    pub(crate) fn signal_group(&self, signal: Signal) {
        if self.process.id().is_some() {
            let _ = kill_process_group(self.id, signal);
        }
    }
}

impl Drop for Child {
    fn drop(&mut self) {
        children().retain(|id| *id != self.id);
        if self.ending == Ending::Killed {
            // This also ends the processes that it has left behind, if there are any.
            let _ = kill_process_group(self.id, Signal::KILL);
        }
    }
}

/// Removes the processes that have ended after their parents. In a container, that is the task of the first process.
pub(crate) async fn reap_orphans() -> Infallible {
    while getpid().is_init() {
        sleep(REAP_EVERY).await;
        let entries = std::fs::read_dir("/proc").into_iter().flatten().flatten();
        let all = entries.filter_map(|entry| Pid::from_raw(entry.file_name().to_str()?.parse().ok()?));
        for id in all.filter(|id| !children().contains(id)) {
            // This fails for a process that has another parent.
            let _ = waitpid(Some(id), WaitOptions::NOHANG);
        }
    }
    std::future::pending().await
}

fn children() -> MutexGuard<'static, Vec<Pid>> {
    CHILDREN.lock().unwrap_or_else(PoisonError::into_inner)
}
