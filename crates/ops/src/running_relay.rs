//! Asks the relay that runs in another process, at its admin endpoint.

mod answer;
mod client;

use waljet_config::Config;

pub use self::answer::{Checkpoint, Consumer, DeadLetters, RelayDetails, Retries, RunningRelay, SinkEnd, Slot};

/// Returns the status of the running relay and its address, or why there is none.
pub(crate) async fn status(config: &Config) -> Result<(RunningRelay, &str), String> {
    let listen = address(config)?;
    let relay = client::status(listen).await?;
    match &relay.details.database {
        Some(other) if config.servers.process.is_none() && *other != config.servers.database => {
            Err(format!("the relay at {listen} has the database {other}"))
        }
        _ => Ok((relay, listen)),
    }
}

/// Asks the question of a path such as `/livez`. Returns whether the answer is a yes, and its text.
pub(crate) async fn probe(config: &Config, path: &str) -> Result<(bool, String), String> {
    client::probe(address(config)?, path).await
}

fn address(config: &Config) -> Result<&str, &'static str> {
    config.admin_listen.as_deref().ok_or("admin.listen is \"off\"")
}
