//! The state machine that reads a stream in order, shared by consumers, webhook targets and CLI commands.
//!
//! No single source has every message, so the reader works in *rounds*, and each round tries three sources in turn:
//!
//! 1. The *archive*, if there is one. The built-in NATS server of `waljet serve` evicts old messages, and the archive
//!    rebuilds them from PostgreSQL.
//! 2. An ephemeral JetStream consumer. This is the fast path, but a consumer can fail or run on a stale replica.
//! 3. Requests for single messages to the stream's leader. They are slow, but authoritative.
//!
//! A consumer silently skips evicted messages. With an archive, the reader therefore subscribes to all subjects and
//! filters them itself. A jump in the sequences then shows that it has to return to the archive.

use std::collections::VecDeque;

use futures_util::future::try_join_all;
use waljet_event::filter::covers;

use crate::broker::EvictedReader;
use crate::selection::Detail;
use crate::{Broker, Cursor, Message, Part, Refused};

/// The maximum number of bytes that are asked for at once.
pub(crate) const BATCH_BYTES: u64 = 2 << 20;
/// The maximum number of messages that are requested singly before a consumer is tried again.
const MAX_LEADER_READS: u64 = 500;
/// Replaces `MAX_LEADER_READS` after a request to create a consumer has timed out, because each further attempt would
/// take seconds.
const MAX_LEADER_READS_AFTER_TIMEOUT: u64 = 50_000;

/// What a stream has at its next sequences.
#[derive(Clone, Debug)]
pub enum Record {
    /// A message with one of the wanted subjects.
    Message(Message),
    /// Events that cannot be read.
    Absent(Absent),
}

/// Sequences whose events cannot be read. Their subjects are unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
pub struct Absent {
    /// The first sequence of the range.
    pub from: u64,
    /// The last sequence of the range.
    pub to: u64,
    /// Why the events cannot be read.
    pub reason: Absence,
}

/// Why events cannot be read. A message that was deleted from the middle of a stream is skipped without a report: a
/// filtered reader cannot tell it from a message with another subject.
#[derive(Clone, Copy, Debug, PartialEq, Eq, serde::Serialize)]
#[serde(rename_all = "snake_case")]
#[non_exhaustive]
pub enum Absence {
    /// The events precede the first retained event.
    Expired,
    /// The store has evicted them, and the outbox no longer has their rows.
    RowsGone,
}

/// The result of one step of an [`OrderedReader`].
pub(crate) enum ReadStep {
    Record(Record),
    /// No record, although the reader's position may have advanced.
    Nothing,
    /// A new consumer has nothing to send, and the leader agrees.
    CaughtUp,
    /// The consumer is unusable, and must be closed. Its server may have been restored from a backup meanwhile.
    Interrupted,
    /// The next step begins another round.
    RoundEnded,
}

/// Where the next step reads.
#[derive(Debug)]
enum ReadSource {
    /// No source is chosen: the next step begins a round.
    Undecided,
    Archive(EvictedReader),
    Consumer,
    /// Direct requests to the leader, for this many more messages.
    Leader(u64),
}

/// How an [`OrderedReader`] reads.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ReadPlan {
    /// The last sequence; `None` to wait for new messages.
    pub(crate) last: Option<u64>,
    pub(crate) detail: Detail,
    /// The maximum number of messages that are in flight from a consumer.
    pub(crate) batch: u64,
    /// The maximum number of requests to the leader at the same time.
    pub(crate) at_once: u64,
}

/// Reads from the archive, a consumer or the leader, whichever has the next message. The caller handles failures and a
/// replaced stream.
#[derive(Debug)]
pub(crate) struct OrderedReader {
    /// The connection to the stream in NATS, and to its archive.
    pub(crate) broker: Broker,
    /// All sequences up to this one were returned, or have nothing for the reader.
    pub(crate) after: u64,
    pub(crate) plan: ReadPlan,
    /// The reader's own subject filters, which it applies itself if the broker reads all subjects (with an archive).
    /// `None` if the broker filters.
    filters: Option<Vec<String>>,
    source: ReadSource,
    /// What has come from the archive or the leader, and was not yet returned.
    ready: VecDeque<Record>,
    /// The JetStream consumer, if one is open.
    cursor: Option<Cursor>,
    /// Whether the leader has a message that the consumer has not sent.
    is_consumer_behind: bool,
    /// How many messages are requested from the leader after a consumer has failed. It doubles while consumers deliver
    /// nothing.
    fallback_reads: u64,
}

impl OrderedReader {
    pub(crate) fn new(mut broker: Broker, after: u64, plan: ReadPlan) -> Self {
        let filters = broker.has_archive().then(|| std::mem::replace(&mut broker.subjects, vec![">".to_owned()]));
        // For a bounded range, ask the leader for the first message. If that is the only one, no consumer is needed.
        let source = if plan.last.is_some() { ReadSource::Leader(1) } else { ReadSource::Undecided };
        Self {
            broker,
            after,
            plan,
            filters,
            source,
            ready: VecDeque::new(),
            cursor: None,
            is_consumer_behind: false,
            fallback_reads: 1,
        }
    }

    /// Performs the next read. It can be called again after an error.
    ///
    /// # Cancel safety
    ///
    /// After a cancelled call, it can only be closed.
    pub(crate) async fn step(&mut self) -> Result<ReadStep, Refused> {
        if let Some(record) = self.ready.pop_front() {
            return Ok(self.pass(record));
        }
        match std::mem::replace(&mut self.source, ReadSource::Undecided) {
            ReadSource::Undecided => Box::pin(self.begin_round()).await,
            ReadSource::Archive(evicted) => Box::pin(self.read_archive(evicted)).await,
            ReadSource::Leader(left) => Box::pin(self.ask_leader(left)).await,
            ReadSource::Consumer => {
                let step = self.consume().await.unwrap_or_else(|refused| {
                    tracing::debug!(error = refused.fault("read with a consumer").summary(), "asking the leader");
                    ReadStep::Interrupted
                });
                self.source = if let ReadStep::Interrupted = step {
                    ReadSource::Leader(self.fallback_reads)
                } else {
                    ReadSource::Consumer
                };
                Ok(step)
            }
        }
    }

    pub(crate) fn cursor(&self) -> Option<&Cursor> {
        self.cursor.as_ref()
    }

    /// Removes the consumer, if there is one.
    pub(crate) async fn close(&mut self) {
        if let Some(cursor) = self.cursor.take() {
            Box::pin(cursor.close()).await;
        }
    }

    pub(crate) fn last(&self) -> u64 {
        self.plan.last.unwrap_or(u64::MAX)
    }

    /// Chooses the source: the archive if the next message is evicted, otherwise a consumer, or else the leader.
    async fn begin_round(&mut self) -> Result<ReadStep, Refused> {
        let from = self.after + 1;
        if let Some(evicted) = self.broker.evicted_after(self.after).await? {
            let to = evicted.reached().min(self.last());
            self.queue_expired(from, to);
            self.source = ReadSource::Archive(evicted);
            return Ok(ReadStep::Nothing);
        }
        let (start, found_nothing) = self.skip_other_subjects(from).await?;
        match self.broker.cursor(start, self.plan.detail.part(), self.plan.batch.min(self.last() - self.after)).await {
            Ok(mut cursor) => {
                if self.plan.detail == Detail::Whole {
                    cursor.limit_bytes(BATCH_BYTES);
                }
                let is_empty = cursor.pending() == 0;
                self.cursor = Some(cursor);
                self.source = ReadSource::Consumer;
                self.is_consumer_behind = false;
                // An empty consumer may be on a stale replica, so the leader has to confirm that nothing is left.
                if found_nothing || is_empty && matches!(self.broker.first(from, Part::Headers).await, Ok(None)) {
                    return Ok(ReadStep::CaughtUp);
                }
            }
            // The server has rejected the consumer, for example because of a consumer limit.
            Err(Refused::Answered(..)) => self.source = ReadSource::Leader(MAX_LEADER_READS),
            // A missing permission for consumers shows as a timeout. A bounded read must work without that permission.
            Err(_) if self.plan.last.is_some() => self.source = ReadSource::Leader(MAX_LEADER_READS_AFTER_TIMEOUT),
            Err(refused) => return Err(refused),
        }
        Ok(ReadStep::Nothing)
    }

    /// Returns where a new consumer starts, and whether the leader has said that there is no wanted message yet.
    ///
    /// A consumer for several filters sends all subjects. If it started right after the last wanted message, each new
    /// one would read the same unwanted messages again, and might fail at the same malformed header.
    async fn skip_other_subjects(&self, from: u64) -> Result<(u64, bool), Refused> {
        if self.broker.subjects.len() <= 1 {
            return Ok((from, false));
        }
        // The end is read first, so that the search covers everything before it.
        let end = self.broker.sequences().await?.end;
        let first = self.broker.first(from, Part::Headers).await?;
        Ok(first.map_or((from.max(end), true), |message| (message.position.sequence, false)))
    }

    /// Queues the archive's next excerpt in `ready`, with its absent ranges.
    async fn read_archive(&mut self, mut evicted: EvictedReader) -> Result<ReadStep, Refused> {
        if self.after < evicted.reached() {
            // Move past the sequences that the archive has covered without returning a record for them.
            self.after = evicted.reached();
            self.source = ReadSource::Archive(evicted);
            return Ok(ReadStep::Nothing);
        }
        // Up to `only_ids_to`, the caller needs only the event ids, which the archive has without reading outbox rows.
        let (detail, up_to) = match self.broker.only_ids_to {
            last if self.after < last => (Detail::Ids, last),
            _ => (self.plan.detail, self.last()),
        };
        if let Some(excerpt) = evicted.next(detail, up_to).await? {
            // If the excerpt starts later than requested, the archive may have silently skipped events that expired
            // since the round began. Report those below the stream's current start.
            let first_message = excerpt.messages.first().map_or(excerpt.last + 1, |message| message.position.sequence);
            let excerpt_start = excerpt.lost.first().map_or(first_message, |(lost, _)| first_message.min(*lost));
            let from = self.after + 1;
            if from < excerpt_start {
                let to = excerpt_start.min(self.broker.sequences().await?.start).saturating_sub(1);
                self.queue_expired(from, to);
            }
            let absent = |(from, to)| Record::Absent(Absent { from, to, reason: Absence::RowsGone });
            self.ready.extend(excerpt.messages.into_iter().map(Record::Message));
            self.ready.extend(excerpt.lost.into_iter().map(absent));
            self.ready.make_contiguous().sort_by_key(Record::last);
            self.source = ReadSource::Archive(evicted);
        }
        Ok(ReadStep::Nothing)
    }

    /// Queues a record that reports the sequences `from..=to` as expired, unless that range is empty.
    fn queue_expired(&mut self, from: u64, to: u64) {
        if from <= to {
            self.ready.push_back(Record::Absent(Absent { from, to, reason: Absence::Expired }));
        }
    }

    /// Takes the next message from the consumer. `Interrupted` or an error means that the leader must be asked.
    async fn consume(&mut self) -> Result<ReadStep, Refused> {
        // In a bounded read, leave a consumer that has nothing pending. Its replica may be behind, so only the leader
        // can confirm that the range has no more messages.
        let may_deliver = |cursor: &&mut Cursor| self.plan.last.is_none() || cursor.pending() > 0;
        let Some(cursor) = self.cursor.as_mut().filter(may_deliver) else { return Ok(ReadStep::Interrupted) };
        let message = cursor.next_wanted(self.plan.last).await?;
        let is_next = message.as_ref().is_some_and(|message| message.position.sequence == self.after + 1);
        // If the consumer has skipped sequences that NATS has evicted, they must be read from the archive first.
        if !is_next && self.is_next_evicted().await? {
            return Ok(ReadStep::Interrupted);
        }
        if let Some(message) = message {
            self.fallback_reads = 1;
            self.is_consumer_behind = false;
            return Ok(self.pass(Record::Message(message)));
        }
        // The consumer has delivered nothing. A bounded read gives up on it at once. An unbounded read asks the leader,
        // and gives up only if the leader has a message and the consumer's next wait is also in vain.
        if self.is_consumer_behind || self.plan.last.is_some() {
            return Err(Refused::failed("the consumer does not deliver messages that the stream's leader has"));
        }
        self.is_consumer_behind = self.broker.first(self.after + 1, Part::Headers).await?.is_some();
        Ok(ReadStep::Nothing)
    }

    /// Requests up to `left` messages from the leader, and queues them in `ready`. The round ends if it gets none.
    async fn ask_leader(&mut self, left: u64) -> Result<ReadStep, Refused> {
        let count = left.min(self.plan.at_once).min(self.last() - self.after);
        let responses = try_join_all((1..=count).map(|n| self.broker.first(self.after + n, self.plan.detail.part())));
        let mut found: Vec<Message> = responses.await?.into_iter().map_while(|response| response).collect();
        // A request for an empty sequence returns the next existing message, so several may have returned the same one.
        found.dedup_by(|next, before| next.position.sequence <= before.position.sequence);
        let are_consecutive =
            found.last().is_some_and(|last| last.position.sequence == self.after + found.len() as u64);
        // Use the result unless it skips evicted sequences, which the next round reads from the archive.
        if count > 0 && (are_consecutive || !self.is_next_evicted().await?) {
            if !found.is_empty() {
                self.ready.extend(found.into_iter().map(Record::Message));
                self.source = ReadSource::Leader(left - count);
                return Ok(ReadStep::Nothing);
            }
            // The leader has no more messages, so a bounded read is complete.
            self.after = self.plan.last.unwrap_or(self.after);
        }
        self.fallback_reads = (self.fallback_reads * 2).min(MAX_LEADER_READS);
        Ok(ReadStep::RoundEnded)
    }

    /// Returns whether NATS has evicted the next message, so that only the archive has it.
    async fn is_next_evicted(&self) -> Result<bool, Refused> {
        Ok(self.broker.evicted_after(self.after).await?.is_some())
    }

    /// Advances past a record, and returns it unless it is unwanted or beyond the range.
    fn pass(&mut self, record: Record) -> ReadStep {
        self.after = record.last().min(self.last());
        match record {
            Record::Message(message) if message.position.sequence > self.after || !self.wants(&message) => {
                ReadStep::Nothing
            }
            record => ReadStep::Record(record),
        }
    }

    /// Returns whether to return `message`. Fillers (placeholders for events that cannot be restored) are skipped like
    /// deleted messages. The subject is empty if only the id was read.
    fn wants(&self, message: &Message) -> bool {
        let has_filter = |filters: &Vec<String>| filters.iter().any(|filter| covers(filter, &message.subject));
        !message.is_filler() && (message.subject.is_empty() || self.filters.as_ref().is_none_or(has_filter))
    }
}

impl Record {
    fn last(&self) -> u64 {
        match self {
            Self::Message(message) => message.position.sequence,
            Self::Absent(absent) => absent.to,
        }
    }
}
