//! Reads the headers of a range of the stream, in order. The relay uses them to find out which events are already
//! stored.
//!
//! The headers normally come from a headers-only consumer without acknowledgements. That is impossible on a stream that
//! removes consumed messages, which would reject the consumer or retain messages for it. It also fails if the consumer
//! limit is reached, or such consumers are not allowed. In those cases, each message is requested from the stream's
//! leader.

use std::ops::{ControlFlow, RangeInclusive};

use futures_util::future::{BoxFuture, try_join_all};
use tokio::time::{Duration, Instant};
use waljet_event::{SubjectSpace, Timestamp};
use waljet_fault::Fault;
use waljet_pipeline::read_back::{self, HeaderReader, StreamExtent};
use waljet_stream::{Cursor, Message, Part, Selection, stored_subjects};

use crate::connect::api::{JetStreamApi, StreamInfo};
use crate::connect::api_error::ApiError;
use crate::connect::stored::{MessageHead, StoredHeaders};

/// The number of messages in one request. With headers of the maximum size, they take 64 MiB.
const BATCH: u64 = 1024;

/// The maximum number of single requests at the same time, and the maximum of their bytes, estimated from the average
/// size of the stream's messages.
const MAX_CONCURRENT_REQUESTS: u64 = 64;
const MAX_CONCURRENT_BYTES: u64 = 4 * 1024 * 1024;

/// The maximum number of deleted sequences that are requested. The server lists all of them in one response.
pub(crate) const MAX_LISTED: u64 = 100_000;

/// How often the progress of a long read is logged.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(3);

/// A callback that receives the parsed event headers of each message, and decides whether to continue.
type OnMessage<'a> = dyn FnMut(&StoredHeaders) -> ControlFlow<()> + Send + 'a;
/// A callback that receives all headers of each message, and decides whether to continue.
type OnHeaders<'a> = dyn FnMut(ScannedMessage) -> ControlFlow<()> + Send + 'a;

/// A message without its payload, in the form in which it has arrived.
pub(crate) enum ScannedMessage {
    /// From the stream's leader.
    Requested(MessageHead),
    /// From a consumer.
    Delivered(Message),
}

impl ScannedMessage {
    fn subject(&self) -> &str {
        match self {
            Self::Requested(head) => &head.subject,
            Self::Delivered(message) => &message.subject,
        }
    }

    fn stored_headers(&self) -> StoredHeaders {
        match self {
            Self::Requested(head) => head.stored_headers(),
            Self::Delivered(message) => StoredHeaders::new(message.position.sequence, |name| message.headers.get(name)),
        }
    }
}

impl From<ScannedMessage> for Message {
    fn from(head: ScannedMessage) -> Self {
        match head {
            ScannedMessage::Requested(head) => head.into(),
            ScannedMessage::Delivered(message) => message,
        }
    }
}

/// A reader of one stream, which counts its messages.
#[derive(Debug)]
pub(crate) struct HeaderScan<'a> {
    api: &'a JetStreamApi,
    stream: &'a str,
    /// The stream as it was when the reader was made.
    info: &'a StreamInfo,
    /// Filters for the subjects under which the stream stores the messages.
    filters: Vec<String>,
    /// The maximum number of concurrent requests to the leader.
    at_once: u64,
    messages: u64,
    last_logged: Instant,
    /// Whether the server has rejected a consumer, so that each message is requested from the leader.
    pub(crate) is_consumer_refused: bool,
}

impl<'a> HeaderScan<'a> {
    /// Creates a reader for the messages of `stream` that were published to the subjects of `space`.
    pub(crate) fn new(api: &'a JetStreamApi, stream: &'a str, space: &SubjectSpace, info: &'a StreamInfo) -> Self {
        let filters = stored_subjects(space, info.config.subject_transform.as_ref());
        let size = info.state.bytes / info.state.messages.max(1);
        let at_once = (MAX_CONCURRENT_BYTES / size.max(1)).clamp(1, MAX_CONCURRENT_REQUESTS);
        Self {
            api,
            stream,
            info,
            filters,
            at_once,
            messages: 0,
            last_logged: Instant::now(),
            is_consumer_refused: false,
        }
    }

    /// Creates a reader for all messages of `stream`.
    pub(crate) fn of_all_subjects(api: &'a JetStreamApi, stream: &'a str, info: &'a StreamInfo) -> Self {
        Self { filters: vec![">".to_owned()], ..Self::new(api, stream, &">".into(), info) }
    }

    /// Reads the first message at or after a sequence, with all of its headers.
    pub(crate) async fn next_head(&mut self, sequence: u64) -> Result<Option<MessageHead>, Fault> {
        let mut found = Vec::new();
        for filter in &self.filters {
            found.extend(self.api.next_head(self.stream, filter, sequence).await.map_err(|e| self.failed(e))?);
        }
        self.messages += u64::from(!found.is_empty());
        Ok(found.into_iter().min_by_key(|message| message.seq))
    }

    /// Reads a range until `on_message` needs no more.
    ///
    /// # Errors
    ///
    /// A request failed. The messages that were read so far are then not enough for a decision.
    pub(crate) fn read<'s>(
        &'s mut self,
        range: RangeInclusive<u64>,
        on_message: &'s mut OnMessage<'s>,
    ) -> BoxFuture<'s, Result<(), Fault>> {
        Box::pin(async move { self.read_heads(range, &mut |head| on_message(&head.stored_headers())).await })
    }

    /// Like [`read`](Self::read), for all messages from a sequence on.
    pub(crate) async fn read_from(&mut self, sequence: u64, on_message: &mut OnMessage<'_>) -> Result<(), Fault> {
        let range = sequence.max(self.info.state.first_seq)..=self.info.state.last_seq;
        if range.is_empty() { Ok(()) } else { self.read(range, on_message).await }
    }

    /// Like [`read`](Self::read), with all headers of each message.
    pub(crate) async fn read_heads(
        &mut self,
        range: RangeInclusive<u64>,
        on_message: &mut OnHeaders<'_>,
    ) -> Result<(), Fault> {
        if self.info.removes_consumed() || self.is_consumer_refused {
            return self.read_singly(range, on_message).await;
        }
        let (mut from, end) = range.into_inner();
        let mut reads_without_consumer = 1;
        // The connection for the consumers, which is opened on first use.
        let mut requests = None;
        // Each round asks the leader for the next message, and then reads on through a consumer. The consumer may run
        // on a replica that lacks the latest messages, so only the leader can confirm that everything was read.
        while from <= end {
            let Some(first) = self.next_head(from).await?.filter(|first| first.seq <= end) else { break };
            from = first.seq + 1;
            if on_message(ScannedMessage::Requested(first)).is_break() || from > end {
                break;
            }
            let requests = match &requests {
                Some(requests) => requests,
                None => &*requests.insert(self.api.requests_on_new_connection().await),
            };
            let selection = Selection { stream: self.stream, filters: &self.filters, from, part: Part::Headers };
            let opened = Box::pin(Cursor::open(requests, selection, BATCH.min(end + 1 - from))).await;
            let Ok(mut cursor) = opened else {
                tracing::debug!(stream = self.stream, "no consumer to read the stream back: asking for each message");
                self.is_consumer_refused = true;
                return self.read_singly(from..=end, on_message).await;
            };
            let consumer_start = from;
            let is_done = Box::pin(self.pull(&mut cursor, &mut from, end, on_message)).await.is_break();
            Box::pin(cursor.close()).await;
            if is_done {
                break;
            }
            // Back off: each consumer that delivers nothing doubles the number of messages that are read without one.
            reads_without_consumer = if from > consumer_start { 1 } else { (reads_without_consumer * 2).min(BATCH) };
            if reads_without_consumer > 2 {
                let to = end.min(from + reads_without_consumer);
                let mut is_done = false;
                let mut forward = |head| {
                    let result = on_message(head);
                    is_done = result.is_break();
                    result
                };
                self.read_singly(from..=to, &mut forward).await?;
                from = if is_done { end + 1 } else { to + 1 };
            }
        }
        Ok(())
    }

    /// Reads a range without a consumer, by requesting each message from the leader.
    async fn read_singly(&mut self, range: RangeInclusive<u64>, on_message: &mut OnHeaders<'_>) -> Result<(), Fault> {
        let (mut sequence, end) = range.into_inner();
        let mut at_once = 1;
        while let Some(message) = self.next_head(sequence).await?.filter(|message| message.seq <= end) {
            self.log_progress(message.seq, end);
            let after = message.seq + 1;
            if on_message(ScannedMessage::Requested(message)).is_break() {
                return Ok(());
            }
            // Request the following sequences concurrently. Their number doubles while all of them have a wanted
            // message.
            let following = after..(after + at_once).min(end + 1);
            sequence = following.end;
            let found = following.map(|sequence| self.api.message_below(self.stream, &self.filters, sequence));
            let found = try_join_all(found).await.map_err(|e| self.failed(e))?;
            at_once = if found.iter().all(Option::is_some) { (at_once * 2).min(self.at_once) } else { 1 };
            for message in found.into_iter().flatten() {
                self.messages += 1;
                if on_message(ScannedMessage::Requested(message)).is_break() {
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Reads until the consumer has nothing more to deliver, and advances `from` past each message. Breaks if no more
    /// messages are needed.
    async fn pull(
        &mut self,
        cursor: &mut Cursor,
        from: &mut u64,
        end: u64,
        on_message: &mut OnHeaders<'_>,
    ) -> ControlFlow<()> {
        while cursor.pending() > 0
            && let Ok(Some(message)) = cursor.next_up_to(end).await
        {
            let sequence = message.position.sequence;
            // The consumer may deliver messages that were published after the range was determined.
            if sequence > end {
                return ControlFlow::Break(());
            }
            (*from, self.messages) = (sequence + 1, self.messages + 1);
            self.log_progress(sequence, end);
            on_message(ScannedMessage::Delivered(message))?;
            if sequence == end {
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    /// Logs the progress of a long read.
    fn log_progress(&mut self, sequence: u64, end: u64) {
        if self.last_logged.elapsed() >= PROGRESS_LOG_INTERVAL {
            self.last_logged = Instant::now();
            let (stream, messages) = (self.stream, self.messages);
            tracing::info!(%stream, messages, sequence, end, "reading the stream back");
        }
    }

    fn failed(&self, error: ApiError) -> Fault {
        error.fault("read back the stream", self.stream)
    }
}

impl HeaderReader for HeaderScan<'_> {
    fn extent(&self) -> StreamExtent {
        let state = &self.info.state;
        StreamExtent { first: state.first_seq, last: state.last_seq, has_removed_oldest: front_removed(self.info) }
    }

    fn messages(&self) -> u64 {
        self.messages
    }

    async fn next(&mut self, sequence: u64) -> Result<Option<StoredHeaders>, Fault> {
        Ok(self.next_head(sequence).await?.as_ref().map(MessageHead::stored_headers))
    }

    async fn read_headers(
        &mut self,
        range: RangeInclusive<u64>,
        on_headers: &mut read_back::OnHeaders<'_>,
    ) -> Result<(), Fault> {
        self.read_heads(range, &mut |head| on_headers(&head.stored_headers(), head.subject())).await
    }

    async fn last_deleted(&mut self) -> Result<u64, Fault> {
        match self.info.state.num_deleted {
            0 => Ok(0),
            1..=MAX_LISTED => {
                let listed = self.api.removed(self.stream).await;
                let listed = listed.map_err(|error| error.fault("read which messages were removed", self.stream))?;
                Ok(listed.into_iter().max().unwrap_or(0))
            }
            // Too many deletions to list. Only the stream's own retention policy removes that many individual messages.
            _ if self.info.removes_consumed() || self.info.config.max_msgs_per_subject > 0 => Ok(u64::MAX),
            _ => Ok(0),
        }
    }

    async fn complete_since(&mut self) -> Result<Option<Timestamp>, Fault> {
        let state = &self.info.state;
        if state.messages == 0 || state.num_deleted > 0 {
            return Ok(None);
        }
        let first = self.api.head(self.stream, state.first_seq).await.map_err(|error| self.failed(error))?;
        Ok(first.map(|first| Timestamp(Message::from(first).position.stored_at)))
    }
}

/// Returns whether the stream had messages before its present first one.
pub(crate) fn front_removed(info: &StreamInfo) -> bool {
    let begin = info.config.first_seq.max(1);
    let state = &info.state;
    state.first_seq > begin || (state.messages == 0 && state.last_seq >= begin)
}
