//! Reports the progress of a stream's durable consumers, and the message on which each is stuck, if any.
//!
//! `CONSUMER.LIST` gives each consumer's ack floor and backlog, but not the age of the backlog. For that, this module
//! looks up the first message after the ack floor that matches one of the consumer's filters.

use async_nats::Client;
use serde::{Deserialize, Serialize};
use waljet_event::Timestamp;
use waljet_event::headers::parse_commit_time;
use waljet_fault::Fault;
use waljet_pipeline::journal::purge::ListedConsumer;

use super::open_stream;
use crate::connect::api::JetStreamApi;
use crate::connect::api::consumers::{Lifetime, not_described};
use crate::options::{DEFAULT_CONNECT_TIMEOUT, NatsOptions};

/// For how many consumers the oldest waiting message is looked up. Each takes a request.
const MAX_LOOKUPS: usize = 100;

/// The progress of a durable consumer. Scripts rely on the field names.
#[derive(Clone, Debug, Serialize)]
pub struct DurableConsumer {
    /// The consumer's name.
    pub name: String,
    /// The consumer's subject filters.
    pub subjects: Vec<String>,
    /// The ack floor: the consumer has acknowledged all its messages up to this sequence.
    pub position: u64,
    /// The last sequence that was delivered to the consumer.
    pub delivered: u64,
    /// The number of messages that are undelivered or unacknowledged.
    pub waiting: u64,
    /// The age of the oldest waiting message.
    pub lag_seconds: f64,
    /// The time since the last delivery; `None` while a client is waiting for messages.
    pub idle_seconds: Option<f64>,
    /// The oldest waiting message, if messages are being redelivered.
    pub stuck_on: Option<StuckMessage>,
}

/// A message that keeps being redelivered.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct StuckMessage {
    /// The message's stream sequence.
    pub sequence: u64,
    /// How often the message was delivered. This is known only if no later message was delivered.
    pub deliveries: Option<u64>,
}

/// A consumer, as `CONSUMER.LIST` describes it.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerInfo<C = ConsumerConfig> {
    pub(crate) name: String,
    pub(crate) created: String,
    pub(crate) config: C,
    delivered: SequenceInfo,
    ack_floor: SequenceInfo,
    /// Messages that it has not been given yet.
    num_pending: u64,
    /// Messages that it has not acknowledged.
    num_ack_pending: u64,
    num_redelivered: u64,
    num_waiting: u64,
    push_bound: bool,
    pub(crate) paused: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerConfig {
    #[serde(flatten)]
    lifetime: Lifetime,
    deliver_policy: String,
    opt_start_seq: u64,
    replay_policy: String,
    rate_limit_bps: u64,
    filter_subject: String,
    filter_subjects: Vec<String>,
    pub(crate) ack_policy: String,
    /// In nanoseconds.
    pub(crate) ack_wait: i64,
    /// The maximum number of unacknowledged messages; less than 1 means unlimited.
    pub(crate) max_ack_pending: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct SequenceInfo {
    consumer_seq: u64,
    stream_seq: u64,
    last_active: Option<String>,
}

/// Reads the durable consumers of a stream, in the order of their names. The fault beside them is about those that
/// NATS could not describe.
pub async fn durable_consumers(
    client: &Client,
    nats: &NatsOptions,
    stream: &str,
    now: Timestamp,
) -> Result<(Vec<DurableConsumer>, Option<Fault>), Fault> {
    let api = JetStreamApi::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
    let listed = api.list_consumers::<ConsumerInfo>(stream, usize::MAX).await;
    let listed = listed.map_err(|error| error.fault("list the consumers", stream))?;
    // Durable consumers read only from NATS, so the archive is irrelevant here.
    let reader = open_stream(client, nats, (stream, ">"), None, 0).await?;
    let age_seconds = |time: Timestamp| (now.0 - time.0).max(0) as f64 / 1e6;
    let (mut consumers, mut lookups) = (Vec::new(), 0);
    for info in listed.described.into_iter().filter(|info| info.config.lifetime.is_durable()) {
        let (subjects, waiting) = (info.config.subjects(), info.waiting());
        let position = info.position();
        // The sequence and storage time of the first waiting message of each filter.
        let mut first_waiting = Vec::new();
        lookups += usize::from(waiting > 0);
        if waiting > 0 && lookups <= MAX_LOOKUPS {
            for subject in &subjects {
                first_waiting.extend(reader.next(subject, position + 1).await?);
            }
        }
        let oldest = first_waiting.into_iter().min();
        let last_active_at = info.delivered.last_active.as_ref().unwrap_or(&info.created);
        let has_client = info.has_client();
        consumers.push(DurableConsumer {
            subjects,
            position,
            delivered: info.delivered.stream_seq,
            waiting,
            lag_seconds: oldest.map_or(0.0, |(_, stored)| age_seconds(stored)),
            idle_seconds: parse_commit_time(last_active_at).filter(|_| !has_client).map(age_seconds),
            stuck_on: oldest.and_then(|(sequence, _)| info.stuck_on(sequence)),
            name: info.name,
        });
    }
    consumers.sort_by(|a, b| a.name.cmp(&b.name));
    Ok((consumers, (!listed.unavailable.is_empty()).then(|| not_described(stream, &listed.unavailable))))
}

impl ConsumerConfig {
    pub(crate) fn subjects(&self) -> Vec<String> {
        match (&self.filter_subjects[..], &*self.filter_subject) {
            ([], "") => vec![">".to_owned()],
            ([], one) => vec![one.to_owned()],
            (several, _) => several.to_vec(),
        }
    }
}

impl<C> ConsumerInfo<C> {
    /// Returns how many messages are not delivered yet, or not acknowledged.
    pub(crate) fn waiting(&self) -> u64 {
        self.num_pending + self.num_ack_pending
    }

    /// Returns whether a client is waiting for its messages.
    pub(crate) fn has_client(&self) -> bool {
        self.num_waiting > 0 || self.push_bound
    }

    /// Returns the sequence up to which all its messages are acknowledged.
    pub(crate) fn position(&self) -> u64 {
        // With nothing unacknowledged, use the last delivery. The ack floor may be older than where the consumer began.
        if self.num_ack_pending == 0 { self.delivered.stream_seq } else { self.ack_floor.stream_seq }
    }
}

impl ConsumerInfo {
    /// Returns the consumer's creation time and name, if its start position may be before `sequence`.
    pub(crate) fn asking_before(self, sequence: u64) -> Option<(Timestamp, String)> {
        let may_start_before = match &*self.config.deliver_policy {
            "new" | "last" => false,
            // Ignore ephemeral consumers: waljet's own readers use them, and handle a missing beginning themselves.
            "by_start_sequence" => self.config.lifetime.is_durable() && self.config.opt_start_seq < sequence,
            _ => true,
        };
        may_start_before.then_some((parse_commit_time(&self.created)?, self.name))
    }

    /// Returns what a purge needs to know about it. `None` if it is not durable, or needs no message.
    pub(crate) fn into_listed(self) -> Option<ListedConsumer> {
        let config = &self.config;
        // NATS does not count a message that it is delaying.
        let may_delay = config.rate_limit_bps > 0 || config.replay_policy == "original";
        let may_hold = config.lifetime.is_durable() && (self.waiting() > 0 || may_delay);
        // Older servers report an ack floor of 0 until the first acknowledgement, wherever the consumer began.
        let ack_floor = self.position().max(config.opt_start_seq.saturating_sub(1));
        may_hold.then(|| ListedConsumer { filters: config.subjects(), ack_floor, name: self.name.clone() })
    }

    /// Reports the oldest waiting message, at `sequence`, as stuck if the consumer is redelivering messages.
    fn stuck_on(&self, sequence: u64) -> Option<StuckMessage> {
        // If no later message was delivered, each delivery after the floor was one of this message.
        let deliveries = self.delivered.consumer_seq.saturating_sub(self.ack_floor.consumer_seq);
        let deliveries = (self.delivered.stream_seq == sequence).then_some(deliveries);
        (self.num_redelivered > 0 && self.num_ack_pending > 0).then_some(StuckMessage { sequence, deliveries })
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_purge_considers_the_durable_consumers_that_may_need_a_message() {
        let hour = 3_600_000_000_000_u64;
        // Each consumer was given sequence 4, and reports an ack floor of 0.
        let cases = [
            (json!({ "durable_name": "a" }), 1, Some(0)),
            (json!({ "durable_name": "a" }), 0, None),
            (json!({ "name": "a", "inactive_threshold": hour }), 1, Some(0)),
            (json!({ "name": "a", "inactive_threshold": hour - 1 }), 1, None),
            (json!({ "durable_name": "a", "replay_policy": "original" }), 0, Some(4)),
            (json!({ "durable_name": "a", "rate_limit_bps": 8 }), 0, Some(4)),
            (json!({ "durable_name": "a", "opt_start_seq": 4 }), 1, Some(3)),
        ];
        for (config, unacknowledged, ack_floor) in cases {
            let info = json!({ "config": config, "num_ack_pending": unacknowledged, "delivered": { "stream_seq": 4 } });
            let listed = serde_json::from_value::<ConsumerInfo>(info).unwrap().into_listed();
            assert_eq!(listed.map(|listed| listed.ack_floor), ack_floor, "{config}");
        }
    }
}
