//! The dispatcher's connection to NATS, which all consumers share for reading their streams and for sending tasks to
//! workers.
//!
//! NATS closes the connection if a message exceeds `max_payload`, so this module also keeps that limit up to date.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use waljet_fault::{Action, Fault};
use waljet_jetstream::NatsOptions;
use waljet_stream::Requests;

use crate::DispatcherOptions;
use crate::status::DispatchStatusTracker;

/// The delay between attempts to connect at startup, and between checks for a reconnect.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);
/// How often `max_payload` is read again while the connection lasts. A server does not announce a change.
const MAX_PAYLOAD_TTL: Duration = Duration::from_secs(300);

#[derive(Clone, Debug)]
pub(crate) struct NatsConnection {
    pub(crate) requests: Requests,
    /// The largest message that the server accepts from this user. An account's limit can be below the server's, and
    /// the async-nats client knows only the server's.
    pub(crate) max_payload: watch::Receiver<usize>,
}

impl NatsConnection {
    /// Retries until the server responds. Spawns a task into `tasks` that keeps `max_payload` up to date.
    pub(crate) async fn connect(
        options: &DispatcherOptions,
        tracker: &DispatchStatusTracker,
        tasks: &mut JoinSet<()>,
    ) -> Result<Self, Fault> {
        // The journal explains why a sequence has no message, and the archive supplies events that NATS has evicted.
        let journal = options.journal_for_readers();
        let archive = options.archive.clone();
        let options = &options.nats;
        let client = loop {
            match Box::pin(waljet_jetstream::connect(options)).await {
                Ok(client) => break client,
                Err(fault) if fault.action == Action::Retry => tracker.not_connected(&fault),
                Err(fault) => return Err(fault),
            }
            sleep(RECONNECT_DELAY).await;
        };
        tracker.connected(client.clone());
        let (limit, max_payload) = watch::channel(read_max_payload(options, &client).await);
        tasks.spawn(refresh_max_payload(options.clone(), client.clone(), limit));
        Ok(Self {
            requests: Requests::new(client, &options.js_prefix()).with_journal(journal).with_archive(archive),
            max_payload,
        })
    }
}

/// Refreshes `max_payload` forever. An oversized message closes the connection, so it also refreshes after each
/// reconnect.
async fn refresh_max_payload(options: NatsOptions, client: async_nats::Client, limit: watch::Sender<usize>) {
    let connects = || client.statistics().connects.load(std::sync::atomic::Ordering::Relaxed);
    loop {
        let connects_before = connects();
        let since = tokio::time::Instant::now();
        while connects() == connects_before && since.elapsed() < MAX_PAYLOAD_TTL {
            sleep(RECONNECT_DELAY).await;
        }
        limit.send_replace(read_max_payload(&options, &client).await);
    }
}

/// Reads the account's `max_payload` over a temporary second connection. If that fails, returns the server's limit.
async fn read_max_payload(options: &NatsOptions, client: &async_nats::Client) -> usize {
    waljet_jetstream::max_payload(options).await.unwrap_or(usize::MAX).min(client.max_payload())
}
