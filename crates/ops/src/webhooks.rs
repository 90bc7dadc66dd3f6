//! What the deliverer and the operations on targets both take from the configuration: the keys, and the stream.

use waljet_config::Config;
use waljet_deliver::{Prepared, Source};
use waljet_fault::Fault;
use waljet_job::Failure;
use waljet_pipeline::FromColumn;

/// Reads the master key and the files of targets.
pub fn prepared(config: &Config) -> Result<Prepared, Failure> {
    Prepared::new(config.deliver.options.clone()).map_err(|fault| Failure::usage([fault]))
}

/// Connects to NATS. The future borrows nothing, so it can run on another thread.
pub fn source(config: &Config) -> impl Future<Output = Result<Source, Fault>> + Send + use<> {
    let (nats, stream) = (config.relay.nats.clone(), &config.relay.stream);
    let (name, subjects) = (stream.stream.clone(), stream.subject_space.clone());
    let journal = config.dispatch.options.journal_for_readers();
    let archive = waljet_relay::journal::archive(&config.relay);
    async move {
        let client = Box::pin(waljet_jetstream::connect(&nats)).await?;
        Ok(Source::new(client, &nats.js_prefix(), (&name, &subjects)).with_journal(journal).with_archive(archive))
    }
}

/// Returns a warning and its hint, if messages lack what targets select them by.
pub fn missing_headers(config: &Config) -> Option<(&'static str, &'static str)> {
    let sent = [config.relay.headers.aggregate_type, config.relay.headers.event_type, config.relay.headers.tenant_id];
    sent.contains(&FromColumn::Never).then_some((
        "messages do not state their type or their tenant, so targets may not get their events",
        "set headers.aggregate_type, headers.event_type and headers.tenant_id to true",
    ))
}
