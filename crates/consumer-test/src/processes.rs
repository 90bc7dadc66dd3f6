//! The processes of the consumer. They are killed when this process ends.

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

/// How often the consumer may end by itself without any event in between.
const OWN_ENDS: u32 = 5;
/// The pause before it is started again after it ended by itself.
const AGAIN: Duration = Duration::from_millis(500);

/// A process of the consumer, with all processes that it started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Group(Pid);

impl Group {
    /// Kills it.
    pub(super) fn kill(self) {
        self.send(Signal::KILL);
    }

    /// Stops it with SIGSTOP.
    pub(super) fn stop(self) {
        self.send(Signal::STOP);
    }

    /// Continues it with SIGCONT.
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
    running: JoinSet<(Group, io::Result<ExitStatus>)>,
    groups: Vec<Group>,
    /// How often one ended by itself, and how many events had been delivered then.
    own_ends: (u32, u64),
}

impl Processes {
    /// Starts one more. What it prints goes to standard error.
    pub(super) fn start(&mut self, command: &[OsString], environment: &Variables) -> Result<Group, Fault> {
        let (program, arguments) = command.split_first().ok_or_else(|| halt(CONSUMER_TEST, "no command was given"))?;
        let mut command = Command::new(program);
        // These variables could lead it to another database.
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
        let group = Group(pid.ok_or_else(|| halt(CONSUMER_TEST, format!("the consumer {shown:?} ended at once")))?);
        self.groups.push(group);
        self.running.spawn(async move { (group, child.wait().await) });
        Ok(group)
    }

    /// Waits until a process ends. Waits forever if none is running.
    ///
    /// # Cancel safety
    ///
    /// May be cancelled.
    pub(super) async fn ended(&mut self) -> (Group, String) {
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

    /// Waits a moment after a process has ended by itself. Fails if that happens again and again.
    pub(super) async fn pause_after_own_end(&mut self, delivered: u64, how: &str) -> Result<(), Fault> {
        let times = if self.own_ends.1 == delivered { self.own_ends.0 + 1 } else { 1 };
        self.own_ends = (times, delivered);
        if times >= OWN_ENDS {
            let what = format!("the consumer ended by itself {times} times without having been given an event: {how}");
            return Err(halt(CONSUMER_TEST, what).hint("read what it printed; it has to run until it is killed"));
        }
        tokio::time::sleep(AGAIN).await;
        Ok(())
    }

    /// How many run.
    pub(super) fn count(&self) -> usize {
        self.running.len()
    }
}

impl Drop for Processes {
    fn drop(&mut self) {
        self.groups.iter().for_each(|group| group.kill());
    }
}
