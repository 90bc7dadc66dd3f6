//! The range of a stream, and when its messages were stored.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use waljet_event::Timestamp;
use waljet_event::filter::covers;
use waljet_event::headers::parse_commit_time;
use waljet_fault::Fault;
use waljet_stream::gap::{Gap, Seen, can_begin};
use waljet_stream::{Archive, Excerpt, Extent, StreamPosition};

use super::Streams;

/// A stream at one moment.
#[derive(Debug)]
pub(crate) struct StreamTimes {
    store: Option<Arc<waljet_jetstream::StreamTimes>>,
    archive: Option<Arc<dyn Archive>>,
    space: String,
    /// When the first stream with these sequences was created.
    pub(crate) created: Option<Timestamp>,
    /// The first sequence that is kept, or will be.
    pub(crate) first: u64,
    /// The last sequence that it ever had.
    pub(crate) last: u64,
}

impl Streams {
    pub(crate) async fn times(&self, name: &str) -> Result<StreamTimes, Fault> {
        self.times_after(name, 0).await
    }

    /// Reads a stream for a reader at a position. It may seem to begin anywhere up to there, so that watching a reader
    /// which keeps up costs the database nothing.
    pub(crate) fn times_after<'a>(&'a self, name: &'a str, position: u64) -> BoxFuture<'a, Result<StreamTimes, Fault>> {
        Box::pin(async move {
            let Some(client) = self.client().await? else {
                let (archive, space) = (self.only_archive(name)?, self.space.clone());
                let Extent { history, end: last, absences } = archive.extent().await?.unwrap_or_default();
                let (created, first) = (parse_commit_time(&history), absences.floor.max(1));
                return Ok(StreamTimes { store: None, archive: Some(archive), space, created, first, last });
            };
            let store = waljet_jetstream::StreamTimes::read(client, &self.nats, name).await?;
            let mut times = self.times_of_store(name, Arc::new(store));
            if position < times.first - 1 {
                times.first = first_kept(times.archive.as_ref(), times.first).await?;
            }
            Ok(times)
        })
    }

    pub(super) fn times_of_store(&self, name: &str, store: Arc<waljet_jetstream::StreamTimes>) -> StreamTimes {
        let waljet_jetstream::StreamTimes { created, first, last, .. } = *store;
        StreamTimes {
            store: Some(store),
            archive: self.archive_of(name),
            space: self.space.clone(),
            created,
            first,
            last,
        }
    }
}

/// Returns where a stream begins whose store begins at a sequence.
pub(super) async fn first_kept(archive: Option<&Arc<dyn Archive>>, of_store: u64) -> Result<u64, Fault> {
    let Some(archive) = archive.filter(|_| of_store > 1) else { return Ok(of_store) };
    Ok(archive.extent().await?.map_or(of_store, |extent| extent.absences.floor.clamp(1, of_store)))
}

impl StreamTimes {
    /// Returns sequence and time of the first message with a subject of `filter`, at or after a sequence. After a long
    /// run of other subjects in the archive, it may name one of those.
    pub(crate) async fn next(&self, filter: &str, sequence: u64) -> Result<Option<(u64, Timestamp)>, Fault> {
        let stored = match &self.store {
            Some(store) => store.next(filter, sequence).await?,
            None => None,
        };
        let (takes_all, last) = (covers(filter, &self.space), stored.map_or(self.last, |(found, _)| found - 1));
        // The store may have evicted more since it has said where it begins.
        let may_be_evicted = sequence <= last && (takes_all || self.store_with(sequence).is_none());
        let Some(archive) = self.archive.as_ref().filter(|_| may_be_evicted) else { return Ok(stored) };
        let mut from = sequence;
        if !takes_all {
            let Excerpt { messages, last, .. } = archive.read(sequence..=last).await?;
            let wanted = messages.iter().find(|message| covers(filter, &message.subject));
            from = wanted.map_or(last + 1, |message| message.position.sequence).max(sequence);
        }
        let archived = archive.position_from(from).await?.filter(|found| found.sequence <= last);
        Ok(archived.map(|found| (found.sequence, Timestamp(found.stored_at))).or(stored))
    }

    /// Returns the time by which a reader knows the message at a sequence. A stream with an archive has none: the
    /// journal's time differs a little from that of NATS, and the reader would take that for another message.
    pub(crate) async fn stored_at(&self, sequence: u64) -> Result<Option<Timestamp>, Fault> {
        let Some(store) = self.store.as_ref().filter(|_| self.archive.is_none()) else { return Ok(None) };
        store.stored_at(sequence).await
    }

    /// Returns when the last message was stored, if NATS has said so.
    pub(crate) fn last_at(&self) -> Option<Timestamp> {
        self.store.as_ref()?.last_at
    }

    /// Returns what is missing after a position, in the stream that was created at this time.
    pub(crate) async fn gap(&self, created: Timestamp, position: StreamPosition) -> Result<Option<Gap>, Fault> {
        if let Some(store) = self.store_with(position.sequence + 1) {
            return store.gap(created, position).await;
        }
        let Some((archive, history)) = self.archive.as_ref().zip(self.created) else { return Ok(None) };
        // Only the message can show that a stream with another time of creation is still the same one.
        let found = if history == created { None } else { archive.position_from(position.sequence).await? };
        let message = found.filter(|found| found.is_same_message(position));
        // A reader of the store can be ahead of the journal.
        let last = StreamPosition::new(self.last.max(position.sequence), 0);
        let seen = Seen { created: history.0, first: self.first, last, message, ..Seen::default() };
        Ok(can_begin(created.0, position, &seen).err())
    }

    /// Returns whether one of the next events after a sequence has to come from a row that is gone.
    pub(crate) async fn lacks_row_after(&self, sequence: u64) -> Result<bool, Fault> {
        let Some(archive) = self.archive.as_ref().filter(|_| self.store_with(sequence + 1).is_none()) else {
            return Ok(false);
        };
        Ok(!archive.read(sequence + 1..=self.last).await?.lost.is_empty())
    }

    /// Returns the sequence after which all messages were stored at this time or later.
    pub(crate) fn last_before(&self, time: Timestamp) -> BoxFuture<'_, Result<u64, Fault>> {
        Box::pin(async move {
            let (mut low, mut high) = (self.first - 1, self.last);
            while low < high {
                let middle = low + (high - low).div_ceil(2);
                match self.next(">", middle).await? {
                    Some((sequence, stored)) if stored < time => low = sequence,
                    _ => high = middle - 1,
                }
            }
            Ok(low)
        })
    }

    /// Returns the store, unless only the archive can have this sequence.
    fn store_with(&self, sequence: u64) -> Option<&waljet_jetstream::StreamTimes> {
        self.store.as_deref().filter(|store| self.archive.is_none() || store.first <= sequence)
    }
}
