//! The relay's backup of the stream's durable consumers. Its JSON is part of the stored format.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::connect::api::consumers::Lifetime;
use crate::read::durable::{ConsumerConfig, ConsumerInfo};

/// How many durable consumers the relay records.
pub const MAX_RECORDED_CONSUMERS: usize = 1000;

/// A repair *parks* a consumer by adding this number to its position, so that it delivers nothing until the stream is
/// complete. If the repair is killed, the remainder says where the consumer can continue without skipping an event.
pub const PARKED: u64 = 1 << 52;

/// The durable consumers of a stream at one time.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConsumerRecord {
    /// When the stream was created, as NATS reports it.
    pub stream_created: String,
    /// Whether the stream had more durable consumers than these: too many, or some that NATS could not describe.
    pub is_truncated: bool,
    /// How many sequences of the stream precede the journal, such as those of the relay that waljet has replaced.
    #[serde(default)]
    pub before_journal: u64,
    /// The stream's `max_bytes` and `max_msgs`. A record of waljet 0.7.0 lacks them.
    pub limits: Option<[Option<u64>; 2]>,
    /// The consumers, by name.
    pub consumers: BTreeMap<String, RecordedConsumer>,
}

/// The settings and the position of a durable consumer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct RecordedConsumer {
    /// The consumer has acknowledged all its messages up to this sequence.
    pub ack_floor: u64,
    /// When the consumer was created, which tells it from another one of the same name.
    #[serde(default)]
    pub created: String,
    /// Whether NATS counted no waiting message when it was listed. That proves nothing: NATS counts a message some time
    /// after storing it, and does not count one that it is delaying for a rate limit or the replay policy.
    #[serde(skip)]
    pub(super) seems_caught_up: bool,
    /// Kept as text, which preserves unknown settings and is cheap to compare.
    config: Box<RawValue>,
}

impl ConsumerRecord {
    /// Parses a stored record. Returns `None` if the text is not one.
    #[must_use]
    pub fn from_json(json: &str) -> Option<Self> {
        serde_json::from_str(json).ok()
    }

    /// Returns the stored form.
    #[must_use]
    pub fn to_json(&self) -> String {
        serde_json::to_string(self).unwrap_or_default()
    }

    /// Returns whether the stream of this record keeps at least as much as that of an `earlier` one.
    #[must_use]
    pub fn keeps_as_much_as(&self, earlier: &Self) -> bool {
        let Some((now, before)) = self.limits.zip(earlier.limits) else { return false };
        now.into_iter().zip(before).all(|(now, before)| now.unwrap_or(u64::MAX) >= before.unwrap_or(u64::MAX))
    }

    /// Keeps only the first `limit` consumers.
    pub fn truncate(&mut self, limit: usize) {
        while self.consumers.len() > limit {
            self.consumers.pop_last();
            self.is_truncated = true;
        }
    }
}

impl RecordedConsumer {
    /// Converts a listed consumer, unless it is ephemeral or feeds another stream.
    pub(super) fn if_durable(info: ConsumerInfo<Box<RawValue>>) -> Option<(String, Self)> {
        #[derive(Deserialize)]
        struct DurabilityConfig {
            #[serde(flatten)]
            lifetime: Lifetime,
            sourcing: Option<bool>,
        }
        let kind: DurabilityConfig = serde_json::from_str(info.config.get()).ok()?;
        let name = (kind.lifetime.is_durable() && kind.sourcing != Some(true)).then(|| info.name.clone())?;
        let (ack_floor, seems_caught_up) = (info.position(), info.waiting() == 0);
        Some((name, Self { ack_floor, seems_caught_up, created: info.created, config: info.config }))
    }

    /// Returns the consumer's configuration, without the metadata that the server adds.
    pub(super) fn settings(&self) -> Value {
        let mut settings: Value = serde_json::from_str(self.config.get()).unwrap_or_default();
        if let Some(metadata) = settings.get_mut("metadata").and_then(Value::as_object_mut) {
            metadata.retain(|key, _| !key.starts_with("_nats."));
        }
        settings
    }

    pub(super) fn filters(&self) -> Vec<String> {
        serde_json::from_str::<ConsumerConfig>(self.config.get()).unwrap_or_default().subjects()
    }

    /// Returns a function that says whether one of its filters matches a subject.
    pub fn matcher(&self) -> impl Fn(&str) -> bool + use<> {
        let filters = self.filters();
        move |subject| filters.iter().any(|filter| crate::subject::covers(filter, subject))
    }

    /// Returns the ack floor at which it can continue, if it is [parked](PARKED).
    #[must_use]
    pub fn parked_at(&self) -> Option<u64> {
        self.ack_floor.checked_sub(PARKED)
    }

    /// Returns the same consumer without a start sequence, which means nothing in a stream with new sequences.
    #[must_use]
    pub fn without_start_sequence(&self) -> Self {
        let mut settings = self.settings();
        if settings.as_object_mut().and_then(|all| all.remove("opt_start_seq")).is_some() {
            settings["deliver_policy"] = "all".into();
        }
        Self {
            config: serde_json::value::to_raw_value(&settings).unwrap_or_else(|_| self.config.clone()),
            ..self.clone()
        }
    }

    pub(super) fn deliver_policy(&self) -> String {
        self.settings()["deliver_policy"].as_str().unwrap_or("all").to_owned()
    }

    /// Returns the first sequence that the consumer's settings allow.
    #[must_use]
    pub fn start_sequence(&self) -> u64 {
        self.settings()["opt_start_seq"].as_u64().unwrap_or(1)
    }

    /// Returns whether `CONSUMER.RESET` accepts a sequence for this consumer.
    #[must_use]
    pub fn can_be_reset(&self) -> bool {
        matches!(&*self.deliver_policy(), "all" | "by_start_sequence" | "by_start_time")
    }

    /// Returns whether this consumer has already reached the position of `lost`, its predecessor on the lost stream.
    /// This is never assumed for a deliver policy such as `new`, which may have skipped messages.
    #[must_use]
    pub fn continues(&self, lost: &Self) -> bool {
        self.can_be_reset() && (lost.ack_floor..PARKED).contains(&self.ack_floor)
    }
}

impl PartialEq for RecordedConsumer {
    fn eq(&self, other: &Self) -> bool {
        // Equal settings can differ as text, because the database escapes characters outside ASCII. So parse them then.
        (self.ack_floor, &self.created) == (other.ack_floor, &other.created)
            && (self.config.get() == other.config.get() || self.settings() == other.settings())
    }
}

impl Eq for RecordedConsumer {}
