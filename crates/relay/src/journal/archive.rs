//! Implements [`Archive`]: lets readers fetch events that the built-in store (the size-limited NATS storage of
//! `waljet serve`) has evicted, by rebuilding them from the outbox tables and the journal.
//!
//! The journal is PostgreSQL's index of published events. Its head says which sequences it covers, from the floor to
//! the end. An excerpt is the response to one request: the messages of a range of sequences.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};
use tokio::time::timeout;
use waljet_event::headers::{COMMIT_TIME, DEAD_LETTER, FIRST_STORED, MSG_ID, POSITION, commit_time, encoded};
use waljet_fault::Fault;
use waljet_jetstream::{Client, open_stream};
use waljet_pipeline::OutboundMessage;
use waljet_pipeline::error::JOURNAL;
use waljet_pipeline::journal::{Call, Head, Journal, JournalEntry, JournalReader};
use waljet_postgres::JournalTable;
use waljet_stream::reader::Stream;
use waljet_stream::{Absences, Archive, Excerpt, Extent, Message, PackedHeaders, Part, StreamPosition};

use super::originals::OriginalMessages;
use crate::RelayOptions;

/// Limits of one excerpt, in rows and in bytes. Readers share one connection, so a long request would delay the others.
const MAX_EXCERPT_ROWS: u64 = 1024;
const MAX_EXCERPT_BYTES: usize = 4 << 20;
/// The maximum number of sequences in an excerpt that has only ids.
const MAX_EXCERPT_IDS: u64 = 4096;
/// How long the connection for rows stays open without a request.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);
/// How long an excerpt may take. Without an index on the id, the whole table is read for it.
const EXCERPT_TIMEOUT: Duration = Duration::from_secs(300);

/// A request to the task that owns the connection.
struct ExcerptRequest {
    range: RangeInclusive<u64>,
    /// Which part of each message is wanted.
    part: Part,
    reply: oneshot::Sender<Result<Excerpt, Fault>>,
}

/// Returns the archive, if the stream is in the built-in store of `waljet serve`.
#[must_use]
pub fn archive(config: &RelayOptions) -> Option<Arc<dyn Archive>> {
    let is_cache = config.has_own_broker && config.why_no_journal().is_none();
    is_cache.then(|| Arc::new(OutboxArchive::new(config)) as Arc<dyn Archive>)
}

/// Opens the relay's stream together with its archive, [observing](Stream::observe) only the part after `after`.
pub fn kept_events<'a>(config: &'a RelayOptions, client: &Client, after: u64) -> Call<'a, Stream> {
    open_stream(client, &config.nats, (&config.stream.stream, &config.stream.subject_space), archive(config), after)
}

/// The events that the database still retains. All readers share one connection for fetching rows.
#[derive(Debug)]
pub(crate) struct OutboxArchive {
    database: Arc<ArchiveReader>,
    /// The request queue of the task that owns the connection. The task ends with the archive, or with its runtime.
    requests: Mutex<Option<mpsc::Sender<ExcerptRequest>>>,
}

/// The database side of the archive, shared with the task that serves the requests.
#[derive(Debug)]
struct ArchiveReader {
    config: RelayOptions,
    journal: JournalTable,
}

impl OutboxArchive {
    /// Creates the archive without connecting.
    #[must_use]
    pub(crate) fn new(config: &RelayOptions) -> Self {
        let journal = JournalTable::new(config.source.connect.clone(), &config.source.slot, None).read_only();
        Self { database: Arc::new(ArchiveReader { config: config.clone(), journal }), requests: Mutex::default() }
    }

    async fn request_excerpt(&self, range: RangeInclusive<u64>, part: Part) -> Result<Excerpt, Fault> {
        let (sender, reply) = oneshot::channel();
        // If the task has ended, receiving the reply fails below.
        let _ = self.queue().send(ExcerptRequest { range, part, reply: sender }).await;
        reply.await.map_err(|_| Fault::new(JOURNAL, "the task that reads the outbox has ended"))?
    }

    /// Returns the request queue. Starts the serving task if none is running.
    fn queue(&self) -> mpsc::Sender<ExcerptRequest> {
        let mut requests = self.requests.lock().unwrap_or_else(PoisonError::into_inner);
        requests.take_if(|queue| queue.is_closed());
        let start = || {
            let (queue, requests) = mpsc::channel(1);
            tokio::spawn(Arc::clone(&self.database).serve(requests));
            queue
        };
        requests.get_or_insert_with(start).clone()
    }
}

impl Archive for OutboxArchive {
    fn stream(&self) -> &str {
        &self.database.config.stream.stream
    }

    fn extent(&self) -> Call<'_, Option<Extent>> {
        let extent = |Head { history, end, floor, deleted, holes, copies, .. }| Extent {
            history,
            end,
            absences: Absences { floor, deleted, holes, copies },
        };
        Box::pin(async move { Ok(self.database.head().await?.map(extent)) })
    }

    fn read(&self, range: RangeInclusive<u64>) -> Call<'_, Excerpt> {
        Box::pin(self.request_excerpt(range, Part::Whole))
    }

    fn headers(&self, range: RangeInclusive<u64>) -> Call<'_, Excerpt> {
        Box::pin(self.request_excerpt(range, Part::Headers))
    }

    fn ids(&self, range: RangeInclusive<u64>) -> Call<'_, Excerpt> {
        Box::pin(async move {
            let (head, range) = self.database.clamp_to_journal(range, MAX_EXCERPT_IDS).await?;
            let mut reader = JournalReader::new(&self.database.journal, None, range.clone());
            let mut messages = Vec::new();
            while let Some(entries) = reader.next_entries().await? {
                messages.extend(entries.iter().filter(|entry| !head.is_deleted(entry.sequence)).map(only_id));
            }
            Ok(excerpt(&head, range, messages))
        })
    }
}

impl ArchiveReader {
    /// Reads the journal's head. `None` if there is no journal of the configured stream.
    async fn head(&self) -> Result<Option<Head>, Fault> {
        Ok(self.journal.head().await?.filter(|head| head.stream == self.config.stream.stream))
    }

    /// Clamps `range` to the journal's floor and end, and to at most `limit` sequences.
    async fn clamp_to_journal(
        &self,
        range: RangeInclusive<u64>,
        limit: u64,
    ) -> Result<(Head, RangeInclusive<u64>), Fault> {
        let head = self.head().await?.unwrap_or_default();
        let first = head.floor.max(*range.start()).max(1);
        let last = head.end.min(*range.end()).min(first.saturating_add(limit - 1));
        Ok((head, first..=last))
    }

    /// Serves requests in order. It never waits for a reader, so a slow reader cannot keep a snapshot open.
    async fn serve(self: Arc<Self>, mut requests: mpsc::Receiver<ExcerptRequest>) {
        // The outer loop waits with no connection. The inner loop reuses one until no request comes for `IDLE_TIMEOUT`.
        while let Some(first) = requests.recv().await {
            let mut outbox = OriginalMessages::new(&self.config);
            let mut next = Some(first);
            while let Some(ExcerptRequest { range, part, reply }) = next {
                outbox.part = part;
                let on_timeout =
                    |_| Err(Fault::new(JOURNAL, format!("the outbox was not read within {EXCERPT_TIMEOUT:?}")));
                let read =
                    timeout(EXCERPT_TIMEOUT, Box::pin(self.read(range, &mut outbox))).await.unwrap_or_else(on_timeout);
                // After a fault or a timeout, the connection may be in the middle of a query, so replace it.
                if read.is_err() {
                    outbox = OriginalMessages::new(&self.config);
                }
                // The reader may have gone.
                let _ = reply.send(read);
                next = timeout(IDLE_TIMEOUT, requests.recv()).await.ok().flatten();
            }
        }
    }

    /// Rebuilds the messages of `range`. The excerpt ends early if it reaches the limit of rows or bytes.
    async fn read<'a>(
        &'a self,
        range: RangeInclusive<u64>,
        outbox: &mut OriginalMessages<'a>,
    ) -> Result<Excerpt, Fault> {
        let (head, mut range) = self.clamp_to_journal(range, MAX_EXCERPT_ROWS).await?;
        outbox.id_rules = Some(head.id_rules.clone());
        let mut reader = JournalReader::new(&self.journal, None, range.clone());
        let mut messages = Vec::new();
        let mut bytes = 0;
        let is_kept = |entry: &JournalEntry| !head.is_deleted(entry.sequence);
        while let Some((entry, original)) = reader.next_message(outbox, &is_kept).await? {
            let Some(original) = original else { continue };
            bytes += original.size();
            messages.push(message(&entry, &original));
            if bytes >= MAX_EXCERPT_BYTES && entry.sequence < *range.end() {
                // Closing the connection is the only way to stop the server from sending the remaining rows.
                *outbox = OriginalMessages::new(&self.config);
                range = *range.start()..=entry.sequence;
                break;
            }
        }
        Ok(excerpt(&head, range, messages))
    }
}

/// Builds an excerpt. Sequences that have no message, and were not deleted on purpose, are merged into `lost` ranges.
fn excerpt(head: &Head, range: RangeInclusive<u64>, messages: Vec<Message>) -> Excerpt {
    let last = *range.end();
    let mut lost: Vec<(u64, u64)> = Vec::new();
    let mut present = messages.iter().map(|message| message.position.sequence).peekable();
    for sequence in range.filter(|at| present.next_if_eq(at).is_none() && !head.is_deleted(*at)) {
        match lost.last_mut() {
            Some((_, range_end)) if *range_end + 1 == sequence => *range_end = sequence,
            _ => lost.push((sequence, sequence)),
        }
    }
    Excerpt { messages, lost, last }
}

/// Turns a rebuilt message into a stream message, with a header that says when it was first stored.
fn message(entry: &JournalEntry, original: &OutboundMessage) -> Message {
    let stored_at = commit_time(entry.stored_at).unwrap_or_default();
    let headers: Vec<_> = original.headers.iter().chain([(FIRST_STORED, &*stored_at)]).collect();
    let subject = original.subject.as_str().to_owned();
    Message::new(position(entry), subject, PackedHeaders::new(&headers), original.payload.clone())
}

/// Builds a message from the journal entry alone, without subject and payload.
fn only_id(entry: &JournalEntry) -> Message {
    let (id, wal_position, time) = (encoded(&entry.id), entry.position.to_string(), commit_time(entry.commit_time));
    let mut headers =
        vec![(MSG_ID, &*id), (POSITION, &*wal_position), (COMMIT_TIME, time.as_deref().unwrap_or_default())];
    headers.extend(entry.origin.header().map(|state| (DEAD_LETTER, state)));
    Message::new(position(entry), String::new(), PackedHeaders::new(&headers), Bytes::new())
}

fn position(entry: &JournalEntry) -> StreamPosition {
    StreamPosition::new(entry.sequence, entry.stored_at.0)
}
