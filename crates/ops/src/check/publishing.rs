//! The part of `waljet check` that asks a running relay whether it is publishing. Configuration checks cannot detect a
//! full disk or a stale password.
//!
//! The relay's status has three parts: its *source* reads from PostgreSQL, its *sink* publishes to NATS, and its
//! *window* holds the events that are not acknowledged yet.

use waljet_config::Config;
use waljet_fault::{Action, Check, Fault, hint};
use waljet_jetstream::error::ACK_TIMEOUT;
use waljet_postgres::error::SLOT_ACTIVE;

use crate::running_relay::{self, RunningRelay};
use crate::status::serial_mode_hint;

const NAME: &str = "publishing";
const PUBLISHER_MODE: &str = "publisher mode";

/// A relay that is not ready counts as stalled after waiting this long for an acknowledgement, even if it reports no
/// error at the moment.
const STALLED_SECONDS: f64 = 9.0;

/// Adds a check about the running relay of this stream to the NATS `checks`. If another check has failed
/// (`has_fault`), a read failure of the relay is left out, because it probably has the same cause.
pub(super) async fn add_to(checks: &mut Vec<Check>, config: &Config, has_fault: bool) {
    let Ok((relay, _)) = running_relay::status(config).await else { return };
    // The relay on this machine may belong to another service.
    if relay.details.nats.stream != config.relay.stream.stream {
        return;
    }
    if let Some(hint) = serial_mode_hint(&config.relay, &relay)
        && let Some(mode) = checks.iter_mut().find(|check| check.name == PUBLISHER_MODE)
    {
        *mode = Check::warning(PUBLISHER_MODE, "auto has fallen back to serial in the running relay", hint);
    }
    let source = source_failure(&relay).filter(|_| !has_fault);
    checks.extend(sink_failure(relay).or(source));
}

/// Returns a warning if the relay cannot read events, although it is not a standby.
fn source_failure(RunningRelay { ready, details, .. }: &RunningRelay) -> Option<Check> {
    let fault = details.source.fault.as_ref().filter(|fault| !ready && fault.code != SLOT_ACTIVE.name())?;
    let hint = details.hint.clone().unwrap_or_else(|| hint::command("status"));
    Some(Check::warning(NAME, format!("the running relay reads no events: {}", fault.message), hint))
}

/// Returns a fault if the relay cannot store its events.
fn sink_failure(RunningRelay { ready, details, .. }: RunningRelay) -> Option<Check> {
    let is_stalled = details.window.events > 0
        && (details.sink.fault.is_some() || details.window.oldest_unacked_seconds >= STALLED_SECONDS);
    if ready || !is_stalled {
        return None;
    }
    // The status has only the name of the error code, so look the code up.
    let mut codes = waljet_jetstream::CODES.iter().chain(waljet_pipeline::error::CODES).map(|(code, _)| *code);
    let code = details.sink.fault.as_ref().and_then(|fault| codes.find(|code| code.name() == fault.code));
    let why = details.sink.fault.map(|fault| fault.message).or(details.reason).unwrap_or_default();
    let fault =
        Fault::acting(code.unwrap_or(ACK_TIMEOUT), Action::Retry, format!("the running relay stores no events: {why}"));
    let hint = details.hint.unwrap_or_else(|| "check the log of nats-server; its disk may be full".into());
    Some(Check::fault(NAME, fault.hint(hint)))
}
