//! What the deliverer and the operations on targets both take from the configuration: the keys, and the stream.

use waljet_config::Config;
use waljet_deliver::{Prepared, Source};
use waljet_fault::Fault;
use waljet_job::Failure;

/// Reads the master key and the files of targets.
pub(crate) fn prepared(config: &Config) -> Result<Prepared, Failure> {
    Prepared::new(config.deliver.options.clone()).map_err(|fault| Failure::usage([fault]))
}

/// Connects to NATS.
pub(crate) async fn source(config: &Config) -> Result<Source, Fault> {
    let (nats, stream) = (&config.relay.nats, &config.relay.stream);
    let client = Box::pin(waljet_jetstream::connect(nats)).await?;
    Ok(Source::new(client, &nats.js_prefix(), (&stream.stream, &stream.subject_space)))
}
