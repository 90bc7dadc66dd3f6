//! Reads the messages of the stream in order, through all faults of the connection.

use std::error::Error as StdError;
use std::ops::ControlFlow::{self, Break, Continue};
use std::time::Duration;

use async_nats::jetstream::ErrorCode;
use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, pull};
use async_nats::jetstream::stream::{ConsumerError, ConsumerErrorKind};
use futures_util::StreamExt;
use serde_json::json;
use tokio::sync::mpsc;
use tokio::time::sleep;
use waljet_event::Timestamp;

use super::{Broker, Info, Refused};
use crate::event::Event;
use crate::rules::Position;
use crate::rules::gap::{Gap, same_stream};

/// Messages that are asked for at once, and their bytes, as large as those of the stream are on average.
const BATCH: u64 = 500;
const BATCH_BYTES: u64 = 8 << 20;
/// The server removes a consumer that nobody reads after this.
const CONSUMER_LIFE: Duration = Duration::from_secs(60);
/// The pauses between two tries to read.
const PAUSES: (Duration, Duration) = (Duration::from_millis(200), Duration::from_secs(5));

/// Where the messages go that were read.
type Messages = mpsc::Sender<Result<(Position, Event), Gap>>;

impl Broker {
    /// Sends the messages after a sequence, in order. Begins again by itself after each fault, until nobody takes them any more.
    ///
    /// `last` is the last message that was read for certain. If the stream has another one there when reading begins again, the messages after it
    /// are others, too, and what is sent last is this gap.
    pub(crate) async fn read(self, created: i64, mut last: Position, mut after: u64, messages: Messages) {
        let mut pause = PAUSES.0;
        loop {
            let before = after;
            match self.read_once(created, &mut last, &mut after, &messages).await {
                Ok(Break(())) => return,
                Ok(Continue(())) if after > before => continue,
                Ok(Continue(())) => pause = PAUSES.0 / 2,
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
    ) -> Result<ControlFlow<()>, String> {
        let failed = |error: &dyn StdError| error.to_string();
        let is_same = match self.look(*last).await {
            Ok(seen) => same_stream(created, *last, &seen),
            Err(Refused::NotFound) => Err(Gap::Recreated),
            Err(refused) => return Err(refused.fault("look at the stream").summary()),
        };
        if let Err(gap) = is_same {
            // If nobody takes it, nobody reads any more.
            let _ = messages.send(Err(gap)).await;
            return Ok(Break(()));
        }
        let Info { config, state, .. } =
            self.info().await.map_err(|refused| refused.fault("look at the stream").summary())?;
        let longest_life =
            config.consumer_limits.and_then(|limits| limits.inactive_threshold).filter(|nanos| *nanos > 0);
        let config = pull::Config {
            deliver_policy: DeliverPolicy::ByStartSequence { start_sequence: *after + 1 },
            ack_policy: AckPolicy::None,
            filter_subject: if let [subject] = &*self.subjects { subject.clone() } else { String::new() },
            filter_subjects: if self.subjects.len() > 1 { self.subjects.clone() } else { Vec::new() },
            inactive_threshold: longest_life.map_or(CONSUMER_LIFE, Duration::from_nanos).min(CONSUMER_LIFE),
            num_replicas: 1,
            memory_storage: true,
            ..pull::Config::default()
        };
        let consumer = self.context.create_consumer_on_stream(config, self.stream.clone()).await;
        if consumer.as_ref().is_err_and(has_all_consumers) {
            let read = self.read_singly(state.last_seq, (last, after), messages).await;
            return read.map_err(|refused| refused.fault("read a message").summary());
        }
        let consumer = consumer.map_err(|error| failed(&error))?;
        let batch = usize::try_from((BATCH_BYTES / state.average_size()).clamp(1, BATCH)).unwrap_or(1);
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
        Ok(Break(()))
    }

    /// Reads a batch without a consumer, with one request for each message and subject. Messages after `end` are left for the next call:
    /// an earlier one may have come for a subject that was already asked for.
    async fn read_singly(
        &self,
        end: u64,
        (last, after): (&mut Position, &mut u64),
        messages: &Messages,
    ) -> Result<ControlFlow<()>, Refused> {
        for _ in 0..BATCH {
            let mut found = Vec::new();
            for subject in &self.subjects {
                found.extend(self.whole_message(&json!({ "seq": *after + 1, "next_by_subj": subject })).await?);
            }
            let next = found.into_iter().min_by_key(|(position, _)| position.sequence);
            let Some((position, event)) = next.filter(|(position, _)| position.sequence <= end) else { break };
            if messages.send(Ok((position, event))).await.is_err() {
                return Ok(Break(()));
            }
            (*after, *last) = (position.sequence, position.max(*last));
        }
        Ok(Continue(()))
    }
}

fn has_all_consumers(error: &ConsumerError) -> bool {
    matches!(error.kind(), ConsumerErrorKind::JetStream(error) if error.error_code() == ErrorCode::MAXIMUM_CONSUMERS_LIMIT)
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
    use crate::broker::micros;

    #[test]
    fn the_time_of_a_delivered_message_is_that_of_the_stored_one() {
        let stored = micros("2026-11-18T11:06:40.123456789Z");
        assert_eq!(stored_at("$JS.ACK.S.c.1.7.9.1795000000123456789.0"), Some(stored));
        assert_eq!(stored_at("$JS.ACK._.hash.S.c.1.7.9.1795000000123456789.0.token"), Some(stored));
        assert_eq!(stored_at("x"), None);
    }
}
