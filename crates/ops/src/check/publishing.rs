//! Asks a running relay whether NATS stores its events. No check of settings finds a full disk.

use waljet_config::Config;
use waljet_fault::{Action, Check, Fault};
use waljet_jetstream::error::ACK_TIMEOUT;

use crate::running_relay::{self, RunningRelay};

/// A relay that is not ready and has waited so long for an acknowledgement stores nothing, also between two faults.
const STALLED_SECONDS: f64 = 9.0;

/// Returns a fault if the relay of this stream runs, and cannot store its events.
pub(super) async fn check(config: &Config) -> Option<Check> {
    let (RunningRelay { ready, details, .. }, _) = running_relay::status(config).await.ok()?;
    let is_stalled = details.window.events > 0
        && (details.sink.fault.is_some() || details.window.oldest_unacked_seconds >= STALLED_SECONDS);
    // The relay on this machine may be that of another service.
    if ready || !is_stalled || details.nats.stream != config.relay.stream.stream {
        return None;
    }
    let mut codes = waljet_jetstream::CODES.iter().chain(waljet_pipeline::error::CODES).map(|(code, _)| *code);
    let code = details.sink.fault.as_ref().and_then(|fault| codes.find(|code| code.name() == fault.code));
    let why = details.sink.fault.map(|fault| fault.message).or(details.reason).unwrap_or_default();
    let fault =
        Fault::acting(code.unwrap_or(ACK_TIMEOUT), Action::Retry, format!("the running relay stores no events: {why}"));
    let hint = details.hint.unwrap_or_else(|| "read the log of nats-server, whose disk may be full".into());
    Some(Check::fault("publishing", fault.hint(hint)))
}
