//! The connection to NATS, which all consumers share.

use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::sleep;
use waljet_fault::{Action, Fault};
use waljet_jetstream::NatsOptions;
use waljet_stream::Requests;

use crate::Options;
use crate::status::Monitor;

/// The pause before the NATS server is tried again at the start.
const CONNECT_AGAIN: Duration = Duration::from_secs(1);
/// How often the limit for messages is read, if the connection lasts. A server does not announce a changed one.
const LIMIT_VALID_FOR: Duration = Duration::from_secs(300);

#[derive(Clone, Debug)]
pub(crate) struct Nats {
    pub(crate) requests: Requests<async_nats::Client>,
    /// The largest message that the server takes from this user. The limit of an account can be below the server's, and
    /// the client of async-nats knows only the latter.
    pub(crate) max_payload: watch::Receiver<usize>,
}

impl Nats {
    /// Waits until the server answers. One of the `tasks` then keeps `max_payload` up to date.
    pub(crate) async fn connect(options: &Options, monitor: &Monitor, tasks: &mut JoinSet<()>) -> Result<Self, Fault> {
        let (journal, archive, options) = (options.journal_for_readers(), options.archive.clone(), &options.nats);
        let client = loop {
            match Box::pin(waljet_jetstream::connect(options)).await {
                Ok(client) => break client,
                Err(fault) if fault.action == Action::Retry => monitor.not_connected(&fault),
                Err(fault) => return Err(fault),
            }
            sleep(CONNECT_AGAIN).await;
        };
        monitor.connected(client.clone());
        let (limit, max_payload) = watch::channel(read_limit(options, &client).await);
        tasks.spawn(follow_limit(options.clone(), client.clone(), limit));
        Ok(Self {
            requests: Requests::new(client, &options.js_prefix()).with_journal(journal).with_archive(archive),
            max_payload,
        })
    }
}

/// Never ends. A message that is too large ends the connection, so each new connection is a reason to ask again.
async fn follow_limit(options: NatsOptions, client: async_nats::Client, limit: watch::Sender<usize>) {
    let connects = || client.statistics().connects.load(std::sync::atomic::Ordering::Relaxed);
    loop {
        let before = connects();
        let since = tokio::time::Instant::now();
        while connects() == before && since.elapsed() < LIMIT_VALID_FOR {
            sleep(CONNECT_AGAIN).await;
        }
        limit.send_replace(read_limit(&options, &client).await);
    }
}

/// This needs a second connection for a moment. If the user may not have one, the server's limit has to do.
async fn read_limit(options: &NatsOptions, client: &async_nats::Client) -> usize {
    waljet_jetstream::max_payload(options).await.unwrap_or(usize::MAX).min(client.max_payload())
}
