//! The first step of `waljet init`, `waljet serve` and `waljet dev`: upgrades the installed parts of schema `waljet`.
//!
//! All later steps, including their checks, expect the current tables. The upgrade needs neither NATS nor a healthy
//! relay, so nothing but the database can hold up a deployment that waits for it.

use waljet_config::Config;
use waljet_job::{Exit, Failure};
use waljet_postgres::error::SCHEMA_OLDER;
use waljet_postgres::{ConnectOptions, outdated_parts, upgrade_part};
use waljet_schema::Part;

use super::StepReporter;
use crate::admission::objection;

/// Like [`upgrade`], for a database that no process has been admitted to, and that may be somebody else's.
pub async fn upgrade_own_database(config: &Config, reporter: &dyn StepReporter) -> Result<(), Failure> {
    let database = &config.relay.source.connect;
    // The checks of `init` report an unreachable database, together with the faults of NATS.
    let parts = outdated_parts(database).await.unwrap_or_default();
    if !parts.is_empty()
        && let Some(refusal) = Box::pin(objection(config)).await
    {
        return Err(refusal.into());
    }
    upgrade_parts(database, &parts, reporter).await
}

/// Upgrades each part that the role may upgrade.
///
/// # Errors
///
/// [`SCHEMA_OLDER`] for each of the other parts, or any fault of the connection.
pub async fn upgrade(database: &ConnectOptions, reporter: &dyn StepReporter) -> Result<(), Failure> {
    upgrade_parts(database, &outdated_parts(database).await?, reporter).await
}

async fn upgrade_parts(database: &ConnectOptions, parts: &[Part], reporter: &dyn StepReporter) -> Result<(), Failure> {
    let mut faults = Vec::new();
    for part in parts {
        match upgrade_part(database, *part).await {
            Ok(done) => reporter.step((&done).into()),
            // Parts can have different owners, each of whom runs the command.
            Err(fault) if fault.code == SCHEMA_OLDER => faults.push(fault),
            Err(fault) => return Err(fault.into()),
        }
    }
    if faults.is_empty() { Ok(()) } else { Err(Failure { exit: Exit::Failed, faults }) }
}

/// Ignores the parts that another role has to upgrade. A long-running process starts without the component that uses
/// such a part, and that component waits and reports why.
pub fn unless_outdated(result: Result<(), Failure>) -> Result<(), Failure> {
    result.or_else(
        |failure| if failure.faults.iter().all(|fault| fault.code == SCHEMA_OLDER) { Ok(()) } else { Err(failure) },
    )
}
