//! The stream: what it looks like, and single messages.

mod follow;

use std::error::Error as StdError;

use async_nats::jetstream::message::StreamMessage;
use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream::RawMessage;
use async_nats::jetstream::{Context, ErrorCode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use waljet_event::Timestamp;
use waljet_event::filter::{of_destination, overlap};
use waljet_event::headers::{commit_time, parse_commit_time};
use waljet_fault::Fault;

use crate::error::{BROKER, STREAM};
use crate::event::Event;
use crate::rules::Position;
use crate::rules::gap::Seen;

/// A stream, and the subjects that are read.
#[derive(Clone, Debug)]
pub(crate) struct Broker {
    context: Context,
    pub(crate) stream: String,
    pub(crate) subjects: Vec<String>,
}

#[derive(Debug, Deserialize)]
struct Info {
    created: String,
    config: Config,
    state: State,
}

#[derive(Debug, Deserialize)]
struct Config {
    #[serde(default)]
    retention: String,
    subject_transform: Option<Transform>,
    consumer_limits: Option<ConsumerLimits>,
}

#[derive(Debug, Deserialize)]
struct Transform {
    #[serde(default)]
    src: String,
    dest: String,
}

#[derive(Debug, Deserialize)]
struct ConsumerLimits {
    /// In nanoseconds.
    inactive_threshold: Option<u64>,
}

#[derive(Debug, Deserialize)]
struct State {
    messages: u64,
    bytes: u64,
    first_seq: u64,
    last_seq: u64,
    last_ts: String,
}

impl State {
    fn average_size(&self) -> u64 {
        (self.bytes / self.messages.max(1)).max(1)
    }
}

#[derive(Debug, Deserialize)]
struct Found<M = Stored> {
    message: M,
}

#[derive(Debug, Deserialize)]
struct Stored {
    seq: u64,
    time: String,
}

#[derive(Debug, Deserialize)]
struct Names {
    #[serde(default)]
    streams: Option<Vec<String>>,
}

#[derive(Debug, Deserialize)]
struct Created {
    name: String,
    delivered: Delivered,
}

#[derive(Debug, Deserialize)]
struct Delivered {
    stream_seq: u64,
}

/// Why the broker gave no answer that helps.
#[derive(Debug)]
pub(crate) enum Refused {
    /// There is no such stream or message.
    NotFound,
    /// Anything else. It may be better the next time.
    Failed(Box<dyn StdError + Send + Sync>),
}

impl Refused {
    pub(crate) fn fault(self, doing: &str) -> Fault {
        let fault = Fault::new(BROKER, format!("could not {doing}"));
        match self {
            Self::NotFound => fault.cause("the server has found nothing"),
            Self::Failed(cause) => fault.cause(cause),
        }
    }
}

/// Microseconds since 2000, as PostgreSQL counts.
fn micros(time: &str) -> i64 {
    parse_commit_time(time).map_or(0, |time| time.0)
}

impl Broker {
    /// Finds the stream that has these subjects, unless it is named.
    ///
    /// # Errors
    ///
    /// There is none, or it cannot be read by position.
    pub(crate) async fn find(context: Context, stream: Option<String>, subjects: Vec<String>) -> Result<Self, Fault> {
        let mut broker = Self { context, stream: stream.unwrap_or_default(), subjects };
        if broker.stream.is_empty() {
            let subject = broker.subjects.first().map_or(">", String::as_str);
            let names: Names = broker
                .request("STREAM.NAMES", &json!({ "subject": subject }))
                .await
                .map_err(|refused| refused.fault("ask for the stream's name"))?;
            let names = names.streams.unwrap_or_default();
            let [name] = names.as_slice() else {
                let found =
                    if names.is_empty() { "no stream has".to_owned() } else { format!("streams {names:?} have") };
                return Err(Fault::new(
                    STREAM,
                    format!("{found} messages on subject {subject:?}, expected one stream"),
                )
                .hint("name it with `.stream(\"OUTBOX\")`, or correct the subject"));
            };
            broker.stream.clone_from(name);
        }
        let info = match broker.info().await {
            Err(Refused::NotFound) => {
                return Err(Fault::new(STREAM, format!("there is no stream {:?}", broker.stream))
                    .hint("create it with `waljet init`, or correct its name"));
            }
            info => info.map_err(|refused| refused.fault("look at the stream"))?,
        };
        if info.config.retention != "limits" {
            let what =
                format!("stream {:?} has retention {:?}, expected \"limits\"", broker.stream, info.config.retention);
            return Err(
                Fault::new(STREAM, what).hint("others would remove its messages before this consumer has read them")
            );
        }
        broker.check_transform(&info.config)?;
        Ok(broker)
    }

    /// Fails if the stream stores wanted messages under subjects that are not read. They would be skipped as messages for others.
    fn check_transform(&self, config: &Config) -> Result<(), Fault> {
        let Some(Transform { src, dest }) = &config.subject_transform else { return Ok(()) };
        let (from, to) = (if src.is_empty() { ">" } else { src }, of_destination(dest));
        let is_read = |filter: &str| self.subjects.iter().any(|subject| overlap(subject, filter));
        if !is_read(from) || is_read(&to) {
            return Ok(());
        }
        let what = format!(
            "stream {:?} stores the messages of {from:?} under {to:?}, but only {:?} is read",
            self.stream,
            self.subjects.join(", ")
        );
        Err(Fault::new(STREAM, what).hint(
            "change the stream's subject transform; a service can also name the stream and read the stored subjects",
        ))
    }

    async fn request<T: for<'a> Deserialize<'a>>(&self, subject: &str, body: &impl Serialize) -> Result<T, Refused> {
        match self.context.request(subject.to_owned(), body).await {
            Ok(Response::Ok(answer)) => Ok(answer),
            Ok(Response::Err { error })
                if [ErrorCode::STREAM_NOT_FOUND, ErrorCode::NO_MESSAGE_FOUND].contains(&error.error_code()) =>
            {
                Err(Refused::NotFound)
            }
            Ok(Response::Err { error }) => Err(Refused::Failed(error.into())),
            Err(error) => Err(Refused::Failed(error.into())),
        }
    }

    async fn info(&self) -> Result<Info, Refused> {
        self.request(&format!("STREAM.INFO.{}", self.stream), &json!({})).await
    }

    async fn message(&self, which: Value) -> Result<Option<Stored>, Refused> {
        match self.request::<Found>(&format!("STREAM.MSG.GET.{}", self.stream), &which).await {
            Ok(found) => Ok(Some(found.message)),
            Err(Refused::NotFound) => Ok(None),
            Err(refused) => Err(refused),
        }
    }

    /// Reads the event at a position. `None` if the stream has no message there, or another one.
    pub(crate) async fn event(&self, position: Position) -> Result<Option<Event>, Refused> {
        let found = self.whole_message(&json!({ "seq": position.sequence })).await?;
        Ok(found.filter(|(at, _)| *at == position).map(|(_, event)| event))
    }

    async fn whole_message(&self, which: &Value) -> Result<Option<(Position, Event)>, Refused> {
        let subject = format!("STREAM.MSG.GET.{}", self.stream);
        let found = match self.context.request(subject, which).await {
            Ok(Response::Ok(Found::<RawMessage> { message })) => message,
            Ok(Response::Err { error }) if error.error_code() == ErrorCode::NO_MESSAGE_FOUND => return Ok(None),
            Ok(Response::Err { error }) => return Err(Refused::Failed(error.into())),
            Err(error) => return Err(Refused::Failed(error.into())),
        };
        let StreamMessage { subject, headers, payload, time, sequence } = found.try_into().map_err(Refused::Failed)?;
        let stored_at = Timestamp::from_unix_micros((time.unix_timestamp_nanos() / 1000) as i64).0;
        let message = async_nats::Message {
            subject,
            reply: None,
            payload,
            headers: Some(headers),
            status: None,
            description: None,
            length: 0,
        };
        Ok(Some((Position { sequence, stored_at }, Event::new(message, &self.stream, sequence))))
    }

    /// Returns the average bytes of a message; at least 1.
    pub(crate) async fn average_size(&self) -> Result<u64, Refused> {
        self.info().await.map(|info| info.state.average_size())
    }

    /// Returns what the stream looks like, and whether it still has the message at this position.
    pub(crate) async fn look(&self, position: Position) -> Result<Seen, Refused> {
        // In this order: what the stream had then, the last message was published before it or after it.
        let info = self.info().await?;
        self.check_transform(&info.config).map_err(|fault| Refused::Failed(fault.summary().into()))?;
        let mut last_match = None;
        for subject in &self.subjects {
            let last = self.message(json!({ "last_by_subj": subject })).await?;
            last_match = last_match.max(last.map(|last| last.seq));
        }
        let at = match position.sequence {
            0 => None,
            sequence => self.message(json!({ "seq": sequence })).await?,
        };
        Ok(Seen {
            created: micros(&info.created),
            // An empty stream that never had a message says 0.
            first: info.state.first_seq.max(1),
            last: Position { sequence: info.state.last_seq, stored_at: micros(&info.state.last_ts) },
            last_match,
            stored_at: at.map(|at| micros(&at.time)),
        })
    }

    /// Returns the position after which the messages are that were stored after this one.
    pub(crate) async fn position_at(&self, position: Position) -> Result<Position, Refused> {
        let after = commit_time(Timestamp(position.stored_at.saturating_add(1))).unwrap_or_default();
        let config = json!({
            "deliver_policy": "by_start_time", "opt_start_time": after, "ack_policy": "none", "inactive_threshold": 1_000_000_000u64,
            "mem_storage": true, "num_replicas": 1,
        });
        let subject = format!("CONSUMER.CREATE.{}", self.stream);
        let created: Created = self.request(&subject, &json!({ "stream_name": self.stream, "config": config })).await?;
        self.delete_consumer(&created.name).await;
        let sequence = created.delivered.stream_seq;
        let before = if sequence == 0 { None } else { self.message(json!({ "seq": sequence })).await? };
        Ok(Position { sequence, stored_at: before.map_or(position.stored_at, |before| micros(&before.time)) })
    }

    /// A consumer that is left behind goes by itself, so a failure does not matter. But a stream may allow only a few at once.
    async fn delete_consumer(&self, name: &str) {
        let _ = self.context.delete_consumer_from_stream(name, &self.stream).await;
    }
}
