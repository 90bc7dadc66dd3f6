//! The metrics that a relay exports about the other parts: consumers, durable consumers and timers.

use std::time::Duration;

use tokio::time::timeout;
use waljet_jetstream::DurableConsumer;
use waljet_relay::assemble::StatusViews;

use super::{Condition, StatusCaches, of_durable};
use crate::metrics::{Families, Metric};
use crate::streams::DurableConsumers;

/// How long a scrape waits for the consumers. After a timeout, the read continues and serves the next scrape.
const SCRAPE_TIMEOUT: Duration = Duration::from_millis(500);

/// The gauges of a durable consumer. The `bool` says whether it is stuck.
const GAUGES: [Metric<(DurableConsumer, bool)>; 4] = [
    ("waljet_durable_consumer_waiting_events", "Messages that a durable consumer has not acknowledged.", |(of, _)| {
        Some(of.waiting as f64)
    }),
    ("waljet_durable_consumer_lag_seconds", "The age of the oldest unacknowledged message.", |(of, _)| {
        Some(of.lag_seconds)
    }),
    (
        "waljet_durable_consumer_deliveries",
        "The delivery count of the message on which the consumer is stuck.",
        |(of, _)| Some(of.stuck_on?.deliveries? as f64),
    ),
    (
        "waljet_durable_consumer_stuck",
        "1 if a message keeps being redelivered, no client is reading, or the consumer is ahead of the stream.",
        |(_, is)| Some((*is).into()),
    ),
];

impl StatusCaches {
    /// Writes the metrics that a relay has about consumers and timers.
    pub async fn write_metrics(&self, relay: &StatusViews, text: &mut String) {
        let Self { durable, consumers, timers, .. } = self;
        consumers.want_counts();
        let (stream, _) =
            tokio::join!(timeout(SCRAPE_TIMEOUT, durable.read()), timeout(SCRAPE_TIMEOUT, consumers.read_own()));
        consumers.write_metrics(text);
        timers.write_metrics(relay.has_timers(), text).await;
        if let Ok(Ok(stream)) = stream {
            write_durable(stream, text);
        }
    }
}

fn write_durable(stream: DurableConsumers, text: &mut String) {
    if stream.consumers.is_empty() {
        return;
    }
    let mut gauges = Families::new(&GAUGES);
    for consumer in stream.consumers {
        let is_stuck =
            of_durable(&consumer, stream.last_sequence).is_some_and(|problem| problem.condition == Condition::Stuck);
        gauges.add(&[("consumer", &consumer.name.clone())], &(consumer, is_stuck));
    }
    gauges.write(text);
}
