//! Finds out which command runs an installation, so that the hints of other commands can name it.

use std::time::Duration;

use tokio::time::timeout;
use waljet_config::{Command, Config};
use waljet_fault::Runner;

use crate::running_relay;

/// A command must not wait long for the sake of its hints.
const LIMIT: Duration = Duration::from_secs(2);

/// Asks the settings of a process in this folder, and a running relay. `None` if neither knows.
pub async fn find(config: &Config) -> Option<Runner> {
    if let Some(process) = config.servers.process {
        return Some(if process == Command::Dev { Runner::Dev } else { Runner::Serve { has_command: false } });
    }
    let (relay, _) = timeout(LIMIT, Box::pin(running_relay::status(config))).await.ok()?.ok()?;
    let has = |name: &str| relay.details.parts.iter().any(|part| part.name == name);
    // The relay may also be that of another service on this machine.
    (relay.details.nats.stream == config.relay.stream.stream)
        .then(|| Runner::Run { dispatch: has("dispatch"), deliver: has("deliver") })
}
