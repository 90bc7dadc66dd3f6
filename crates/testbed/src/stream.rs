//! The stream of the tests, and the number of its messages, which is what most tests wait for.

use std::sync::Mutex;
use std::time::Duration;

use anyhow::Result;
use async_nats::connection::State;
use async_nats::{Client, jetstream};

use crate::addresses;
use crate::process::lock;

/// The configured stream.
pub const STREAM: &str = "OUTBOX";

/// How long an open connection may take to respond. After that, its server may be frozen, so a new one is opened.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns how many messages the configured stream contains.
pub async fn stored(nats: &str) -> Result<u64> {
    Counter::new(nats).count().await
}

/// Counts again and again on one connection, and replaces it when a test has broken it.
#[derive(Debug)]
pub(crate) struct Counter {
    url: String,
    /// The connection of the last count that succeeded.
    connection: Mutex<Option<Client>>,
}

impl Counter {
    /// Returns a counter for the broker at `url`. It connects at the first count.
    pub(crate) fn new(url: &str) -> Self {
        Self { url: url.to_owned(), connection: Mutex::new(None) }
    }

    /// Returns the address of the broker.
    pub(crate) fn url(&self) -> &str {
        &self.url
    }

    /// Returns how many messages the stream contains. It fails only if a new connection fails, too.
    pub(crate) async fn count(&self) -> Result<u64> {
        let open = lock(&self.connection).take().filter(|client| client.connection_state() == State::Connected);
        if let Some(client) = open
            && let Ok(Ok(count)) = tokio::time::timeout(RESPONSE_TIMEOUT, self.count_on(client)).await
        {
            return Ok(count);
        }
        self.count_on(async_nats::connect(addresses(&self.url)).await?).await
    }

    async fn count_on(&self, client: Client) -> Result<u64> {
        let stream = jetstream::new(client.clone()).get_stream(STREAM).await?;
        *lock(&self.connection) = Some(client);
        Ok(stream.cached_info().state.messages)
    }
}
