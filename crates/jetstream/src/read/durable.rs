//! The durable consumers of a stream: how far each is, and on which message it is stuck.

use async_nats::Client;
use serde::{Deserialize, Serialize};
use waljet_event::Timestamp;
use waljet_event::headers::parse_commit_time;
use waljet_fault::Fault;

use super::open_stream;
use crate::connect::api::Api;
use crate::options::{DEFAULT_CONNECT_TIMEOUT, NatsOptions};

/// For how many consumers the oldest waiting message is looked up. Each takes a request.
const MOST_LOOKUPS: usize = 100;

/// A consumer that NATS keeps. Scripts rely on the member names.
#[derive(Clone, Debug, Serialize)]
pub struct DurableConsumer {
    /// Its name.
    pub name: String,
    /// Its filters.
    pub subjects: Vec<String>,
    /// All its messages up to this sequence are acknowledged.
    pub position: u64,
    /// The last sequence that it has been given.
    pub delivered: u64,
    /// Its messages that are not acknowledged.
    pub waiting: u64,
    /// The age of the oldest of them.
    pub lag_seconds: f64,
    /// How long ago it was given a message; `None` while a client asks for more.
    pub idle_seconds: Option<f64>,
    /// The oldest waiting message, if messages come again.
    pub stuck_on: Option<StuckMessage>,
}

/// A message that comes again and again.
#[derive(Clone, Copy, Debug, Serialize)]
pub struct StuckMessage {
    /// Its sequence.
    pub sequence: u64,
    /// How often it came. The server shows that only if no later message was delivered.
    pub deliveries: Option<u64>,
}

/// A consumer, as `CONSUMER.LIST` describes it.
#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerInfo<C = ConsumerConfig> {
    name: String,
    created: String,
    pub(crate) config: C,
    delivered: Place,
    ack_floor: Place,
    /// Messages that it has not been given yet.
    num_pending: u64,
    /// Messages that it has not acknowledged.
    num_ack_pending: u64,
    num_redelivered: u64,
    num_waiting: u64,
    push_bound: bool,
}

#[derive(Default, Deserialize)]
#[serde(default)]
pub(crate) struct ConsumerConfig {
    durable_name: String,
    deliver_policy: String,
    opt_start_seq: u64,
    filter_subject: String,
    filter_subjects: Vec<String>,
    pub(crate) ack_policy: String,
    /// In nanoseconds.
    pub(crate) ack_wait: i64,
    /// How many messages it may have without having acknowledged them; less than 1 for any number.
    pub(crate) max_ack_pending: i64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Place {
    consumer_seq: u64,
    stream_seq: u64,
    last_active: Option<String>,
}

/// Reads the durable consumers of a stream, in the order of their names.
pub async fn durable_consumers(
    client: &Client,
    nats: &NatsOptions,
    stream: &str,
    now: Timestamp,
) -> Result<Vec<DurableConsumer>, Fault> {
    let api = Api::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
    let listed =
        api.consumers::<ConsumerInfo>(stream).await.map_err(|error| error.fault("list the consumers", stream))?;
    // They get nothing from an archive.
    let times = open_stream(client, nats, (stream, ">"), None, 0).await?;
    let age = |time: Timestamp| (now.0 - time.0).max(0) as f64 / 1e6;
    let (mut consumers, mut lookups) = (Vec::new(), 0);
    for info in listed.into_iter().filter(|info| !info.config.durable_name.is_empty()) {
        let (subjects, waiting) = (info.config.subjects(), info.waiting());
        let position = info.position();
        let mut next = Vec::new();
        lookups += usize::from(waiting > 0);
        if waiting > 0 && lookups <= MOST_LOOKUPS {
            for subject in &subjects {
                next.extend(times.next(subject, position + 1).await?);
            }
        }
        let oldest = next.into_iter().min();
        let active = info.delivered.last_active.as_ref().unwrap_or(&info.created);
        let is_asked = info.num_waiting > 0 || info.push_bound;
        consumers.push(DurableConsumer {
            subjects,
            position,
            delivered: info.delivered.stream_seq,
            waiting,
            lag_seconds: oldest.map_or(0.0, |(_, stored)| age(stored)),
            idle_seconds: parse_commit_time(active).filter(|_| !is_asked).map(age),
            stuck_on: oldest.and_then(|(sequence, _)| info.stuck_on(sequence)),
            name: info.config.durable_name,
        });
    }
    consumers.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(consumers)
}

impl ConsumerConfig {
    fn subjects(&self) -> Vec<String> {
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

    /// Returns the sequence up to which all its messages are acknowledged.
    pub(crate) fn position(&self) -> u64 {
        // With nothing in flight, the floor may be older than where the consumer began.
        if self.num_ack_pending == 0 { self.delivered.stream_seq } else { self.ack_floor.stream_seq }
    }
}

impl ConsumerInfo {
    /// Returns when it was created and its name, if it may have asked for messages before a sequence.
    pub(crate) fn asking_before(self, sequence: u64) -> Option<(Timestamp, String)> {
        let has_asked = match &*self.config.deliver_policy {
            "new" | "last" => false,
            // The readers of waljet are ephemeral, and know what to do about a missing beginning.
            "by_start_sequence" => !self.config.durable_name.is_empty() && self.config.opt_start_seq < sequence,
            _ => true,
        };
        has_asked.then_some((parse_commit_time(&self.created)?, self.name))
    }

    /// Returns its position and its name, if it is durable and messages wait for it.
    pub(crate) fn behind(self) -> Option<(u64, String)> {
        let position = self.position();
        (self.waiting() > 0 && !self.config.durable_name.is_empty()).then_some((position, self.config.durable_name))
    }

    fn stuck_on(&self, sequence: u64) -> Option<StuckMessage> {
        // If no later message was delivered, each delivery after the floor was one of this message.
        let deliveries = self.delivered.consumer_seq.saturating_sub(self.ack_floor.consumer_seq);
        let deliveries = (self.delivered.stream_seq == sequence).then_some(deliveries);
        (self.num_redelivered > 0 && self.num_ack_pending > 0).then_some(StuckMessage { sequence, deliveries })
    }
}
