//! Finds out which command is running (`run`, `serve` or `dev`), so that the hints of other commands can name it.

use std::time::Duration;

use tokio::time::timeout;
use waljet_config::{Config, ProcessCommand};
use waljet_fault::Runner;

use crate::running_relay;

/// A short timeout, because the result only improves hints.
const STATUS_TIMEOUT: Duration = Duration::from_secs(2);

/// Checks the settings of a process in this directory, then asks a running relay. `None` if neither is available.
pub async fn find(config: &Config) -> Option<Runner> {
    if let Some(process) = config.servers.process {
        return Some(if process == ProcessCommand::Dev { Runner::Dev } else { Runner::Serve { has_command: false } });
    }
    let (relay, _) = timeout(STATUS_TIMEOUT, Box::pin(running_relay::status(config))).await.ok()?.ok()?;
    let has = |name: &str| relay.details.parts.iter().any(|part| part.name == name);
    // The relay may also belong to another service on this machine.
    (relay.details.nats.stream == config.relay.stream.stream)
        .then(|| Runner::Run { dispatch: has("dispatch"), deliver: has("deliver") })
}
