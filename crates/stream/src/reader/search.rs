//! Opens a stream for a command, and finds places in it: by sequence, by time, or by any order of its messages.

use std::ops::Range;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use waljet_event::{SubjectSpace, Timestamp};
use waljet_fault::Fault;

use super::{Explain, Stream};
use crate::broker::Bounds;
use crate::connection::DefaultClient;
use crate::gap::{Gap, Seen, can_begin};
use crate::selection::Detail;
use crate::{Archive, Broker, Message, Refused, Requests, StreamPosition};

type Answer<'a, T> = BoxFuture<'a, Result<T, Fault>>;

/// Where a command reads a stream.
#[derive(Debug)]
pub enum Access<'a, C = DefaultClient> {
    /// In NATS under this name, and in the archive of the requests.
    Nats(Requests<C>, &'a str),
    /// Without NATS, in an archive whose messages have these subjects.
    Archive(Arc<dyn Archive>, &'a SubjectSpace),
}

/// Each of these fails with any fault of a request, and may be cancelled.
impl Stream {
    /// Opens a stream for a command, to read the messages that were published to the subjects of `space`. Unlike
    /// [`open`](Self::open), it takes a work queue, in which it creates no consumer, and follows a subject transform.
    ///
    /// The stream may seem to begin anywhere up to `after`, so that watching a reader which keeps up costs the database
    /// nothing.
    pub fn observe(
        access: Access<'_>,
        space: impl Into<SubjectSpace>,
        after: u64,
        explain: Explain,
    ) -> Answer<'_, Self> {
        Self::observe_with(access, space, after, explain)
    }

    /// Like [`observe`](Self::observe), for any type of client.
    pub fn observe_with<C>(
        access: Access<'_, C>,
        space: impl Into<SubjectSpace>,
        after: u64,
        explain: Explain,
    ) -> Answer<'_, Self> {
        let space = space.into();
        let access = match access {
            Access::Nats(requests, name) => Access::Nats(requests.erased(), name),
            Access::Archive(archive, all) => Access::Archive(archive, all),
        };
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
    pub fn next_id(&self, sequence: u64) -> Answer<'_, Option<Message>> {
        self.answer(self.broker.first_id(sequence))
    }

    /// Reads the message with a sequence, if it has one of the subjects.
    pub fn message(&self, sequence: u64, detail: Detail) -> Answer<'_, Option<Message>> {
        Box::pin(async move { self.records(sequence..sequence.saturating_add(1), detail).next_message().await })
    }

    /// Returns sequence and time of the first message with a subject of `space`, at or after a sequence. After a long
    /// run of other subjects in the archive, it may name one of those.
    pub fn next(&self, space: impl Into<SubjectSpace>, mut sequence: u64) -> Answer<'_, Option<(u64, Timestamp)>> {
        let space = space.into();
        self.answer(async move {
            // Only the rows have the subjects.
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

    /// Finds the last message of a range that `is_before` a place, by halving. Without one, it returns the sequence before
    /// the range. The messages may have [only their ids](Detail::Ids).
    pub fn last_where<'a>(
        &'a self,
        range: Range<u64>,
        is_before: &'a (dyn Fn(&Message) -> bool + Sync),
    ) -> Answer<'a, u64> {
        let before = StreamPosition::new(range.start.saturating_sub(1), 0);
        self.answer(async move { Ok(self.broker.last_where(before, range.end, is_before).await?.sequence) })
    }

    /// Returns the time by which a reader knows the message at a sequence. A stream with an archive has none: the
    /// journal's time differs a little from that of NATS, and the reader would take that for another message.
    pub async fn stored_at(&self, sequence: u64) -> Result<Option<Timestamp>, Fault> {
        let found = if self.broker.has_archive() { None } else { self.message(sequence, Detail::Ids).await? };
        Ok(found.map(|message| Timestamp(message.position.stored_at)))
    }

    /// Like [`gap`](Self::gap), by the [`bounds`](Self::bounds). It also reports what a refill will bring back.
    pub async fn gap_in_bounds(&self, created: Timestamp, position: StreamPosition) -> Result<Option<Gap>, Fault> {
        let Bounds { created: Some(history), first, last, last_at, has_store, first_in_store, .. } = self.bounds else {
            return Ok(None);
        };
        let is_evicted = !has_store || self.broker.has_archive() && position.sequence < first_in_store;
        // The journal's time cannot show that a message is another one. But its event can show that a stream with
        // another time of creation is still the same one.
        let found = if is_evicted && history == created { None } else { self.next_id(position.sequence).await? };
        let message = found.map(|found| found.position).filter(|found| found.sequence == position.sequence);
        // A reader of the store can be ahead of the journal.
        let last = if has_store { last } else { last.max(position.sequence) };
        let last = StreamPosition::new(last, last_at.unwrap_or_default().0);
        Ok(can_begin(created.0, position, &Seen { created: history.0, first, last, message, ..Seen::default() }).err())
    }

    /// Returns whether one of the next events after a sequence has to come from a row that is gone.
    pub async fn lacks_row_after(&self, sequence: u64) -> Result<bool, Fault> {
        Ok(self.answer(self.broker.excerpt_after(sequence)).await?.is_some_and(|excerpt| !excerpt.lost.is_empty()))
    }

    fn answer<'a, T>(&'a self, asking: impl Future<Output = Result<T, Refused>> + Send + 'a) -> Answer<'a, T> {
        Box::pin(async move { asking.await.map_err(|refused| self.fault(refused)) })
    }
}
