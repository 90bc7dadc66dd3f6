//! What other commands know about `waljet serve`.

use waljet_config::Config;
use waljet_fault::{Fault, command};
use waljet_job::{Failure, halt};
use waljet_postgres::installation::Installation;

use crate::error::SERVE;

/// The name of the sessions that do no work with events. `waljet copy` does not take them for a running process.
pub const APPLICATION_NAME: &str = "waljet serve";

/// Returns whether `waljet serve` has run with the database of a configuration, or with its original.
pub async fn has_used(config: &Config) -> Result<bool, Failure> {
    Ok(Installation::inspect(&config.relay.source).await?.place().await?.is_some_and(|place| place.is_of_slot))
}

/// Returns the fault of a command that needs the NATS server of `waljet serve`, and has not found it.
pub(crate) fn not_found() -> Fault {
    halt(SERVE, "the database belongs to waljet serve, but no such process and no NATS server answers").hint(format!(
        "start it: {}; if it runs, repeat this command on its machine, as its user and in its folder",
        command("serve")
    ))
}
