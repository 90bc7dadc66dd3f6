//! The stream: what it looks like, and its messages in order.

use std::error::Error as StdError;
use std::time::Duration;

use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, pull};
use async_nats::jetstream::message::StreamMessage;
use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream::RawMessage;
use async_nats::jetstream::{Context, ErrorCode};
use futures_util::StreamExt;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio::sync::mpsc;
use tokio::time::sleep;
use waljet_event::Timestamp;
use waljet_event::headers::{commit_time, parse_commit_time};
use waljet_fault::Fault;

use crate::error::{BROKER, STREAM};
use crate::event::Event;
use crate::rules::Position;
use crate::rules::gap::{Gap, Seen, same_stream};

/// Messages that are asked for at once, and their bytes, as large as those of the stream are on average.
const BATCH: u64 = 500;
const BATCH_BYTES: u64 = 8 << 20;
/// The server removes a consumer that nobody reads after this.
const CONSUMER_LIFE: Duration = Duration::from_secs(60);
/// The pauses between two tries to read.
const PAUSES: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));

/// Where the messages go that were read.
type Messages = mpsc::Sender<Result<(Position, Event), Gap>>;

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
}

#[derive(Debug, Deserialize)]
struct State {
    messages: u64,
    bytes: u64,
    first_seq: u64,
    last_seq: u64,
    last_ts: String,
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
        Ok(broker)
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
        let subject = format!("STREAM.MSG.GET.{}", self.stream);
        let found = match self.context.request(subject, &json!({ "seq": position.sequence })).await {
            Ok(Response::Ok(Found::<RawMessage> { message })) => message,
            Ok(Response::Err { error }) if error.error_code() == ErrorCode::NO_MESSAGE_FOUND => return Ok(None),
            Ok(Response::Err { error }) => return Err(Refused::Failed(error.into())),
            Err(error) => return Err(Refused::Failed(error.into())),
        };
        let StreamMessage { subject, headers, payload, time, .. } = found.try_into().map_err(Refused::Failed)?;
        let is_same = time.unix_timestamp_nanos() / 1000 == i128::from(Timestamp(position.stored_at).unix_micros());
        let message = async_nats::Message {
            subject,
            reply: None,
            payload,
            headers: Some(headers),
            status: None,
            description: None,
            length: 0,
        };
        Ok(is_same.then(|| Event::new(message, &self.stream, position.sequence)))
    }

    /// Returns the average bytes of a message; at least 1.
    pub(crate) async fn average_size(&self) -> Result<u64, Refused> {
        self.info().await.map(|info| (info.state.bytes / info.state.messages.max(1)).max(1))
    }

    /// Returns what the stream looks like, and whether it still has the message at this position.
    pub(crate) async fn look(&self, position: Position) -> Result<Seen, Refused> {
        // In this order: what the stream had then, the last message was published before it or after it.
        let info = self.info().await?;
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

    /// Sends the messages after a sequence, in order. Begins again by itself after each fault, until nobody takes them any more.
    ///
    /// `last` is the last message that was read for certain. If the stream has another one there when reading begins again, the messages after it
    /// are others, too, and what is sent last is this gap.
    pub(crate) async fn read(self, created: i64, mut last: Position, mut after: u64, messages: Messages) {
        let mut pause = PAUSES.0;
        loop {
            let before = after;
            match self.read_once(created, &mut last, &mut after, &messages).await {
                Ok(()) => return,
                Err(error) => tracing::warn!(error, stream = self.stream, "reading the stream failed, trying again"),
            }
            pause = if after > before { PAUSES.0 } else { (pause * 2).min(PAUSES.1) };
            tokio::select! {
                () = sleep(pause) => {}
                () = messages.closed() => return,
            }
        }
    }

    async fn read_once(
        &self,
        created: i64,
        last: &mut Position,
        after: &mut u64,
        messages: &Messages,
    ) -> Result<(), String> {
        let failed = |error: &dyn StdError| error.to_string();
        let is_same = match self.look(*last).await {
            Ok(seen) => same_stream(created, *last, &seen),
            Err(Refused::NotFound) => Err(Gap::Recreated),
            Err(refused) => return Err(refused.fault("look at the stream").summary()),
        };
        if let Err(gap) = is_same {
            // If nobody takes it, nobody reads any more.
            let _ = messages.send(Err(gap)).await;
            return Ok(());
        }
        let average = self.average_size().await.map_err(|refused| refused.fault("look at the stream").summary())?;
        let config = pull::Config {
            deliver_policy: DeliverPolicy::ByStartSequence { start_sequence: *after + 1 },
            ack_policy: AckPolicy::None,
            filter_subject: if let [subject] = &*self.subjects { subject.clone() } else { String::new() },
            filter_subjects: if self.subjects.len() > 1 { self.subjects.clone() } else { Vec::new() },
            inactive_threshold: CONSUMER_LIFE,
            num_replicas: 1,
            memory_storage: true,
            ..pull::Config::default()
        };
        let consumer = self.context.create_consumer_on_stream(config, self.stream.clone()).await;
        let consumer = consumer.map_err(|error| failed(&error))?;
        let batch = usize::try_from((BATCH_BYTES / average).clamp(1, BATCH)).unwrap_or(1);
        let stream = consumer.stream().max_messages_per_batch(batch).heartbeat(Duration::from_secs(5)).messages().await;
        let mut stream = stream.map_err(|error| failed(&error))?;
        let mut delivered = 0;
        loop {
            let message = tokio::select! {
                message = stream.next() => message.ok_or("the server has ended the consumer")?,
                () = messages.closed() => break,
            };
            let message = message.map_err(|error| failed(&error))?;
            let (sequence, number, stored_at) = {
                let info = message.info().map_err(|error| error.to_string())?;
                let stored_at =
                    message.reply.as_deref().and_then(stored_at).ok_or("the message does not tell its time")?;
                (info.stream_sequence, info.consumer_sequence, stored_at)
            };
            delivered += 1;
            if number != delivered {
                return Err(format!("message {delivered} of the consumer got lost on its way"));
            }
            let position = Position { sequence, stored_at };
            let event = Event::new(message.message, &self.stream, sequence);
            if messages.send(Ok((position, event))).await.is_err() {
                break;
            }
            *after = sequence;
            *last = if sequence > last.sequence { position } else { *last };
        }
        self.delete_consumer(&consumer.cached_info().name).await;
        Ok(())
    }
}

/// Reads the time from the subject for acknowledgements: `$JS.ACK.<stream>.<consumer>.<deliveries>.<sequence>.<number>.<time>.<pending>`, with
/// domain and account after `ACK` in newer versions.
fn stored_at(reply: &str) -> Option<i64> {
    let tokens: Vec<&str> = reply.split('.').collect();
    let index = if tokens.len() == 9 { 7 } else { 9 };
    let nanos: i64 = tokens.get(index)?.parse().ok()?;
    Some(Timestamp::from_unix_micros(nanos / 1000).0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_time_of_a_delivered_message_is_that_of_the_stored_one() {
        let stored = micros("2026-11-18T11:06:40.123456789Z");
        assert_eq!(stored_at("$JS.ACK.S.c.1.7.9.1795000000123456789.0"), Some(stored));
        assert_eq!(stored_at("$JS.ACK._.hash.S.c.1.7.9.1795000000123456789.0.token"), Some(stored));
        assert_eq!(stored_at("x"), None);
    }
}
