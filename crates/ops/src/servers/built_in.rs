//! Loads the stored settings of a `waljet serve` with built-in NATS, for a command that runs outside its directory.
//!
//! Such a command cannot see the configuration of that process. So `waljet serve` stores its settings in the database,
//! under the name of its slot, and the command reloads its `Choice` (its own configuration) with them. If the user
//! names no slot, and the default one has no relay, the only such installation in the database is used.

use waljet_config::{Inputs, StoredSettings};
use waljet_fault::Fault;
use waljet_job::halt;
use waljet_postgres::installation::{BuiltIn, Installation};

use super::Choice;
use crate::error::SERVE;

/// Returns the configuration for such an installation. `None` if the database is known to have none for this command.
pub(super) async fn settings(choice: &Choice, installation: &Installation) -> Result<Option<Choice>, Fault> {
    let config = &choice.config;
    let names_nats = choice.names_nats();
    let all = match installation.built_in().await {
        // The settings cannot be read. That does not matter if the user names a server, and no built-in one is running.
        Err(_) if names_nats && matches!(installation.runs_built_in().await, Ok(false)) => return Ok(None),
        all => all?,
    };
    let (mut found, others): (Vec<_>, Vec<_>) =
        all.into_iter().partition(|found| found.slot == config.relay.source.slot);
    // Fall back on the installations with other slots, unless the user has named the slot, or a relay uses it.
    if found.is_empty() && !others.is_empty() && !config.servers.names_slot {
        let default_slot_relay = installation.relays(&config.relay.source, &config.relay.stream.stream).await?.own;
        if default_slot_relay.is_none() {
            found = others;
        }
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
    let stored = stored.map_err(|error| unusable(error.to_string()))?;
    let mut inputs = Inputs { stored: Some(stored), ..inputs.clone() };
    // Set the slot as if by a flag. A flag consists of the key, where the value comes from, and the value.
    inputs.flags.retain(|(key, ..)| *key != "postgres.slot");
    inputs.flags.push(("postgres.slot", "of waljet serve", found.slot.clone()));
    let config =
        waljet_config::load(&inputs).map_err(|faults| unusable(faults.iter().take(1).map(Fault::summary).collect()))?;
    Ok(Choice { inputs, config })
}
