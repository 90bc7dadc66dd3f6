//! Runs the user's command after `--`, such as a worker or the tests, alongside the parts (relay, dispatcher and
//! webhook sender). When either side ends, the other one is stopped.
//!
//! The two sides notify each other through pairs of a `Trigger` (the sender) and a `Shutdown` (the receiver), also for
//! events that are no shutdown. `drain()` fires a notification, and `draining()` waits for it. A following `advance()`
//! escalates it, and `aborting()` waits for that.

use std::convert::Infallible;
use std::ffi::{OsStr, OsString};
use std::io;
use std::os::unix::process::ExitStatusExt;
use std::process::ExitStatus;

use rustix::process::Signal;
use tracing::info;
use waljet_config::ProcessCommand;
use waljet_fault::Fault;
use waljet_job::{Failure, Shutdown, Trigger, halt};
use waljet_ops::error::{DEV, SERVE};

use super::child::{Child, Ending, reap_orphans};
use super::nats_server::NATS_URL;
use super::termination::wait_or_terminate;
use super::watchdog::SHELL;

/// Tells the libraries to ignore a repeated SIGTERM. With the prefix `WALJET_`, it would be taken for a setting.
const SUPERVISED: &str = "SUPERVISED_BY_WALJET";
const MASTER_KEY: &str = "WALJET_DELIVER__MASTER_KEY";

/// The user's command line, and the waljet command that supervises it.
pub(crate) struct UserCommand<'a> {
    /// The program and its arguments. It is empty if there is no command.
    pub(crate) line: &'a [OsString],
    pub(crate) nats_url: &'a str,
    /// Whether `waljet dev` or `waljet serve` runs it.
    pub(crate) beside: ProcessCommand,
}

/// The signals that coordinate the user's command with waljet's parts.
pub(crate) struct Phases {
    /// Fired by the supervisor when the database is set up, so that the command may start.
    pub(crate) tables_exist: Trigger,
    /// Begins at a signal, or when the command has ended.
    pub(crate) stop: Shutdown,
    /// Begins when the command and the worker behind its wrappers have ended, or when the shutdown is aborted.
    pub(crate) command_ended: Shutdown,
}

impl UserCommand<'_> {
    /// Runs the command and the parts, until both have ended. Returns the exit code of the command.
    pub(crate) async fn run_with(
        &self,
        parts: impl AsyncFnOnce(Phases) -> Result<(), Failure>,
        signals: Shutdown,
    ) -> Result<u8, Failure> {
        let (stopping, stop) = Trigger::new();
        let (ending, command_ended) = Trigger::new();
        let (setting_up, tables_exist) = Trigger::new();
        let phases = Phases { tables_exist: setting_up, stop: stop.clone(), command_ended };
        let parts = async {
            let ended = Box::pin(parts(phases)).await;
            stopping.drain();
            ended
        };
        let command = async {
            let code = self.run(tables_exist, stop).await;
            stopping.drain();
            ending.drain();
            code
        };
        let forward_signals = async {
            let mut signals = signals.clone();
            signals.draining().await;
            stopping.drain();
            signals.aborting().await;
            // The second signal aborts both `stop` and `command_ended`.
            stopping.advance();
            ending.drain();
            ending.advance();
            std::future::pending::<Infallible>().await
        };
        let (parts, code) = tokio::select! {
            ended = async { tokio::join!(parts, command) } => ended,
            never = forward_signals => match never {},
            never = reap_orphans() => match never {},
        };
        parts.and(code.map_err(Failure::from))
    }

    /// Starts the command when the tables exist, and returns its exit code. Without a command, it waits for the `stop`.
    async fn run(&self, mut tables_exist: Shutdown, mut stop: Shutdown) -> Result<u8, Fault> {
        tokio::select! {
            biased;
            () = stop.draining() => return Ok(self.code_without_start()),
            () = tables_exist.draining(), if !self.line.is_empty() => {}
        }
        let Some((program, arguments)) = self.line.split_first() else { return Ok(0) };
        let code = if self.beside == ProcessCommand::Dev { DEV } else { SERVE };
        let failed = |error| halt(code, format!("could not run the command {program:?}")).cause(error);
        let mut child = self.start(program, arguments).map_err(failed)?;
        let status = match self.beside {
            ProcessCommand::Dev => wait_or_interrupt(&mut child, &mut stop).await,
            ProcessCommand::Serve => wait_or_terminate(&mut child, &mut stop).await,
        };
        let status = status.map_err(failed)?;
        info!(command = %program.to_string_lossy(), "the command has ended ({status})");
        Ok(exit_code(status, stop.has_begun() && self.beside == ProcessCommand::Serve))
    }

    fn start(&self, program: &OsStr, arguments: &[OsString]) -> io::Result<Child> {
        let prepare = |command: &mut tokio::process::Command| {
            // Hide systemd's socket, so that only waljet reports to it.
            command.args(arguments).env(NATS_URL, self.nats_url).env_remove("NOTIFY_SOCKET");
            if self.beside == ProcessCommand::Serve {
                command.env(SUPERVISED, "1");
                // With the master key, the service's code could sign webhooks for every customer. waljet reads the
                // names of its variables in any case.
                let names = std::env::vars_os().map(|(name, _)| name);
                for name in names.filter(|name| name.eq_ignore_ascii_case(MASTER_KEY)) {
                    command.env_remove(name);
                }
            }
        };
        Child::start(program, Ending::Killed, prepare).or_else(|error| {
            // If the program cannot be started directly, try a shell. It can run a script without `#!`, and otherwise
            // prints what is wrong and exits with 126 or 127.
            let through_shell = Child::start(SHELL.as_ref(), Ending::Killed, |shell| {
                prepare(shell.args(["-c", r#"exec "$@""#, "waljet"]).arg(program));
            });
            through_shell.map_err(|_| error)
        })
    }

    /// The exit code if the command never started. Tests that never ran must not look as if they had passed.
    fn code_without_start(&self) -> u8 {
        let is_interrupted = self.beside == ProcessCommand::Dev && !self.line.is_empty();
        if is_interrupted { exit_code(ExitStatus::from_raw(Signal::INT.as_raw()), false) } else { 0 }
    }
}

/// Waits for the child. At `stop`, sends SIGINT as Ctrl-C would, so that a test runner can clean up and report the
/// tests that it did not run.
async fn wait_or_interrupt(child: &mut Child, stop: &mut Shutdown) -> io::Result<ExitStatus> {
    tokio::select! {
        status = child.ended() => return status,
        () = stop.draining() => child.signal_group(Signal::INT),
    }
    tokio::select! {
        status = child.ended() => return status,
        () = stop.aborting() => child.signal(Signal::KILL),
    }
    child.ended().await
}

/// Returns the exit code as a shell would, except that a service killed by our own SIGTERM counts as a success.
fn exit_code(status: ExitStatus, expects_sigterm: bool) -> u8 {
    let code = match status.signal() {
        Some(signal) if expects_sigterm && signal == Signal::TERM.as_raw() => 0,
        Some(signal) => 128 + signal,
        None => status.code().unwrap_or(1),
    };
    code.try_into().unwrap_or(1)
}
