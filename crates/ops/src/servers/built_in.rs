//! Loads the stored settings of a `waljet serve` with built-in NATS, for a command that runs outside its directory.
//!
//! That process stores its settings in the database, under the name of its slot. If the user names no slot, and the
//! default one has no relay, the only such installation is used.

use waljet_config::{Inputs, StoredSettings};
use waljet_fault::Fault;
use waljet_job::halt;
use waljet_postgres::installation::{BuiltIn, Installation};

use super::Choice;
use crate::error::SERVE;

/// Returns the configuration for such an installation. `None` if the database is known to have none for this command.
pub(super) async fn settings(choice: &Choice, installation: &Installation) -> Result<Option<Choice>, Fault> {
    let (config, names_nats) = (&choice.config, choice.names_nats());
    let all = match installation.built_in().await {
        // The settings cannot be read. That does not matter if the user names a server, and no built-in one is running.
        Err(_) if names_nats && matches!(installation.runs_built_in().await, Ok(false)) => return Ok(None),
        all => all?,
    };
    let (mut found, others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|found| found.slot == config.relay.source.slot);
    if found.is_empty() && !others.is_empty() && !config.servers.names_slot {
        let own = installation.relays(&config.relay.source, &config.relay.stream.stream).await?.own;
        found.extend(others.into_iter().filter(|_| own.is_none()));
    }
    // If the user names a NATS server, ignore a stopped installation: it may be migrating to that server.
    found.retain(|found| found.runs() || !names_nats);
    if found.len() > 1 {
        let slots: Vec<&str> = found.iter().map(|found| &*found.slot).collect();
        let what = format!("cannot tell which slot you mean: waljet serve uses this database with the slots {slots:?}");
        return Err(halt(SERVE, what).hint("specify one with --slot"));
    }
    found.first().map(|only| adopt(only, &choice.inputs)).transpose()
}

/// Reloads the configuration with the stored settings and the slot of this installation.
fn adopt(found: &BuiltIn, inputs: &Inputs) -> Result<Choice, Fault> {
    let unusable = |why: String| {
        halt(SERVE, format!("the settings of waljet serve cannot be used with yours: {why}"))
            .hint("run this command with only DATABASE_URL, and with the same release as the running process")
    };
    let stored = serde_json::from_str::<StoredSettings>(found.settings.as_deref().unwrap_or("{}"));
    let mut inputs = Inputs { stored: Some(stored.map_err(|error| unusable(error.to_string()))?), ..inputs.clone() };
    inputs.flags.retain(|(key, ..)| *key != "postgres.slot");
    inputs.flags.push(("postgres.slot", "of waljet serve", found.slot.clone()));
    let config =
        waljet_config::load(&inputs).map_err(|faults| unusable(faults.iter().take(1).map(Fault::summary).collect()))?;
    Ok(Choice { inputs, config })
}
