//! Following a stream: its messages as they arrive, whole.
//!
//! An ephemeral consumer without acknowledgements reads them, so that nothing on the server changes: the server removes it. A stream that removes what
//! was consumed refuses such a consumer, or counts it as a real one. There, each message is requested separately.

use std::time::Duration;

use async_nats::{Client, Subscriber};
use bytes::Bytes;
use futures_util::StreamExt;
use serde_json::json;
use tokio::time::{sleep, timeout};
use waljet_event::Timestamp;
use waljet_event::headers::{MARKER_REASON, parse_commit_time};
use waljet_fault::Fault;

use crate::connect::answer::ApiError;
use crate::connect::api::Api;
use crate::connect::stored::Message;
use crate::options::{DEFAULT_CONNECT_TIMEOUT, NatsOptions};
use crate::read::placed::places;
use crate::read::scan::place;
use crate::read::seek::{SeekTarget, seek};

/// Messages that are asked for at once.
const BATCH: usize = 64;
/// How long the server keeps a request for messages that are not there yet.
const EXPIRES: Duration = Duration::from_secs(5);
/// How much later its answer may come.
const LATE: Duration = Duration::from_secs(2);
/// The server removes an unused consumer after this time.
const CONSUMER_LIFE: Duration = Duration::from_secs(60);
/// The polling interval if there is no consumer, and the pause before a lost consumer is recreated.
const AGAIN: Duration = Duration::from_millis(200);
/// The answers to a request that found nothing in its time.
const NOTHING_YET: [u16; 2] = [404, 408];

/// Where to begin.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Begin {
    /// With the last messages that the stream already has: this many.
    Last(u64),
    /// With the first event that was committed at this time or later.
    Since(Timestamp),
}

/// A message as the stream holds it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Arrived {
    /// Its sequence.
    pub sequence: u64,
    /// Its subject.
    pub subject: String,
    /// Its headers, in their order.
    pub headers: Vec<(String, String)>,
    /// Its payload.
    pub payload: Bytes,
}

/// Reads a stream from a given start, without end.
#[derive(Debug)]
pub struct Follower {
    /// Whether the stream held nothing when this began.
    pub was_empty: bool,
    api: Api,
    stream: String,
    /// When the stream was created.
    created: String,
    filters: Vec<String>,
    /// The sequence of the next message, or one before it.
    next: u64,
    /// Whether a consumer can read the stream without changing it.
    consumes: bool,
    consumer: Option<String>,
    /// Messages that were asked for, and how many are still to come.
    batch: Option<(Subscriber, usize)>,
}

impl Follower {
    /// Finds the first sequence to read. `filter` selects the subjects, and `space` is the subject filter of the relay's events.
    ///
    /// # Errors
    ///
    /// The stream does not exist, or any fault of a request.
    pub async fn open(
        client: &Client,
        nats: &NatsOptions,
        (stream, space): (&str, &str),
        filter: Option<&str>,
        begin: Begin,
    ) -> Result<Self, Fault> {
        let api = Api::on_client(client, nats.js_prefix(), DEFAULT_CONNECT_TIMEOUT);
        let info = api.stream_info(stream).await.map_err(|error| error.fault("read the stream", stream))?;
        let next = match begin {
            Begin::Last(count) => (info.state.last_seq + 1).saturating_sub(count).max(info.state.first_seq),
            Begin::Since(time) => seek(client, nats, stream, space, SeekTarget::Time(time)).await?.sequence,
        };
        let filters = match filter {
            Some(filter) => vec![filter.to_owned()],
            None => places(space, info.config.subject_transform.as_ref()),
        };
        let consumes = !info.removes_consumed();
        Ok(Self {
            was_empty: info.state.messages == 0,
            api,
            stream: stream.to_owned(),
            created: info.created,
            filters,
            next: next.max(1),
            consumes,
            consumer: None,
            batch: None,
        })
    }

    /// Waits for the next message.
    ///
    /// # Errors
    ///
    /// Any fault of a request. It may be called again, and continues after the last message that it returned.
    ///
    /// # Cancel safety
    ///
    /// A message may be lost if it is cancelled.
    pub async fn next(&mut self) -> Result<Arrived, Fault> {
        loop {
            let arrived = if self.consumes { self.take_next().await? } else { self.ask_for_next().await? };
            match arrived {
                Some(arrived) => {
                    self.next = arrived.sequence + 1;
                    if arrived.headers.iter().all(|(name, _)| name != MARKER_REASON) {
                        return Ok(arrived);
                    }
                }
                None if self.consumes && self.consumer.is_some() => {}
                None => {
                    sleep(AGAIN).await;
                    self.follow_reset().await?;
                }
            }
        }
    }

    /// Goes back if the stream was recreated or has lost its last messages: new ones then get sequences that were already read.
    async fn follow_reset(&mut self) -> Result<(), Fault> {
        let mut info = self.api.stream_info(&self.stream).await;
        if info.as_ref().is_ok_and(|info| info.state.last_seq + 1 < self.next) {
            // A new leader has perhaps not applied its whole log yet.
            sleep(LATE).await;
            info = self.api.stream_info(&self.stream).await;
        }
        let info = info.map_err(|error| error.fault("follow the stream", &self.stream))?;
        let is_same = info.created == self.created || self.has_older_message(&info.created).await?;
        self.next = if is_same { self.next.min(info.state.last_seq + 1) } else { 1 };
        self.created = info.created;
        Ok(())
    }

    /// Returns whether the stream has a message from before this creation time. Then the server has only changed that time.
    async fn has_older_message(&self, created: &str) -> Result<bool, Fault> {
        let first = self.api.next_whole(&self.stream, ">", 1).await;
        let first = first.map_err(|error| error.fault("follow the stream", &self.stream))?;
        Ok(first.is_some_and(|first| parse_commit_time(&first.time) < parse_commit_time(created)))
    }

    /// Takes the next message of the consumer, which is created if there is none. `None` if the request has to be repeated.
    async fn take_next(&mut self) -> Result<Option<Arrived>, Fault> {
        let Some(consumer) = self.consumer.clone() else {
            return self.consume().await.map(|()| None);
        };
        let (mut answers, left) = match self.batch.take() {
            Some((answers, left)) if left > 0 => (answers, left),
            _ => (self.api.next_messages(&self.stream, &consumer, BATCH, EXPIRES).await?, BATCH),
        };
        let Ok(Some(message)) = timeout(EXPIRES + LATE, answers.next()).await else {
            // The connection was lost, and maybe the consumer with it.
            self.consumer = None;
            return Ok(None);
        };
        if let Some(status) = message.status {
            if !NOTHING_YET.contains(&status.as_u16()) {
                self.consumer = None;
            }
            return Ok(None);
        }
        let Some((sequence, _)) = message.reply.as_deref().and_then(place) else { return Ok(None) };
        self.batch = Some((answers, left - 1));
        // A consumer that was recreated starts at the position of the previous one.
        if sequence < self.next {
            return Ok(None);
        }
        let headers = message.headers.iter().flat_map(async_nats::HeaderMap::iter);
        let headers =
            headers.flat_map(|(name, values)| values.iter().map(move |value| (name.to_string(), value.to_string())));
        Ok(Some(Arrived {
            sequence,
            subject: message.subject.to_string(),
            headers: headers.collect(),
            payload: message.payload,
        }))
    }

    /// Creates a consumer.
    async fn consume(&mut self) -> Result<(), Fault> {
        self.batch = None;
        self.follow_reset().await?;
        let mut config = json!({
            "deliver_policy": "by_start_sequence", "opt_start_seq": self.next,
            "ack_policy": "none", "replay_policy": "instant", "mem_storage": true, "num_replicas": 1,
            "inactive_threshold": u64::try_from(CONSUMER_LIFE.as_nanos()).unwrap_or(u64::MAX),
        });
        match self.filters.as_slice() {
            [filter] => config["filter_subject"] = json!(filter),
            // Servers that transform subjects take several.
            filters => config["filter_subjects"] = json!(filters),
        }
        match self.api.create_consumer(&self.stream, &config).await {
            Ok((consumer, _)) => self.consumer = Some(consumer),
            // The stream has as many consumers as it may have, or is gone: asking for the message shows which of the two.
            Err(ApiError::Broker { err_code, description }) => {
                tracing::debug!(
                    stream = self.stream,
                    err_code,
                    description,
                    "no consumer to follow the stream: asking for each message"
                );
                self.consumes = false;
            }
            Err(error) => return Err(error.fault("follow the stream", &self.stream)),
        }
        Ok(())
    }

    /// Asks for the next message. `None` if there is none yet.
    async fn ask_for_next(&mut self) -> Result<Option<Arrived>, Fault> {
        let mut first: Option<Message> = None;
        for filter in &self.filters {
            let found = self.api.next_whole(&self.stream, filter, self.next).await;
            let found = found.map_err(|error| error.fault("follow the stream", &self.stream))?;
            let is_first = |found: &Message| first.as_ref().is_none_or(|first| found.seq < first.seq);
            if let Some(found) = found.filter(is_first) {
                first = Some(found);
            }
        }
        let Some(found) = first else { return Ok(None) };
        let payload = found.body().map_err(|error| error.fault("follow the stream", &self.stream))?;
        let headers = header_lines(&found.headers());
        Ok(Some(Arrived { sequence: found.seq, subject: found.subject, headers, payload: payload.into() }))
    }

    /// Removes the consumer. Otherwise the server would remove it after a while.
    pub async fn close(self) {
        if let Some(consumer) = &self.consumer {
            let _ = self.api.delete_consumer(&self.stream, consumer).await;
        }
    }
}

/// Reads a header block as NATS encodes it.
fn header_lines(block: &[u8]) -> Vec<(String, String)> {
    let text = String::from_utf8_lossy(block);
    let line = |line: &str| line.split_once(':').map(|(name, value)| (name.to_owned(), value.trim().to_owned()));
    text.split("\r\n").skip(1).filter_map(line).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_of_a_stored_message_are_read_in_their_order() {
        let found = header_lines(b"NATS/1.0\r\nNats-Msg-Id: 7\r\nA: b: c\r\nA: \r\n\r\n");
        let own = |name: &str, value: &str| (name.to_owned(), value.to_owned());
        assert_eq!(found, [own("Nats-Msg-Id", "7"), own("A", "b: c"), own("A", "")]);
        assert!(header_lines(b"").is_empty());
    }
}
