//! What the deliverer and the operations on targets both take from the configuration: the keys, and the stream.

use waljet_config::Config;
use waljet_deliver::{Prepared, Source};
use waljet_fault::Fault;
use waljet_job::Failure;

/// Reads the master key and the files of targets.
pub(crate) fn prepared(config: &Config) -> Result<Prepared, Failure> {
    Prepared::new(config.deliver.options.clone()).map_err(|fault| Failure::usage([fault]))
}

/// Connects to NATS. The future borrows nothing, so it can run on another thread.
pub(crate) fn source(config: &Config) -> impl Future<Output = Result<Source, Fault>> + Send + use<> {
    let (nats, stream) = (config.relay.nats.clone(), &config.relay.stream);
    let (name, subjects) = (stream.stream.clone(), stream.subject_space.clone());
    async move {
        let client = Box::pin(waljet_jetstream::connect(&nats)).await?;
        Ok(Source::new(client, &nats.js_prefix(), (&name, &subjects)))
    }
}
