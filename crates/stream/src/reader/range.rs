//! Reads a range of a stream, or tails it, for a CLI command. Unlike a consumer, it returns errors instead of retrying.
//!
//! `Records` drives an `OrderedReader` step by step. That reads through a temporary JetStream consumer or, if it cannot
//! have one, by requests to the stream's leader. Each *record* is a message, or a range of sequences without one. When
//! tailing, the stream is checked after each *round* of reading, in case it was recreated or rolled back.

use std::ops::Range;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::time::sleep;
use waljet_fault::Fault;

use super::Stream;
use crate::records::{Absence, Absent, BATCH_BYTES, OrderedReader, ReadPlan, ReadStep, Record};
use crate::selection::Detail;
use crate::{Message, Part, Refused};

/// The maximum number of messages per pull request. Small batches of whole messages leave server CPU for publishers.
const BATCH_OF_HEADERS: u64 = 1024;
const BATCH_OF_WHOLE: u64 = 256;
/// The maximum number of requests to the leader at the same time.
const MAX_CONCURRENT_REQUESTS: u64 = 64;
/// The polling interval if there is no consumer, and the pause before a lost consumer is recreated.
const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// How long a new leader may take to apply its log.
const LEADER_CATCH_UP_DELAY: Duration = Duration::from_secs(2);

/// Messages and absent ranges, in the order of the stream. Reading them changes nothing.
#[derive(Debug)]
pub struct Records {
    stream: Stream,
    reader: OrderedReader,
    /// The sequence at which the reader's last round ended. If a round makes no progress, tailing pauses.
    round_end: u64,
    /// Whether the stream may have been replaced since it was last checked.
    may_be_replaced: bool,
}

impl Stream {
    /// Begins to read a range.
    #[must_use]
    pub fn records(&self, range: Range<u64>, detail: Detail) -> Box<Records> {
        let batch = if detail == Detail::Whole { BATCH_OF_WHOLE } else { BATCH_OF_HEADERS };
        let at_once = (BATCH_BYTES / self.bounds.average_size.max(1)).clamp(1, MAX_CONCURRENT_REQUESTS);
        self.begin(range.start, ReadPlan { last: Some(range.end.saturating_sub(1)), detail, batch, at_once })
    }

    /// Starts to tail the stream, reading whole messages. The reader rewinds if the stream is recreated or loses its
    /// newest messages.
    #[must_use]
    pub fn follow(&self, from: u64) -> Box<Records> {
        self.begin(from, ReadPlan { last: None, detail: Detail::Whole, batch: BATCH_OF_WHOLE, at_once: 1 })
    }

    /// Passes the headers of each message in `range` to `take`, and returns the unreadable ranges. Cancel safe.
    pub fn read<'a>(
        &'a self,
        range: Range<u64>,
        take: &'a mut (dyn FnMut(Message) + Send),
    ) -> BoxFuture<'a, Result<Vec<Absent>, Fault>> {
        Box::pin(async move {
            let (mut records, mut absences) = (self.records(range, Detail::Headers), Vec::new());
            while let Some(record) = records.next().await? {
                match record {
                    Record::Message(message) => take(message.without_payload()),
                    Record::Absent(absent) => absences.push(absent),
                }
            }
            Ok(absences)
        })
    }

    fn begin(&self, from: u64, plan: ReadPlan) -> Box<Records> {
        let reader = OrderedReader::new(self.broker.clone(), from.saturating_sub(1), plan);
        Box::new(Records { stream: self.clone(), round_end: reader.after, reader, may_be_replaced: false })
    }
}

impl Records {
    /// Returns the next record, or `None` at the end of the range.
    ///
    /// # Errors
    ///
    /// A request failed. It may be called again, and continues after the last record.
    ///
    /// # Cancel safety
    ///
    /// After a cancelled call, it can only be closed.
    pub async fn next(&mut self) -> Result<Option<Record>, Fault> {
        let read = self.read_on().await;
        self.may_be_replaced |= read.is_err();
        read.map_err(|refused| self.stream.fault(refused))
    }

    /// Like [`next`](Self::next), but skips absent ranges.
    pub async fn next_message(&mut self) -> Result<Option<Message>, Fault> {
        while let Some(record) = self.next().await? {
            if let Record::Message(message) = record {
                return Ok(Some(message));
            }
        }
        Ok(None)
    }

    /// Stops reading early, and deletes the consumer, which would otherwise linger until it expires.
    pub async fn close(mut self: Box<Self>) {
        self.reader.close().await;
    }

    /// Steps the reader until it returns a record, or the range ends.
    async fn read_on(&mut self) -> Result<Option<Record>, Refused> {
        let is_tailing = self.reader.plan.last.is_none();
        while self.reader.after < self.reader.last() {
            if is_tailing && self.may_be_replaced {
                Box::pin(self.rewind_if_reset()).await?;
            }
            let (from, first) = (self.reader.after + 1, self.stream.bounds.first);
            // Report the sequences before the stream's first one as expired. With an archive (the evicted events in
            // PostgreSQL), `OrderedReader` does that itself.
            if from < first && !self.reader.broker.has_archive() {
                self.reader.after = self.reader.last().min(first - 1);
                return Ok(Some(Record::Absent(Absent { from, to: self.reader.after, reason: Absence::Expired })));
            }
            match self.reader.step().await? {
                ReadStep::Record(record) => return Ok(Some(record)),
                ReadStep::Nothing | ReadStep::CaughtUp => continue,
                ReadStep::Interrupted => self.reader.close().await,
                ReadStep::RoundEnded if is_tailing && self.round_end == self.reader.after => sleep(POLL_INTERVAL).await,
                ReadStep::RoundEnded => self.round_end = self.reader.after,
            }
            // The consumer was lost or a round has ended, so the stream may have been replaced meanwhile.
            self.may_be_replaced = true;
        }
        self.reader.close().await;
        Ok(None)
    }

    /// Rewinds the reader if the stream was recreated or rolled back, so that sequences already read are being reused.
    async fn rewind_if_reset(&mut self) -> Result<(), Refused> {
        let OrderedReader { broker, after, .. } = &mut self.reader;
        // With `u64::MAX`, the bounds are read without a query of the archive.
        let mut now = broker.measure(u64::MAX).await?;
        if now.last < *after {
            // The stream seems to have gone back, but a new leader may only be late. Look again before rewinding.
            sleep(LEADER_CATCH_UP_DELAY).await;
            now = broker.measure(u64::MAX).await?;
        }
        // Older servers change the creation time when a stream is edited. If the first message is older than that
        // time, it is still the same stream.
        let predates_creation =
            |first: Message| now.created.is_some_and(|created| first.position.stored_at < created.0);
        let is_same = now.created == self.stream.bounds.created
            || broker.first_of_all(1, Part::Headers).await?.is_some_and(predates_creation);
        *after = if is_same { now.last.min(*after) } else { 0 };
        (self.stream.bounds, self.may_be_replaced) = (now, false);
        Ok(())
    }
}
