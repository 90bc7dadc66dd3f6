//! Opens a stream for a CLI command, and finds messages in it: by sequence, by time, or by binary search with any
//! predicate.
//!
//! The *archive* rebuilds the messages that NATS has evicted, from the outbox rows and the *journal* (the relay's
//! record in PostgreSQL of the event at each sequence). The *store* is the part of the stream that NATS still holds.

use std::ops::Range;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use waljet_event::{SubjectSpace, Timestamp};
use waljet_fault::Fault;

use super::{Explain, Stream};
use crate::broker::Bounds;
use crate::gap::{Gap, Seen, can_begin};
use crate::selection::Detail;
use crate::{Archive, Broker, Message, Refused, Requests, StreamPosition};

type LookupFuture<'a, T> = BoxFuture<'a, Result<T, Fault>>;

/// Where a command reads a stream.
#[derive(Debug)]
pub enum Access<'a> {
    /// The named stream in NATS, plus the archive that the [`Requests`] were configured with.
    Nats(Requests, &'a str),
    /// Without NATS, in an archive whose messages have these subjects.
    Archive(Arc<dyn Archive>, &'a SubjectSpace),
}

/// Lookups for commands. Each method fails if a request fails, and is cancel safe.
impl Stream {
    /// Opens a stream for a command, to read the messages that were published to the subjects of `space`. Unlike
    /// [`open`](Self::open), this accepts a work queue, on which it creates no consumer, and follows a subject
    /// transform.
    ///
    /// The reported first sequence is only accurate beyond `after`. That way, monitoring a reader that keeps up needs
    /// no database query.
    pub fn observe(
        access: Access<'_>,
        space: impl Into<SubjectSpace>,
        after: u64,
        explain: Explain,
    ) -> LookupFuture<'_, Self> {
        let space = space.into();
        Box::pin(async move {
            let (name, opened) = match &access {
                Access::Nats(requests, name) => (*name, Broker::observe(requests, name, &space, after).await),
                Access::Archive(archive, all) => {
                    (archive.stream(), Broker::observe_archive(archive, all, &space).await)
                }
            };
            let (broker, bounds) = opened.map_err(|refused| explain(refused, name))?;
            let stream = Self::of(broker, bounds.created.unwrap_or_default().0);
            Ok(Self { bounds, explain, ..stream })
        })
    }

    /// Reads the [`bounds`](Self::bounds) again, as far as they matter after a sequence.
    pub async fn measure(&mut self, after: u64) -> Result<(), Fault> {
        self.bounds = Box::pin(self.broker.measure(after)).await.map_err(|refused| self.fault(refused))?;
        Ok(())
    }

    /// Returns the same stream, to read the messages that are stored under other subjects.
    #[must_use]
    pub fn with_subjects(self, filter: &str) -> Self {
        Self { broker: self.broker.with_subjects(filter), ..self }
    }

    /// Reads the first message at or after a sequence. It may have [only its id](Detail::Ids).
    pub fn next_id(&self, sequence: u64) -> LookupFuture<'_, Option<Message>> {
        self.with_fault(self.broker.first_id(sequence))
    }

    /// Reads the message with a sequence, if it has one of the subjects.
    pub fn message(&self, sequence: u64, detail: Detail) -> LookupFuture<'_, Option<Message>> {
        Box::pin(async move { self.records(sequence..sequence.saturating_add(1), detail).next_message().await })
    }

    /// Returns the sequence and time of the first message at or after `sequence` that has a subject in `space`. After a
    /// long run of other subjects in the archive, the result may be a message with another subject.
    pub fn next(
        &self,
        space: impl Into<SubjectSpace>,
        mut sequence: u64,
    ) -> LookupFuture<'_, Option<(u64, Timestamp)>> {
        let space = space.into();
        self.with_fault(async move {
            // The archive cannot filter by subject, because subjects are known only from the outbox rows. So if only
            // some subjects are wanted, read one excerpt with its rows, and skip the unwanted events in it.
            if !self.bounds.subjects.iter().all(|subjects| space.covers(subjects))
                && let Some(excerpt) = self.broker.excerpt_after(sequence.saturating_sub(1)).await?
            {
                let wanted = excerpt.messages.iter().find(|message| space.covers(&message.subject));
                sequence = wanted.map_or(excerpt.last + 1, |message| message.position.sequence);
            }
            let found = self.broker.with_subjects(space).first_id(sequence).await?;
            Ok(found.map(|Message { position, .. }| (position.sequence, Timestamp(position.stored_at))))
        })
    }

    /// Returns the sequence after which all messages were stored at this time or later.
    pub async fn last_before(&self, time: Timestamp) -> Result<u64, Fault> {
        self.last_where(self.bounds.sequences(), &|message| message.position.stored_at < time.0).await
    }

    /// Finds, by binary search, the last message in `range` for which `is_before` holds. If there is none, returns the
    /// sequence before the range. The messages may have [only their ids](Detail::Ids).
    pub fn last_where<'a>(
        &'a self,
        range: Range<u64>,
        is_before: &'a (dyn Fn(&Message) -> bool + Sync),
    ) -> LookupFuture<'a, u64> {
        let before = StreamPosition::new(range.start.saturating_sub(1), 0);
        self.with_fault(async move { Ok(self.broker.last_where(before, range.end, is_before).await?.sequence) })
    }

    /// Returns the timestamp by which a reader identifies the message at `sequence`. Returns `None` for a stream with
    /// an archive: timestamps in the journal differ slightly from those in NATS, so the reader would mistake the
    /// message for a different one.
    pub async fn stored_at(&self, sequence: u64) -> Result<Option<Timestamp>, Fault> {
        let found = if self.broker.has_archive() { None } else { self.message(sequence, Detail::Ids).await? };
        Ok(found.map(|message| Timestamp(message.position.stored_at)))
    }

    /// Like [`gap`](Self::gap), but based on the [`bounds`](Self::bounds). It also reports lost messages that the relay
    /// will restore.
    pub async fn gap_in_bounds(&self, created: Timestamp, position: StreamPosition) -> Result<Option<Gap>, Fault> {
        let Bounds { created: Some(history), first, last, last_at, has_store, first_in_store, .. } = self.bounds else {
            return Ok(None);
        };
        let is_evicted = !has_store || self.broker.has_archive() && position.sequence < first_in_store;
        // Do not look up an evicted message if the creation time matches: the journal's timestamps differ slightly from
        // those in NATS, so it would look like another message. If the creation time differs, a matching event can
        // still prove that this is the same stream.
        let found = if is_evicted && history == created { None } else { self.next_id(position.sequence).await? };
        let message = found.map(|found| found.position).filter(|found| found.sequence == position.sequence);
        // Without NATS, the stream ends where the journal ends. A position beyond that is no gap: readers of NATS can
        // be ahead of the journal.
        let last = if has_store { last } else { last.max(position.sequence) };
        let last = StreamPosition::new(last, last_at.unwrap_or_default().0);
        Ok(can_begin(created.0, position, &Seen { created: history.0, first, last, message, ..Seen::default() }).err())
    }

    /// Returns whether any of the next events after `sequence` was evicted from NATS and has lost its outbox row too.
    pub async fn lacks_row_after(&self, sequence: u64) -> Result<bool, Fault> {
        Ok(self.with_fault(self.broker.excerpt_after(sequence)).await?.is_some_and(|excerpt| !excerpt.lost.is_empty()))
    }

    fn with_fault<'a, T>(
        &'a self,
        request: impl Future<Output = Result<T, Refused>> + Send + 'a,
    ) -> LookupFuture<'a, T> {
        Box::pin(async move { request.await.map_err(|refused| self.fault(refused)) })
    }
}
