//! Gives a command the settings of a `waljet serve` with the built-in NATS server, if it does not run beside that.

use std::time::Duration;

use futures_util::future::LocalBoxFuture;
use tokio::time::timeout;
use waljet_config::{Config, Inputs, StoredSettings};
use waljet_fault::{Fault, hint};
use waljet_job::Reporter;
use waljet_postgres::installation::{BuiltIn, Installation};

use super::{Choice, source};
use crate::served;

/// The command itself reports a database that does not answer. Without a NATS server, it depends on this answer.
const LIMIT: Duration = Duration::from_secs(10);

/// Returns the configuration for such an installation, or else the one [for its source](source::with_source_of_serve).
pub fn with_settings_of_serve<'a>(
    choice: &'a Choice,
    reporter: &'a dyn Reporter,
) -> LocalBoxFuture<'a, Option<Choice>> {
    Box::pin(async move {
        let Choice { config, inputs } = choice;
        if config.servers.process.is_some() {
            return None;
        }
        let (names_nats, names_slot) = (choice.names_nats(), waljet_config::read(inputs).0.is_given("postgres.slot"));
        let limit = if names_nats { source::LIMIT } else { LIMIT };
        let mut found = timeout(limit, Box::pin(find(config, names_slot))).await.ok()?.ok()??;
        // While no process runs, the installation may be moving to the named server.
        found.retain(|found| found.runs() || !names_nats);
        let chosen = match found.as_slice() {
            [] => None,
            [only] => adopt(only, inputs, reporter),
            several => {
                let slots: Vec<&str> = several.iter().map(|found| &*found.slot).collect();
                reporter.warn(&hint!("waljet serve uses this database with the slots {slots:?}; name one with --slot"));
                None
            }
        };
        let Choice { config, inputs } = chosen.as_ref().unwrap_or(choice);
        if let Some(Fault { message, advice: hint, .. }) = served::unseen_consumers(config) {
            reporter.warn(&hint!("{message}; {}", hint.unwrap_or_default()));
        }
        if chosen.is_some() && found.iter().all(|found| found.settings.is_some()) {
            return chosen;
        }
        source::with_source_of_serve(config, inputs).await.or(chosen)
    })
}

/// Returns the installations that the command may mean. `None` if `waljet serve` has never used the database.
async fn find(config: &Config, names_slot: bool) -> Result<Option<Vec<BuiltIn>>, Fault> {
    let installation = Installation::inspect(&config.relay.source).await?;
    if installation.place().await?.is_none() {
        return Ok(None);
    }
    let (own, others): (Vec<_>, Vec<_>) =
        installation.built_in().await?.into_iter().partition(|found| found.slot == config.relay.source.slot);
    let means_own = names_slot || !own.is_empty() || others.is_empty() || installation.has_checkpoint().await?;
    Ok(Some(if means_own { own } else { others }))
}

fn adopt(found: &BuiltIn, inputs: &Inputs, reporter: &dyn Reporter) -> Option<Choice> {
    let stored: Option<StoredSettings> = found.settings.as_ref().and_then(|json| serde_json::from_str(json).ok());
    let mut inputs = Inputs { stored: Some(stored.unwrap_or_default()), ..inputs.clone() };
    inputs.flags.retain(|(key, ..)| *key != "postgres.slot");
    inputs.flags.push(("postgres.slot", "of waljet serve", found.slot.clone()));
    match waljet_config::load(&inputs) {
        Ok(config) => Some(Choice { inputs, config }),
        Err(faults) => {
            let why = faults.first().map(Fault::summary).unwrap_or_default();
            reporter.warn(&hint!("the settings of waljet serve are not used, since they do not fit yours: {why}"));
            None
        }
    }
}
