//! Following a stream: its messages as they arrive, whole.
//!
//! An ephemeral consumer without acknowledgements reads them, so that nothing on the server changes: the server removes
//! it. A stream that removes what was consumed refuses such a consumer, or counts it as a real one. There, each message
//! is requested separately.

use std::time::Duration;

use async_nats::Client;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use tokio::time::sleep;
use waljet_event::Timestamp;
use waljet_event::headers::{MARKER_REASON, parse_commit_time};
use waljet_fault::Fault;
use waljet_stream::{Cursor, Message, Part, Refused, Selection, places};

use crate::connect::api::Api;
use crate::options::{DEFAULT_CONNECT_TIMEOUT, NatsOptions};
use crate::read::failed;
use crate::read::seek::{SeekTarget, seek};

/// Messages that are asked for at once.
const BATCH: u64 = 64;
/// How long a new leader may take to apply its log.
const LATE: Duration = Duration::from_secs(2);
/// The polling interval if there is no consumer, and the pause before a lost consumer is recreated.
const AGAIN: Duration = Duration::from_millis(200);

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
    /// Whether the stream removes consumed messages.
    is_queue: bool,
    cursor: Option<Cursor>,
}

/// What a [`Follower`] reads.
#[derive(Clone, Copy, Debug)]
pub struct FollowOptions<'a> {
    /// The name of the stream.
    pub stream: &'a str,
    /// The subject filter of the relay's events.
    pub space: &'a str,
    /// Other subjects to read instead.
    pub filter: Option<&'a str>,
    /// Where to begin.
    pub begin: Begin,
}

impl Follower {
    /// Finds the first sequence to read.
    ///
    /// # Errors
    ///
    /// The stream does not exist, or any fault of a request.
    pub fn open<'a>(
        client: &'a Client,
        nats: &'a NatsOptions,
        FollowOptions { stream, space, filter, begin }: FollowOptions<'a>,
    ) -> BoxFuture<'a, Result<Self, Fault>> {
        Box::pin(async move {
            let api = Api::on_client(client, nats, DEFAULT_CONNECT_TIMEOUT);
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
                is_queue: !consumes,
                cursor: None,
            })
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
            let Some(message) = Box::pin(self.take_next()).await? else { continue };
            let Message { position, subject, headers, payload } = message;
            self.next = position.sequence + 1;
            if headers.get(MARKER_REASON).is_none() {
                let headers = headers.iter().map(|(name, value)| (name.to_owned(), value.to_owned())).collect();
                return Ok(Arrived { sequence: position.sequence, subject, headers, payload });
            }
        }
    }

    /// Goes back if the stream was recreated or has lost its last messages: new ones then get sequences that were
    /// already read.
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

    /// Returns whether the stream has a message from before this creation time. Then the server has only changed that
    /// time.
    async fn has_older_message(&self, created: &str) -> Result<bool, Fault> {
        let first = self.api.next_head(&self.stream, ">", 1).await;
        let first = first.map_err(|error| error.fault("follow the stream", &self.stream))?;
        Ok(first.is_some_and(|first| parse_commit_time(&first.time) < parse_commit_time(created)))
    }

    /// Takes the next message from the consumer, or else from the leader. `None` if there is none yet.
    async fn take_next(&mut self) -> Result<Option<Message>, Fault> {
        if let Some(cursor) = &mut self.cursor
            && let Ok(Some(message)) = cursor.next().await
        {
            return Ok(Some(message));
        }
        // Its replica may be behind, or the client cannot parse the next message.
        if let Some(cursor) = self.cursor.take() {
            cursor.close().await;
        }
        self.follow_reset().await?;
        let requests = self.api.requests();
        let selection = Selection { stream: &self.stream, filters: &self.filters, from: self.next, part: Part::Whole };
        let found =
            if self.is_queue { requests.first_of_leader(selection).await } else { requests.first(selection).await };
        let found = found.map_err(|refused| failed(refused, &self.stream))?;
        if self.consumes {
            let from = found.as_ref().map_or(self.next, |found| found.position.sequence + 1);
            match Cursor::open(&requests, Selection { from, ..selection }, BATCH).await {
                Ok(cursor) => self.cursor = Some(cursor),
                Err(Refused::Answered(..)) => self.consumes = false,
                Err(refused) => return Err(failed(refused, &self.stream)),
            }
        } else if found.is_none() {
            sleep(AGAIN).await;
        }
        Ok(found)
    }

    /// Removes the consumer. Otherwise the server would remove it after a while.
    pub async fn close(self) {
        if let Some(cursor) = self.cursor {
            cursor.close().await;
        }
    }
}
