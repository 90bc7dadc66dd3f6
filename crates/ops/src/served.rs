//! What other commands know about `waljet serve`.

use waljet_config::Config;
use waljet_fault::Fault;
use waljet_job::{Failure, halt};
use waljet_postgres::installation::served::Served;

use crate::error::SERVE;

/// The name of the sessions that do no work with events. `waljet copy` does not take them for a running process.
pub const APPLICATION_NAME: &str = "waljet serve";

/// Returns whether `waljet serve` has run with the database of a configuration, or with its original.
pub async fn has_used(config: &Config) -> Result<bool, Failure> {
    let source = &config.relay.source;
    Ok(Served::new(source.connect.named(APPLICATION_NAME), &source.slot, "").record().await?.is_some())
}

/// Returns the fault of a command that needs the NATS server of `waljet serve`, and has not found it.
pub(crate) fn not_found() -> Fault {
    halt(SERVE, "the database belongs to waljet serve, but no such process and no NATS server answers")
        .hint("start it: waljet serve; if it runs, repeat this command on its machine, as its user and in its folder")
}
