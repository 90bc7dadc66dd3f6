//! Reads the durable consumers of a stream, and recreates them on the stream that replaces it.
//!
//! When NATS loses a stream, it also loses the stream's consumers. So the relay keeps a backup of their settings and
//! ack floors (`record`), and a repair restores them or tells the operator what to do (`report`).

mod muting;
mod record;
mod report;

use std::time::Duration;

use futures_util::future::BoxFuture;
use serde_json::value::RawValue;
use tokio::time::{sleep, timeout};
use waljet_fault::Fault;

pub use self::record::{ConsumerRecord, MAX_RECORDED_CONSUMERS, PARKED, RecordedConsumer};
pub use self::report::ConsumerReport;
use crate::connect::api::JetStreamApi;
use crate::connect::api::consumers::{ConsumerList, not_described};
use crate::connect::api_error::ApiError;
use crate::connect::client::{ApiConnection, Reconnect};
use crate::connect::version::{RESET_SINCE, version};
use crate::error::JETSTREAM_UNAVAILABLE;
use crate::options::NatsOptions;
use crate::read::durable::ConsumerInfo;

/// The server's code for a consumer that exists with other settings.
const CONSUMER_EXISTS: u64 = 10148;
/// How long each attempt to move a consumer waits for its response. A last attempt has the connection's timeout.
const RESET_TIMEOUTS: [Duration; 3] = [Duration::from_millis(250), Duration::from_millis(500), Duration::from_secs(1)];

/// Manages the durable consumers of one stream.
///
/// It has its own connection, because the publisher treats any permission violation on its connection as a failure.
#[derive(Debug)]
pub struct ConsumerAdmin {
    connection: ApiConnection,
    api: JetStreamApi,
    stream: String,
}

/// The current durable consumers of a stream.
#[derive(Debug)]
pub struct ConsumerListing {
    /// The consumers that responded.
    pub record: ConsumerRecord,
    /// The consumers that did not, for example because they have no leader.
    pub unavailable: Vec<String>,
    /// The first sequence that the stream can deliver.
    pub first_sequence: u64,
    /// The stream's last sequence, read after the consumers.
    pub last_sequence: u64,
}

impl ConsumerAdmin {
    /// Connects to NATS.
    pub fn connect<'a>(nats: &'a NatsOptions, stream: &'a str) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move {
            let connection = ApiConnection::open(nats, &[], Reconnect::Once).await?;
            let api = JetStreamApi::new(&connection, nats, nats.connect_timeout);
            Ok(Self { connection, api, stream: stream.to_owned() })
        })
    }

    /// Returns whether the connection is still usable.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.connection.is_intact()
    }

    /// Lists the first `limit` durable consumers, in the order of their names.
    pub fn list(&self, limit: usize) -> BoxFuture<'_, Result<ConsumerListing, Fault>> {
        Box::pin(async move {
            let listed = self.api.list_consumers::<ConsumerInfo<Box<RawValue>>>(&self.stream, limit).await;
            let ConsumerList { described, unavailable } =
                listed.map_err(|error| error.fault("list the consumers", &self.stream))?;
            let consumers = described.into_iter().filter_map(RecordedConsumer::if_durable).collect();
            // Read last, so that a stream that was replaced during the listing shows its new creation time.
            let info = self.api.state(&self.stream).await?;
            let mut record = ConsumerRecord {
                stream_created: info.created,
                is_truncated: false,
                before_journal: 0,
                limits: Some([info.config.max_bytes, info.config.max_msgs].map(|limit| u64::try_from(limit).ok())),
                consumers,
            };
            record.truncate(limit);
            let (first_sequence, last_sequence) = (info.state.first_seq.max(1), info.state.last_seq);
            Ok(ConsumerListing { record, unavailable, first_sequence, last_sequence })
        })
    }

    /// Lists all durable consumers, and fails if NATS cannot describe one.
    pub async fn list_all(&self) -> Result<ConsumerRecord, Fault> {
        let ConsumerListing { record, unavailable, .. } = self.list(usize::MAX).await?;
        if unavailable.is_empty() { Ok(record) } else { Err(not_described(&self.stream, &unavailable)) }
    }

    /// Raises the ack floor of a listed consumer past the messages that its filters do not match, up to `limit`.
    /// The stream must have had all messages up to `limit` before the listing.
    pub async fn raise_ack_floor(&self, consumer: &mut RecordedConsumer, limit: u64) -> Result<(), Fault> {
        if consumer.ack_floor >= limit {
            return Ok(());
        }
        let mut matches = Vec::new();
        for filter in consumer.filters() {
            let next = self.api.next_head(&self.stream, &filter, consumer.ack_floor + 1).await;
            let next = next.map_err(|error| error.fault("find a consumer's next message", &self.stream))?;
            matches.extend(next.map(|next| next.seq));
        }
        match matches.into_iter().min() {
            Some(next) => consumer.ack_floor = limit.min(next - 1),
            None if consumer.seems_caught_up => consumer.ack_floor = limit,
            // NATS also responds that there is no such message if it cannot read its files.
            None => {}
        }
        Ok(())
    }

    /// Returns why this server cannot restore the consumer's position without changing its settings; `None` if it can.
    #[must_use]
    pub fn restore_blocker(&self, consumer: &RecordedConsumer) -> Option<String> {
        let server = self.api.server().version;
        if version(&server) < Some(RESET_SINCE) {
            return Some(format!("nats-server {server} cannot set a consumer's position (2.14 and later can)"));
        }
        let policy = consumer.deliver_policy();
        (!consumer.can_be_reset())
            .then(|| format!("NATS cannot set the position of a consumer with the deliver policy {policy:?}"))
    }

    /// Creates the consumer with its own settings. Returns `false` if its service has just created it with others.
    pub async fn create(&self, name: &str, consumer: &RecordedConsumer) -> Result<bool, Fault> {
        match self.api.declare(&self.stream, name, &consumer.settings(), "create").await {
            Ok(()) => Ok(true),
            Err(ApiError::Broker { err_code: CONSUMER_EXISTS, .. }) => Ok(false),
            Err(error) => Err(error.fault("create the consumer", &self.stream)),
        }
    }

    /// Creates the consumer with its own settings, so that it next delivers `sequence`.
    pub async fn create_at(&self, name: &str, consumer: &RecordedConsumer, sequence: u64) -> Result<(), Fault> {
        let is_created = self.create(name, consumer).await?;
        let moved = self.move_to(name, consumer, sequence).await;
        if moved.is_err() && is_created {
            // Delete the consumer again. Left at the wrong position, it would look restored, and deliver the whole
            // stream.
            self.api.delete_consumer(&self.stream, name).await.ok();
        }
        moved
    }

    /// Makes an existing consumer deliver `sequence` next, or its configured start if that is later.
    pub async fn move_to(&self, name: &str, consumer: &RecordedConsumer, sequence: u64) -> Result<(), Fault> {
        let reset = async || {
            let moved = self.api.reset_consumer(&self.stream, name, sequence.max(consumer.start_sequence())).await;
            moved.map_err(|error| error.fault("set the consumer's position", &self.stream))
        };
        // In a cluster, a request can get lost until all servers know where a new consumer's leader has subscribed.
        for patience in RESET_TIMEOUTS {
            match timeout(patience, reset()).await {
                Ok(Err(fault)) if fault.code == JETSTREAM_UNAVAILABLE => sleep(patience).await,
                Ok(moved) => return moved,
                Err(_) => {}
            }
        }
        reset().await
    }
}
