//! A shell in the process group of a child. It ends that group if this process is killed, and it notices a SIGTERM that
//! is sent to all processes.

use std::io;
use std::process::Stdio;

use rustix::process::{Pid, RawPid};
use tokio::io::AsyncReadExt;
use tokio::process::{Child, Command};

use super::process_table::ProcessInfo;

pub(super) const SHELL: &str = "/bin/sh";
/// Sends the signal `$1` to its group when its input is closed, and writes a line whenever SIGTERM ends its subshell.
///
/// A signal sent only to our direct children does not reach that subshell, just as it does not reach a worker behind a
/// wrapper. For the same reason, the command line does not contain "waljet", so a signal sent by name misses it.
const SCRIPT: &str =
    r#"trap '' HUP INT PIPE QUIT; trap : TERM; until (read -r _; true); do echo; done; kill -s "$1" 0"#;

pub(super) struct Watchdog(Child);

impl Watchdog {
    pub(super) fn start(group: Pid, signal: &str) -> io::Result<Self> {
        let mut shell = Command::new(SHELL);
        shell.args(["-c", SCRIPT, "watchdog", signal]).process_group(group.as_raw_nonzero().get());
        shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null()).spawn().map(Self)
    }

    /// Waits until it gets SIGTERM. Cancel safe.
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
