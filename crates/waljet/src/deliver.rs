//! Connects the crate `waljet-deliver` with the configuration, the metrics and the checks of this program.

pub(crate) mod checks;
pub(crate) mod monitor;
pub(crate) mod observer;
pub(crate) mod reload;
pub(crate) mod target_metrics;

use waljet_deliver::Source;
use waljet_fault::Fault;

use waljet_config::Config;

/// Connects to NATS.
pub(crate) async fn source(config: &Config) -> Result<Source, Fault> {
    let client = Box::pin(waljet_jetstream::connect(&config.nats)).await?;
    Ok(Source::new(client, &config.nats.js_prefix(), (&config.stream.stream, &config.stream.subject_space)))
}
