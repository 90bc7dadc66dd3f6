//! Starts and signals the consumer's processes. They are killed when this process exits.

use std::ffi::OsString;
use std::io;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use tokio::process::Command;
use tokio::task::JoinSet;
use waljet_fault::Fault;
use waljet_job::halt;

use crate::database::Variables;
use crate::error::CONSUMER_TEST;

/// How often the consumer may exit on its own without receiving an event in between.
const MAX_IDLE_EXITS: u32 = 5;
/// The delay before the consumer is restarted after it has exited on its own.
const RESTART_DELAY: Duration = Duration::from_millis(500);

/// A process of the consumer, with all processes that it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ProcessGroup(Pid);

impl ProcessGroup {
    /// Kills the group with SIGKILL.
    pub(super) fn kill(self) {
        self.send(Signal::KILL);
    }

    /// Suspends the group with SIGSTOP.
    pub(super) fn stop(self) {
        self.send(Signal::STOP);
    }

    /// Resumes the group with SIGCONT.
    pub(super) fn wake(self) {
        self.send(Signal::CONT);
    }

    fn send(self, signal: Signal) {
        // It may have ended meanwhile.
        let _ = kill_process_group(self.0, signal);
    }
}

/// The processes that run.
#[derive(Debug, Default)]
pub(super) struct Processes {
    running: JoinSet<(ProcessGroup, io::Result<ExitStatus>)>,
    groups: Vec<ProcessGroup>,
    /// How often in a row a process exited on its own, and how many events had been delivered at the last exit.
    idle_exits: (u32, u64),
}

impl Processes {
    /// Starts another process. Its output goes to standard error.
    pub(super) fn start(&mut self, command: &[OsString], environment: &Variables) -> Result<ProcessGroup, Fault> {
        let (program, arguments) = command
            .split_first()
            .ok_or_else(|| halt(CONSUMER_TEST, "no command was given that starts the consumer to test"))?;
        let mut command = Command::new(program);
        // These variables could point the consumer to another database.
        for (name, _) in std::env::vars_os().filter(|(name, _)| name.to_string_lossy().starts_with("PG")) {
            command.env_remove(name);
        }
        command.args(arguments).envs(environment);
        // In its own process group, all processes that it starts can be killed with it, and Ctrl-C only reaches this
        // process.
        command.stdin(Stdio::null()).stdout(io::stderr()).process_group(0).kill_on_drop(true);
        let shown = program.to_string_lossy();
        let failed = |cause| halt(CONSUMER_TEST, format!("could not start the consumer {shown:?}")).cause(cause);
        let mut child = command.spawn().map_err(failed)?;
        let pid = child.id().and_then(|id| Pid::from_raw(id.cast_signed()));
        let group =
            ProcessGroup(pid.ok_or_else(|| halt(CONSUMER_TEST, format!("the consumer {shown:?} exited immediately")))?);
        self.groups.push(group);
        self.running.spawn(async move { (group, child.wait().await) });
        Ok(group)
    }

    /// Waits until a process ends, kills the rest of its group, and returns the group and the exit status. Waits
    /// forever if none is running.
    ///
    /// # Cancel safety
    ///
    /// May be cancelled.
    pub(super) async fn ended(&mut self) -> (ProcessGroup, String) {
        let Some(ended) = self.running.join_next().await else { return std::future::pending().await };
        let (group, how) = match ended {
            Ok((group, status)) => (group, status.map_or_else(|error| error.to_string(), |status| status.to_string())),
            Err(error) => return (self.groups.remove(0), error.to_string()),
        };
        // Processes that it started may still be running.
        group.kill();
        self.groups.retain(|other| *other != group);
        (group, how)
    }

    /// Waits briefly after a process has exited on its own. Fails if that keeps happening with no delivery in between.
    /// `delivered` is the number of events delivered so far, and `how` is the exit status.
    pub(super) async fn pause_after_own_exit(&mut self, delivered: u64, how: &str) -> Result<(), Fault> {
        let exits = if self.idle_exits.1 == delivered { self.idle_exits.0 + 1 } else { 1 };
        self.idle_exits = (exits, delivered);
        if exits >= MAX_IDLE_EXITS {
            let what = format!("the consumer exited {exits} times without receiving an event: {how}");
            return Err(halt(CONSUMER_TEST, what)
                .hint("check the consumer's output; it has to keep running until it is killed"));
        }
        tokio::time::sleep(RESTART_DELAY).await;
        Ok(())
    }

    /// Returns the number of running processes.
    pub(super) fn count(&self) -> usize {
        self.running.len()
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.groups.iter().for_each(|group| group.kill());
    }
}
