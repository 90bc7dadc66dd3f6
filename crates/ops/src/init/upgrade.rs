//! The first step of `waljet init`, `waljet serve` and `waljet dev`: upgrades the installed parts of schema `waljet`.
//!
//! All later steps, including their checks, expect the current tables. The upgrade needs neither NATS nor a healthy
//! relay, so nothing but the database can hold up a deployment that waits for it.

use waljet_config::Config;
use waljet_fault::{Action, Fault};
use waljet_job::{Exit, Failure};
use waljet_postgres::error::{SCHEMA_OLDER, SUBSCRIBER};
use waljet_postgres::{ConnectOptions, outdated_parts, upgrade_part};
use waljet_schema::{Part, RELAY, WEBHOOKS};

use super::StepReporter;
use crate::admission::objection_to_init;
use crate::targets::exempt_targets;

/// Upgrades the schema for the command `waljet init`, unless the database may be somebody else's.
///
/// # Errors
///
/// [`SCHEMA_OLDER`] for each part that the role may not upgrade, and [`SUBSCRIBER`] for each whose upgrade would stop
/// a subscriber. The other parts are upgraded all the same.
pub async fn upgrade_own_database(config: &Config, reporter: &dyn StepReporter) -> Result<(), Failure> {
    let database = &config.relay.source.connect;
    // The checks of `init` report an unreachable database, together with the faults of NATS.
    let Ok(parts) = outdated_parts(database).await else { return Ok(()) };
    if !parts.is_empty()
        && let Some(refusal) = Box::pin(objection_to_init(config)).await
    {
        return Err(refusal.into());
    }
    upgrade_parts(database, &parts, reporter).await
}

/// Upgrades the schema for a process that has been admitted to `database`.
///
/// # Errors
///
/// A temporary fault if this process cannot upgrade the relay's part, without which no component runs.
pub async fn upgrade(database: &ConnectOptions, reporter: &dyn StepReporter) -> Result<(), Failure> {
    let parts = outdated_parts(database).await?;
    let upgraded = upgrade_parts(database, &parts, reporter).await;
    if parts.iter().any(|part| part.name == WEBHOOKS.name) {
        Box::pin(exempt_targets(database)).await.inspect(|targets| reporter.warn(targets));
    }
    if upgraded.is_ok() || !outdated_parts(database).await?.iter().any(|part| part.name == RELAY.name) {
        return unless_outdated(upgraded);
    }
    upgraded.map_err(|mut failure| {
        // The relay's part comes first.
        failure.faults.truncate(1);
        let outdated = failure.faults.iter_mut().filter(|fault| waits_for_operator(fault));
        outdated.for_each(|fault| fault.action = Action::Retry);
        failure
    })
}

/// Upgrades what is still outdated because [`upgrade_own_database`] could not reach the database.
pub(super) async fn finish(database: &ConnectOptions, reporter: &dyn StepReporter) -> Result<(), Failure> {
    upgrade_parts(database, &outdated_parts(database).await?, reporter).await
}

async fn upgrade_parts(database: &ConnectOptions, parts: &[Part], reporter: &dyn StepReporter) -> Result<(), Failure> {
    let mut faults = Vec::new();
    for part in parts {
        match upgrade_part(database, *part).await {
            Ok(done) => reporter.step((&done).into()),
            // Parts can have different owners, each of whom runs the command.
            Err(fault) if waits_for_operator(&fault) => faults.push(fault),
            Err(fault) => return Err(fault.into()),
        }
    }
    if faults.is_empty() { Ok(()) } else { Err(Failure { exit: Exit::Failed, faults }) }
}

/// Returns whether somebody else has to upgrade a part: its owner, or the operator of a subscriber.
fn waits_for_operator(fault: &Fault) -> bool {
    [SCHEMA_OLDER, SUBSCRIBER].contains(&fault.code)
}

/// Ignores the parts that someone else has to upgrade. A long-running process starts without the component that uses
/// such a part, and that component waits and reports why.
pub fn unless_outdated(result: Result<(), Failure>) -> Result<(), Failure> {
    result.or_else(|failure| if failure.faults.iter().all(waits_for_operator) { Ok(()) } else { Err(failure) })
}
