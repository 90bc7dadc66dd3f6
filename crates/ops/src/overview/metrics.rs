//! The metrics that a relay has about the other parts.

use std::time::Duration;

use tokio::time::timeout;
use waljet_jetstream::DurableConsumer;
use waljet_relay::assemble::Views;

use super::{Condition, Readings, of_durable};
use crate::metrics::{Families, Metric};
use crate::streams::DurableConsumers;

/// How long a scrape waits for consumers. The reading goes on, for the next one.
const SCRAPE_WAIT: Duration = Duration::from_millis(500);

const GAUGES: [Metric<(DurableConsumer, bool)>; 4] = [
    ("waljet_durable_consumer_waiting_events", "Messages that a durable consumer has not acknowledged.", |(of, _)| {
        Some(of.waiting as f64)
    }),
    ("waljet_durable_consumer_lag_seconds", "The age of the oldest of them.", |(of, _)| Some(of.lag_seconds)),
    ("waljet_durable_consumer_deliveries", "How often the message came on which it is stuck.", |(of, _)| {
        Some(of.stuck_on?.deliveries? as f64)
    }),
    (
        "waljet_durable_consumer_stuck",
        "1 if a message comes again, nobody reads, or it is ahead of the stream.",
        |(_, is)| Some((*is).into()),
    ),
];

impl Readings {
    /// Writes the metrics that a relay has about consumers and timers.
    pub async fn write_metrics(&self, relay: &Views, text: &mut String) {
        let Self { durable, consumers, timers, .. } = self;
        consumers.want_counts();
        let (stream, _) =
            tokio::join!(timeout(SCRAPE_WAIT, durable.read()), timeout(SCRAPE_WAIT, consumers.read_own()));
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
