//! A small shell that runs in the process group of each child process, such as nats-server or the user's command.
//!
//! It has two jobs. If waljet is killed and cannot stop the child itself, the shell's input pipe closes, and the shell
//! signals the whole group. The shell also tells waljet when a platform such as systemd has sent SIGTERM to all
//! processes, so that waljet does not send the user's worker a second one.

use std::io;
use std::process::Stdio;

use rustix::process::{Pid, RawPid};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};

use super::process_table::ProcessInfo;

pub(super) const SHELL: &str = "/bin/sh";
/// The script. A subshell blocks in `read`. If SIGTERM kills the subshell, the loop writes a line and starts another.
/// At the end of the input, the subshell succeeds, and the script sends the signal `$1` to its process group.
///
/// The subshell stands in for a worker behind a wrapper, so it must get only the signals that such a worker would get.
/// As a grandchild, it misses a signal that is sent only to waljet's direct children. Its command line does not contain
/// "waljet", so it also misses a signal that is sent by process name.
const SCRIPT: &str =
    r#"trap '' HUP INT PIPE QUIT; trap : TERM; until (read -r _; true); do echo; done; kill -s "$1" 0"#;

pub(super) struct Watchdog(Child);

impl Watchdog {
    pub(super) fn start(group: Pid, signal: &str) -> io::Result<Self> {
        let mut shell = Command::new(SHELL);
        shell.args(["-c", SCRIPT, "watchdog", signal]).process_group(group.as_raw_nonzero().get());
        shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().map(Self)
    }

    /// Waits until the subshell has got SIGTERM. Cancel safe.
    pub(super) async fn signalled(&mut self) {
        if let Some(output) = &mut self.0.stdout
            && output.read_u8().await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }

    /// Returns whether a process is the shell or its subshell.
    pub(super) fn includes(&self, process: &ProcessInfo) -> bool {
        let id = self.0.id().and_then(|id| RawPid::try_from(id).ok());
        id.is_some_and(|id| process.id == id || process.parent == id)
    }
}
