//! A service that reads the stream through a durable consumer, with an ordinary NATS client.

use std::collections::HashMap;

use anyhow::{Result, anyhow, ensure};
use async_nats::jetstream::consumer::{PullConsumer, pull};
use futures_util::StreamExt;
use serde_json::Value;
use waljet_integration::{LIMIT, jetstream_at};
use waljet_testbed::wait_for;

pub(super) const CONSUMER: &str = "billing";

/// An event's number among all events. Those with the same remainder belong to one aggregate.
pub(super) type Number = u64;

pub(super) const AGGREGATES: Number = 3;

pub(super) struct Subscriber {
    url: String,
    pub(super) stream: String,
    /// The events that it has acknowledged, with repeats.
    received: Vec<Number>,
}

impl Subscriber {
    pub(super) fn new(url: &str, stream: &str) -> Self {
        Self { url: url.to_owned(), stream: stream.to_owned(), received: Vec::new() }
    }

    /// Does what the service does at each start: creates its consumer, unless that exists.
    pub(super) async fn declare(&self) -> Result<PullConsumer> {
        let config = pull::Config {
            durable_name: Some(CONSUMER.to_owned()),
            filter_subject: "outbox.>".to_owned(),
            ..pull::Config::default()
        };
        // After a restart, a cluster needs a moment to elect the consumer's leader.
        wait_for("the consumer", LIMIT, async || {
            let stream = jetstream_at(&self.url).await?.get_stream(&self.stream).await?;
            anyhow::Ok(Some(stream.get_or_create_consumer(CONSUMER, config.clone()).await?))
        })
        .await
    }

    /// Receives and acknowledges this many messages, and returns the sequence of the last one.
    pub(super) async fn receive(&mut self, count: usize) -> Result<u64> {
        let consumer = self.declare().await?;
        let (mut batch, mut last) = (consumer.batch().max_messages(count).expires(LIMIT).messages().await?, 0);
        while let Some(message) = batch.next().await {
            let message = message.map_err(|error| anyhow!(error))?;
            let number = serde_json::from_slice::<Value>(&message.payload).ok().and_then(|body| body["n"].as_u64());
            self.received.push(number.ok_or_else(|| anyhow!("a message that is no event: {:?}", message.message))?);
            last = message.info().map_err(|error| anyhow!(error))?.stream_sequence;
            message.double_ack().await.map_err(|error| anyhow!(error))?;
        }
        Ok(last)
    }

    /// Receives all that the consumer has pending.
    pub(super) async fn drain(&mut self) -> Result<()> {
        while self.declare().await?.cached_info().num_pending > 0 {
            self.receive(1).await?;
        }
        Ok(())
    }

    /// Checks that it has received each event at least once.
    pub(super) fn check_has_all(&self, committed: &[Number]) -> Result<()> {
        let missing = Vec::from_iter(committed.iter().filter(|number| !self.received.contains(number)));
        ensure!(missing.is_empty(), "{missing:?} are not among {:?}", self.received);
        Ok(())
    }

    /// Checks that it has received each event once, and those of each aggregate in order.
    pub(super) fn check(&self, committed: &[Number]) -> Result<()> {
        let by_aggregate = |events: &[Number]| {
            let mut all = HashMap::<Number, Vec<Number>>::new();
            for number in events {
                all.entry(number % AGGREGATES).or_default().push(*number);
            }
            all
        };
        let received = &self.received;
        ensure!(by_aggregate(received) == by_aggregate(committed), "committed {committed:?}, received {received:?}");
        Ok(())
    }
}
