//! Setup that is shared by the deliverer (the webhook sender) and by the operations on its targets (endpoints): loads
//! the keys, opens the stream, and reads the log of delivery attempts. Each target's signing secret is derived from the
//! master key.
//!
//! Where the data is depends on the installation. `has_own_broker` means that the stream is in the built-in NATS server
//! of `waljet serve`. `is_store_elsewhere` means that this command cannot reach that server, and so has to read
//! everything from PostgreSQL.

use futures_util::future::BoxFuture;
use tokio::sync::OnceCell;
use waljet_config::Config;
use waljet_deliver::{Attempt, AttemptLog, EventSource, PreparedSettings, TargetRow, TargetStore};
use waljet_fault::Fault;
use waljet_job::Failure;
use waljet_pipeline::FromColumn;
use waljet_stream::reader::Stream;

use crate::streams::Streams;

/// Reads the master key and the files of targets.
pub fn prepared(config: &Config) -> Result<PreparedSettings, Failure> {
    // If `waljet serve` has the key elsewhere, replace the usual hint to create one. No receiver could verify a request
    // that is signed with a new key.
    let lacks_key = config.servers.is_store_elsewhere && config.deliver.options.master_key.is_none();
    let hint = "the database does not have the master key; set WALJET_DELIVER__MASTER_KEY to the key of waljet serve";
    PreparedSettings::new(config.deliver.options.clone())
        .map_err(|fault| Failure::usage([if lacks_key { fault.hint(hint) } else { fault }]))
}

/// Connects to NATS. The future borrows nothing, so it can run on another thread.
pub fn source(config: &Config) -> impl Future<Output = Result<EventSource, Fault>> + Send + use<> {
    let nats = config.relay.nats.clone();
    let name = config.relay.stream.stream.clone();
    let subjects = config.relay.stream.subject_space.clone();
    // The journal is the relay's index of published events. The archive provides the events that the built-in server
    // has evicted.
    let journal = config.dispatch.options.journal_for_readers();
    let archive = waljet_relay::journal::archive(&config.relay);
    async move {
        let client = Box::pin(waljet_jetstream::connect(&nats)).await?;
        Ok(EventSource::new(client, &nats.js_prefix(), (&name, &subjects)).with_journal(journal).with_archive(archive))
    }
}

/// Opens the events of the targets, on connections of their own.
pub(crate) fn events(config: &Config) -> BoxFuture<'static, Result<Stream, Fault>> {
    if config.servers.is_store_elsewhere {
        let (streams, stream) = (Streams::new(config), config.relay.stream.clone());
        return Box::pin(async move { streams.events(&stream.stream, &stream.subject_space).await });
    }
    let source = source(config);
    Box::pin(async move { source.await?.open().await })
}

/// Reads the last attempts of a target, the oldest one first. It connects to NATS only if they may be there.
pub(crate) async fn attempts(
    config: &Config,
    (targets, nats): (&TargetStore, &OnceCell<EventSource>),
    target: &TargetRow,
) -> Result<Vec<Attempt>, Fault> {
    if config.relay.has_own_broker {
        let kept = targets.attempts(target).await;
        // The log is normally in PostgreSQL. If it is empty there, ask the built-in NATS server, where a deliverer
        // keeps it if its role has no privileges on `waljet.target_attempt`.
        if config.servers.is_store_elsewhere || kept.as_ref().is_ok_and(|kept| !kept.is_empty()) {
            return kept;
        }
    }
    AttemptLog::of(targets, nats.get_or_try_init(|| source(config)).await?, target).await
}

/// Returns a warning and its hint if messages lack the headers by which targets select types. A table's tenant column is
/// always sent.
pub fn missing_headers(config: &Config) -> Option<(&'static str, &'static str)> {
    let sent = [config.relay.headers.aggregate_type, config.relay.headers.event_type];
    sent.contains(&FromColumn::Never).then_some((
        "messages do not state their type, so targets may not get their events",
        "set headers.aggregate_type and headers.event_type to true",
    ))
}
