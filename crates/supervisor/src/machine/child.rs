//! Starts child processes that terminate with this process, even if it is killed with SIGKILL.
//!
//! waljet has two kinds of children: nats-server, and the user's command after `--`. Each gets its own process group,
//! which also contains a `Watchdog`: a small shell that reads a pipe from this process, and signals the whole group
//! when that pipe closes.

use std::convert::Infallible;
use std::ffi::OsStr;
use std::fs::File;
use std::io;
use std::process::ExitStatus;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use rustix::process::{Pid, RawPid, Signal, WaitOptions, getpid, kill_process, kill_process_group, waitpid};
use tokio::process::Command;
use tokio::time::sleep;

use super::process_table::{self, ProcessInfo};
use super::watchdog::Watchdog;

/// How often orphaned zombies are reaped.
const REAP_INTERVAL: Duration = Duration::from_secs(2);

/// The processes whose exit status a [`Child`] waits for. `reap_orphans` must leave them alone.
static CHILDREN: Mutex<Vec<Pid>> = Mutex::new(Vec::new());

/// How a child is terminated if this process is killed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Ending {
    /// The child gets SIGINT, and can close its files.
    Interrupted,
    /// The child gets SIGKILL.
    Killed,
}

/// What can happen to a [`Child`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ChildEvent {
    Ended,
    /// Somebody has sent SIGTERM to all processes, as Heroku does, and systemd by default.
    AllSignalled,
}

/// A child in its own process group, so that Ctrl-C does not reach it before the supervisor decides to stop it.
pub(crate) struct Child {
    process: tokio::process::Child,
    id: Pid,
    ending: Ending,
    watchdog: Option<Watchdog>,
}

impl Child {
    /// Starts a program. `prepare` adds its arguments, variables and outputs.
    pub(crate) fn start(program: &OsStr, ending: Ending, prepare: impl FnOnce(&mut Command)) -> io::Result<Self> {
        // Run the program directly. A shell in between would drop variables whose names it cannot use, such as
        // `app.mode`.
        let mut command = Command::new(program);
        prepare(&mut command);
        // Open stdin for writing too. A shell gives its background jobs a read-only stdin, so during shutdown, the mode
        // of a descendant's stdin shows whether it runs in the foreground.
        let input = File::options().read(true).write(true).open("/dev/null")?;
        let process = command.process_group(0).stdin(input).spawn()?;
        let id = process.id().and_then(|id| Pid::from_raw(id.try_into().ok()?)).ok_or(io::ErrorKind::NotFound)?;
        children().push(id);
        // This fails in an image without a shell. There waljet is PID 1, and all other processes end with it anyway.
        let watchdog = Watchdog::start(id, if ending == Ending::Killed { "KILL" } else { "INT" }).ok();
        Ok(Self { process, id, ending, watchdog })
    }

    pub(super) fn id(&self) -> RawPid {
        self.id.as_raw_nonzero().get()
    }

    /// Lists the machine's processes, except the watchdog. The child is always included until its exit has been
    /// awaited, even if the process table cannot be read.
    pub(super) fn process_table(&self) -> Vec<ProcessInfo> {
        let mut table = process_table::read();
        table.retain(|process| !self.watchdog.as_ref().is_some_and(|watchdog| watchdog.includes(process)));
        if self.process.id().is_some() && !table.iter().any(|process| process.id == self.id()) {
            table.push(ProcessInfo { id: self.id(), group: self.id(), ..ProcessInfo::default() });
        }
        table
    }

    /// Waits for the next change. Cancel safe.
    pub(super) async fn changed(&mut self) -> ChildEvent {
        let is_running = self.process.id().is_some();
        let signalled = async {
            match &mut self.watchdog {
                Some(watchdog) => watchdog.signalled().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.process.wait(), if is_running => ChildEvent::Ended,
            () = signalled => ChildEvent::AllSignalled,
        }
    }

    /// Waits until it has ended. Cancel safe.
    pub(crate) async fn ended(&mut self) -> io::Result<ExitStatus> {
        self.process.wait().await
    }

    /// Sends it a signal, unless it has ended.
    pub(crate) fn signal(&self, signal: Signal) {
        if self.process.id().is_some() {
            // Ignore a failure: the process may be ending at this moment.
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

/// Reaps orphaned zombie processes if this process is PID 1, as it may be in a container.
pub(crate) async fn reap_orphans() -> Infallible {
    while getpid().is_init() {
        sleep(REAP_INTERVAL).await;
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
