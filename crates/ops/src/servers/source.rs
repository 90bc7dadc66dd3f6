//! Lets other commands poll where `waljet serve` has chosen that. No setting shows its choice.

use std::time::Duration;

use tokio::time::timeout;
use waljet_config::{Config, Inputs};
use waljet_job::Failure;
use waljet_pipeline::poll::POLLED;
use waljet_postgres::installation::Installation;
use waljet_relay::{Call, checkpoint};

use super::Choice;

const KEY: &str = "postgres.source";
/// The command itself reports a database that does not answer.
pub(super) const LIMIT: Duration = Duration::from_secs(2);

/// Returns the configuration for the source of the installation, if that is another one and the user has named none.
pub fn with_source_of_serve<'a>(config: &'a Config, inputs: &'a Inputs) -> Call<'a, Option<Choice>> {
    Box::pin(async move {
        if config.relay.polls()
            || config.servers.process.is_some()
            || !timeout(LIMIT, Box::pin(is_polled_by_serve(config))).await.ok()?.ok()?
            || waljet_config::read(inputs).0.is_given(KEY)
        {
            return None;
        }
        let mut inputs = inputs.clone();
        inputs.flags.push((KEY, "of waljet serve", "poll".to_owned()));
        Some(Choice { config: waljet_config::load(&inputs).ok()?, inputs })
    })
}

async fn is_polled_by_serve(config: &Config) -> Result<bool, Failure> {
    if Installation::inspect(&config.relay.source).await?.place().await?.is_none() {
        return Ok(false);
    }
    Ok(checkpoint::load_as_owner(&config.relay)
        .await?
        .is_some_and(|stored| stored.publication.as_deref() == Some(POLLED)))
}
