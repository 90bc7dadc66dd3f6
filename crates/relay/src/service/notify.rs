//! systemd integration (`sd_notify(3)`): reports readiness, a status line and watchdog heartbeats, if `NOTIFY_SOCKET`
//! is set.

use std::ffi::OsString;
use std::io;
use std::os::unix::net::UnixDatagram;
use std::time::Duration;

use tokio::task::JoinSet;
use tracing::warn;
use waljet_fault::Invocation;

use super::RelayHandle;

/// The longest pause between two reports, so that `systemctl status` is up to date.
const NOTIFY_INTERVAL: Duration = Duration::from_secs(5);

/// Reports the relay's state to systemd until the returned value is dropped.
pub(crate) fn start(relay: &RelayHandle, invocation: &Invocation) -> JoinSet<()> {
    let mut tasks = JoinSet::new();
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET") {
        let watchdog = std::env::var("WATCHDOG_USEC").ok().and_then(|text| text.parse().ok());
        tasks.spawn(notify_periodically(
            socket,
            watchdog.map(Duration::from_micros),
            relay.clone(),
            invocation.clone(),
        ));
    }
    tasks
}

/// Reports in a loop; `watchdog` is the time after which systemd restarts a relay that does not report.
async fn notify_periodically(socket: OsString, watchdog: Option<Duration>, relay: RelayHandle, invocation: Invocation) {
    // Report at least twice per watchdog timeout, as sd_watchdog_enabled(3) advises.
    let mut heartbeat = tokio::time::interval(
        watchdog.map_or(NOTIFY_INTERVAL, |limit| NOTIFY_INTERVAL.min(limit / 2)).max(Duration::from_millis(1)),
    );
    loop {
        heartbeat.tick().await;
        let status = relay.views().snapshot();
        let not_ready = status.not_ready().map(|reason| reason.text(&invocation));
        // A standby of `waljet serve` counts as ready, although it publishes nothing.
        let idle = not_ready.as_deref().or_else(|| status.is_standby().then_some("standing by"));
        if let Err(error) = send(&socket, &report(status.dead(), idle)) {
            warn!(%error, "the state of the relay could not be reported to systemd");
            return;
        }
    }
}

/// Writes the report. `READY` means that the relay has started, not that events are published: an outage must not fail
/// a start.
fn report(dead: Option<&str>, not_ready: Option<&str>) -> String {
    let status = dead.or(not_ready).unwrap_or("events flow");
    // A line break would begin another variable.
    let status = status.replace(['\r', '\n'], " ");
    let heartbeat = if dead.is_none() { "WATCHDOG=1\n" } else { "" };
    format!("READY=1\n{heartbeat}STATUS={status}\n")
}

fn send(socket: &OsString, report: &str) -> io::Result<()> {
    let sender = UnixDatagram::unbound()?;
    // A receiver that does not read must not block the relay.
    sender.set_nonblocking(true)?;
    match sender.send_to(report.as_bytes(), socket) {
        Err(error) if error.kind() != io::ErrorKind::WouldBlock => Err(error),
        _ => Ok(()),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use super::*;

    #[test]
    fn a_relay_that_does_not_respond_is_silent_towards_the_watchdog() {
        assert_eq!(report(None, None), "READY=1\nWATCHDOG=1\nSTATUS=events flow\n");
        assert_eq!(report(None, Some("no\nREADY=0")), "READY=1\nWATCHDOG=1\nSTATUS=no READY=0\n");
        assert_eq!(report(Some("stuck"), Some("x")), "READY=1\nSTATUS=stuck\n");
    }
}
