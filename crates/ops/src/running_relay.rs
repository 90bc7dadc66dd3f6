//! Gets the status of a relay that runs in another process, from its admin endpoint or from the database.
//!
//! A `waljet serve` with its built-in NATS server (`has_own_broker`) also stores its status in the database. That is
//! the source for a command that does not run in its directory (`is_store_elsewhere`).

mod client;
mod response;
mod stored;

use waljet_config::{Config, Effective};
use waljet_relay::source::is_read;

pub use self::response::{Checkpoint, Consumer, DeadLetters, RelayDetails, Retries, RunningRelay, SinkEnd, Slot};

/// Returns the status of the running relay and where it is from, or why there is none.
pub(crate) async fn status(config: &Config) -> Result<(RunningRelay, String), String> {
    if !config.relay.has_own_broker {
        return ask(config).await;
    }
    // On the same machine, the admin endpoint is more current, and works without the database.
    if !config.servers.is_store_elsewhere
        && let Ok((relay, from)) = ask(config).await
    {
        return Ok((relay.with("state_age_seconds", &0.0), from));
    }
    let stored = Box::pin(stored::status(config)).await;
    // The database has no status, but a local process may be waiting for the lease, and can say why. Trust it only if
    // it has named this database, or if some relay reads this outbox: it could belong to another service.
    if stored.is_err()
        && config.servers.is_store_elsewhere
        && let Ok((relay, from)) = ask(config).await
        && (relay.details.database.is_some() || Box::pin(is_read(&config.relay)).await.unwrap_or(false))
    {
        return Ok((relay, from));
    }
    stored
}

/// Requests the status from the admin endpoint. Rejects a relay that uses another database.
async fn ask(config: &Config) -> Result<(RunningRelay, String), String> {
    let listen = address(config)?;
    let relay = client::status(listen).await?;
    match &relay.details.database {
        Some(other) if config.servers.process.is_none() && *other != config.servers.database => {
            Err(format!("the relay at {listen} uses the database {other}"))
        }
        _ => Ok((relay, format!("the relay at {listen}"))),
    }
}

/// Requests a health endpoint such as `/livez`. Returns whether the check passed, and the response body.
pub(crate) async fn probe(config: &Config, path: &str) -> Result<(bool, String), String> {
    client::probe(address(config)?, path).await
}

/// Requests `/livez` from the first admin endpoint that is listening. The relay's endpoint comes first, so that a
/// healthy dispatcher or deliverer cannot mask a hung relay.
pub(crate) async fn probe_container(values: &Effective) -> Result<(bool, String), String> {
    let mut tried = Vec::new();
    for key in ["admin.listen", "dispatch.listen", "deliver.listen"] {
        let Some(listen) = values.text_if(key) else { continue };
        if listen != "off" && !client::is_closed(&listen).await {
            return client::probe(&listen, "/livez").await;
        }
        tried.push(format!("{key} ({listen})"));
    }
    Err(format!("no process listens at any of {}", tried.join(", ")))
}

fn address(config: &Config) -> Result<&str, &'static str> {
    config.admin_listen.as_deref().ok_or("admin.listen is \"off\"")
}
