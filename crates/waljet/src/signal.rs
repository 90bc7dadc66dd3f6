//! Signal handling for graceful shutdown. The first SIGTERM, SIGINT or SIGQUIT starts draining, and a second one
//! aborts.
//!
//! SIGHUP, SIGUSR1 and SIGUSR2 do not stop the process, because tools send them when they rotate logs or renew
//! certificates. The standard library ignores SIGPIPE.

use std::io::{self, IsTerminal};

use tokio::signal::unix::{SignalKind, signal};
use waljet_fault::Fault;

use waljet_job::error::START;
use waljet_job::{Phase, Shutdown, Trigger, halt};

/// What SIGTERM does during a graceful shutdown.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum RepeatedSigterm {
    #[default]
    Aborts,
    /// Ignore it: hosting platforms repeat the signal, and aborting would kill the user's running handlers.
    IsIgnored,
}

/// Listens for signals from now on. The task runs as long as the runtime.
pub(crate) fn listen(repeated: RepeatedSigterm) -> Result<Shutdown, Fault> {
    let install =
        |kind| signal(kind).map_err(|error| halt(START, "could not install the signal handlers").cause(error));
    let mut terminate = install(SignalKind::terminate())?;
    let mut interrupt = install(SignalKind::interrupt())?;
    let mut quit = install(SignalKind::quit())?;
    let mut hangup = install(SignalKind::hangup())?;
    let mut sigusr1 = install(SignalKind::user_defined1())?;
    let mut sigusr2 = install(SignalKind::user_defined2())?;
    let had_terminal = has_terminal();
    let (trigger, shutdown) = Trigger::new();
    let shutdown_state = shutdown.clone();
    let what_aborts = if repeated == RepeatedSigterm::Aborts { "a second signal" } else { "Ctrl-C" };
    tokio::spawn(async move {
        loop {
            let (name, stops_process) = tokio::select! {
                _ = terminate.recv() => {
                    if repeated == RepeatedSigterm::IsIgnored && shutdown_state.has_begun() {
                        tracing::info!(signal = "SIGTERM", "still draining; {what_aborts} aborts");
                        continue;
                    }
                    ("SIGTERM", true)
                }
                _ = interrupt.recv() => ("SIGINT", true),
                _ = quit.recv() => ("SIGQUIT", true),
                // SIGHUP is also sent when the terminal is closed. Then the user has left, and the process stops.
                _ = hangup.recv() => ("SIGHUP", had_terminal && !has_terminal()),
                _ = sigusr1.recv() => ("SIGUSR1", false),
                _ = sigusr2.recv() => ("SIGUSR2", false),
            };
            if !stops_process {
                tracing::info!(signal = name, "{SIGNAL_IGNORED}");
                continue;
            }
            match trigger.advance() {
                Phase::Draining => tracing::info!(signal = name, "draining; {what_aborts} aborts"),
                Phase::Running | Phase::Aborting => tracing::warn!(signal = name, "aborting"),
            }
        }
    });
    Ok(shutdown)
}

/// The log message for a reload signal, which explains why no action is needed.
const SIGNAL_IGNORED: &str = "signal ignored: certificates and secret files are reread for each connection, the log \
    goes to standard error, and other settings need a restart";

/// Returns whether the process is connected to a terminal that is still open.
fn has_terminal() -> bool {
    io::stdin().is_terminal() || io::stdout().is_terminal() || io::stderr().is_terminal()
}
