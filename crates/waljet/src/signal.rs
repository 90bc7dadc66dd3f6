//! SIGTERM, SIGINT and SIGQUIT: the first signal drains, the second aborts. SIGHUP, SIGUSR1 and SIGUSR2 do not stop the process, because
//! tools send them when they rotate logs or renew certificates. The standard library ignores SIGPIPE.

use std::io::{self, IsTerminal};

use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use waljet_fault::Fault;

use crate::error::{START, halt};

/// The phase of the shutdown. It never goes back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Phase {
    /// No shutdown was requested.
    Running,
    /// No new events are read. The relay waits for the events in flight, and confirms them.
    Draining,
    /// Nothing is waited for any more. Always safe: what is not acknowledged was not confirmed.
    Aborting,
}

/// Lets tasks wait for a phase of the shutdown.
#[derive(Clone, Debug)]
pub(crate) struct Shutdown {
    phase: watch::Receiver<Phase>,
}

impl Shutdown {
    /// Waits until draining or aborting begins.
    ///
    /// # Cancel safety
    ///
    /// Can be cancelled and called again.
    pub(crate) async fn draining(&mut self) {
        self.reached(Phase::Draining).await;
    }

    /// Waits until aborting begins.
    ///
    /// # Cancel safety
    ///
    /// Can be cancelled and called again.
    pub(crate) async fn aborting(&mut self) {
        self.reached(Phase::Aborting).await;
    }

    async fn reached(&mut self, phase: Phase) {
        if self.phase.wait_for(|reached| *reached >= phase).await.is_err() {
            // The trigger was dropped, so no shutdown can be requested any more.
            std::future::pending::<()>().await;
        }
    }
}

/// Advances a [`Shutdown`] to its next phase.
#[derive(Debug)]
pub(crate) struct Trigger {
    phase: watch::Sender<Phase>,
}

impl Trigger {
    /// Starts in [`Phase::Running`].
    pub(crate) fn new() -> (Self, Shutdown) {
        let (sender, receiver) = watch::channel(Phase::Running);
        (Self { phase: sender }, Shutdown { phase: receiver })
    }

    /// Handles one request to stop, and returns the new phase.
    pub(crate) fn advance(&self) -> Phase {
        let next = match *self.phase.borrow() {
            Phase::Running => Phase::Draining,
            Phase::Draining | Phase::Aborting => Phase::Aborting,
        };
        self.phase.send_replace(next);
        next
    }
}

/// Listens for signals from now on. The task runs as long as the runtime.
///
/// # Errors
///
/// The handlers could not be installed.
pub(crate) fn listen() -> Result<(Shutdown, JoinHandle<()>), Fault> {
    let install = |kind| signal(kind).map_err(|error| halt(START, "install the signal handlers").cause(error));
    let mut terminate = install(SignalKind::terminate())?;
    let (mut interrupt, mut quit) = (install(SignalKind::interrupt())?, install(SignalKind::quit())?);
    let mut hangup = install(SignalKind::hangup())?;
    let (mut first, mut second) = (install(SignalKind::user_defined1())?, install(SignalKind::user_defined2())?);
    let had_terminal = has_terminal();
    let (trigger, shutdown) = Trigger::new();
    let task = tokio::spawn(async move {
        loop {
            let (name, ends) = tokio::select! {
                _ = terminate.recv() => ("SIGTERM", true),
                _ = interrupt.recv() => ("SIGINT", true),
                _ = quit.recv() => ("SIGQUIT", true),
                // SIGHUP is also sent when the terminal is closed. Then the user has left, and the process stops.
                _ = hangup.recv() => ("SIGHUP", had_terminal && !has_terminal()),
                _ = first.recv() => ("SIGUSR1", false),
                _ = second.recv() => ("SIGUSR2", false),
            };
            if !ends {
                tracing::info!(signal = name, "{NOTHING_TO_DO}");
                continue;
            }
            match trigger.advance() {
                Phase::Draining => tracing::info!(signal = name, "draining; a second signal aborts"),
                Phase::Running | Phase::Aborting => tracing::warn!(signal = name, "aborting"),
            }
        }
    });
    Ok((shutdown, task))
}

/// Explains why a signal to reload needs no action.
const NOTHING_TO_DO: &str = "signal ignored: certificates and files with secrets are read again at each connection, the log goes to standard \
 error, and other settings need a restart";

/// Returns whether the process is connected to a terminal that is still open.
fn has_terminal() -> bool {
    io::stdin().is_terminal() || io::stdout().is_terminal() || io::stderr().is_terminal()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::time::timeout;

    use super::*;

    const SOON: Duration = Duration::from_millis(20);

    #[tokio::test]
    async fn the_first_request_drains_and_the_second_aborts() {
        let (trigger, mut shutdown) = Trigger::new();
        assert!(timeout(SOON, shutdown.draining()).await.is_err());

        assert_eq!(trigger.advance(), Phase::Draining);
        shutdown.draining().await;
        assert!(timeout(SOON, shutdown.aborting()).await.is_err());

        assert_eq!(trigger.advance(), Phase::Aborting);
        shutdown.aborting().await;
        shutdown.draining().await;
        assert_eq!(trigger.advance(), Phase::Aborting);
    }

    #[tokio::test]
    async fn nobody_to_ask_for_an_end_is_no_end() {
        let (trigger, mut shutdown) = Trigger::new();
        drop(trigger);
        assert!(timeout(SOON, shutdown.draining()).await.is_err());
    }
}
