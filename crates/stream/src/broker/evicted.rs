//! Reads the messages that NATS has evicted from the [`Archive`].
//!
//! The archive rebuilds them from the outbox rows and the journal (the relay's record of the event at each sequence),
//! one *excerpt* (a run of sequences) per query. The *store* is the part of the stream that NATS still holds, and the
//! *floor* is the archive's first retained sequence.
//!
//! Eviction can happen between any two requests. To avoid that race, the reader requests a message first, and the
//! store's first sequence afterwards. If the missing message is not below that sequence, it was not evicted.

#![allow(clippy::disallowed_methods, reason = "this is the reader of the archive")]

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;

use super::Broker;
use crate::archive::first_id;
use crate::gap::Seen;
use crate::info::StreamInfo;
use crate::requests::micros;
use crate::selection::Detail;
use crate::{Archive, Excerpt, Extent, Message, Part, Refused, StreamPosition};

/// The target size of an excerpt, in bytes.
const EXCERPT_BYTES: u64 = 1 << 20;
/// The length of the first excerpt, and the maximum factor by which each next one grows. Message sizes are unknown
/// until the rows are read.
const GROWTH: u64 = 4;

/// Reads evicted sequences in order.
#[derive(Debug)]
pub(crate) struct EvictedReader {
    archive: Arc<dyn Archive>,
    /// The evicted sequences that are still to be read.
    unread: Range<u64>,
    /// How many sequences the next excerpt of whole messages covers.
    length: u64,
}

impl EvictedReader {
    /// Returns the last sequence that has been read or skipped.
    pub(crate) fn reached(&self) -> u64 {
        self.unread.start - 1
    }

    /// Reads the next excerpt, which ends at `up_to` or earlier. Returns `None` if nothing is left to read up to there.
    pub(crate) async fn next(&mut self, detail: Detail, up_to: u64) -> Result<Option<Excerpt>, Refused> {
        let (first, last) = (self.unread.start, up_to.min(self.unread.end - 1));
        let query = match detail {
            _ if last < first => return Ok(None),
            Detail::Ids => self.archive.ids(first..=last),
            Detail::Headers => self.archive.headers(first..=last),
            Detail::Whole => self.archive.read(first..=last.min(first + self.length - 1)),
        };
        let excerpt = query.await.map_err(Refused::of_archive)?;
        if excerpt.last < first {
            return Err(Refused::failed(format!(
                "message {first} was evicted from NATS before the relay recorded it in PostgreSQL"
            )));
        }
        if detail == Detail::Whole {
            let (length, bytes) = (excerpt.last + 1 - first, excerpt.messages.iter().map(Message::size).sum::<usize>());
            // Aim for `EXCERPT_BYTES`, assuming that the next messages are as large as these.
            self.length = (length * EXCERPT_BYTES / (1 + bytes as u64)).clamp(1, length * GROWTH);
        }
        self.unread.start = excerpt.last + 1;
        Ok(Some(excerpt))
    }
}

impl Broker {
    /// Returns the sequences that the store or the archive has.
    pub async fn sequences(&self) -> Result<Range<u64>, Refused> {
        let info = self.info().await?;
        Ok(self.floor(&info, 0).await?..info.state.last_seq + 1)
    }

    /// Reads the reader's first message at or after `sequence`. If an evicted event comes first, reads only its
    /// [id](Detail::Ids).
    pub(crate) async fn first_id(&self, sequence: u64) -> Result<Option<Message>, Refused> {
        let stored = self.first(sequence, Part::Headers).await?;
        if stored.as_ref().is_some_and(|stored| stored.position.sequence == sequence) {
            return Ok(stored);
        }
        Ok(self.evicted_id(sequence).await?.into_iter().chain(stored).min_by_key(|message| message.position))
    }

    /// Reads the headers of one excerpt after `sequence` from the archive; `None` if those messages are not evicted.
    pub(crate) async fn excerpt_after(&self, sequence: u64) -> Result<Option<Excerpt>, Refused> {
        let Some(mut evicted) = self.evicted_after(sequence).await? else { return Ok(None) };
        evicted.next(Detail::Headers, u64::MAX).await
    }

    /// Returns the evicted ranges after `sequence` whose outbox rows were deleted. This looks up the row of every
    /// evicted event after `sequence`.
    pub async fn lost_after(&self, sequence: u64) -> Result<Vec<(u64, u64)>, Refused> {
        let Some(mut evicted) = self.evicted_after(sequence).await? else { return Ok(Vec::new()) };
        let mut lost = Vec::new();
        while let Some(excerpt) = evicted.next(Detail::Headers, u64::MAX).await? {
            lost.extend(excerpt.lost);
        }
        Ok(lost)
    }

    /// Given a sequence (`found`) whose outbox row was deleted, returns the last such sequence, so that an operator can
    /// accept the whole loss in one decision.
    pub async fn end_of_loss(&self, found: u64) -> u64 {
        let Some(shared) = &self.archive else { return found };
        // A blocked reader asks about the same loss every few seconds, and the search is expensive, so it is cached.
        if shared.last_lost.load(Relaxed) < found
            && let Ok(lost) = self.lost_after(found).await
        {
            shared.last_lost.fetch_max(lost.last().map_or(found, |(_, last)| *last), Relaxed);
        }
        found.max(shared.last_lost.load(Relaxed))
    }

    /// Returns a reader for the evicted sequences that follow `after`, if there are any. The reader is empty if they
    /// are all below the floor.
    pub(crate) async fn evicted_after(&self, after: u64) -> Result<Option<EvictedReader>, Refused> {
        let Some(shared) = &self.archive else { return Ok(None) };
        let mut unread = after + 1..self.known_evicted.end;
        // Unless the cache shows that the next message is evicted, ask where the archive and the store begin.
        if !self.known_evicted.contains(&unread.start) {
            let info = Box::pin(self.info()).await?;
            unread = self.floor(&info, after).await?.max(after + 1)..info.first();
        }
        Ok((after + 1 < unread.end).then(|| EvictedReader {
            archive: Arc::clone(&shared.archive),
            unread,
            length: GROWTH,
        }))
    }

    /// Reads a message from the archive, after it was not found in the store.
    pub(super) async fn evicted_message(&self, sequence: u64) -> Result<Option<Message>, Refused> {
        let Some(shared) = &self.archive else { return Ok(None) };
        // Hold the lock during the read: it will probably fetch the messages of concurrent requests too.
        let mut read_ahead = shared.read_ahead.lock().await;
        if let Some(message) = read_ahead.get(sequence) {
            return Ok(Some(message));
        }
        let evicted = self.evicted_after(sequence.saturating_sub(1)).await?;
        let Some(mut evicted) = evicted.filter(|evicted| evicted.unread.start == sequence) else { return Ok(None) };
        evicted.length = read_ahead.length_from(sequence);
        Ok(evicted.next(Detail::Whole, u64::MAX).await?.and_then(|excerpt| read_ahead.keep(sequence, excerpt.messages)))
    }

    /// Finds the first evicted event at or after a sequence.
    pub(super) async fn evicted_position(&self, sequence: u64) -> Result<Option<StreamPosition>, Refused> {
        Ok(self.evicted_id(sequence).await?.map(|message| message.position))
    }

    async fn evicted_id(&self, sequence: u64) -> Result<Option<Message>, Refused> {
        let evicted = self.evicted_after(sequence.saturating_sub(1)).await?;
        let Some(evicted) = evicted.filter(|evicted| !evicted.unread.is_empty()) else { return Ok(None) };
        let found = first_id(&*evicted.archive, evicted.unread.start).await.map_err(Refused::of_archive)?;
        Ok(found.filter(|found| evicted.unread.contains(&found.position.sequence)))
    }

    /// If NATS has evicted the message at the reader's position, fills `seen.message` from the archive.
    pub(super) async fn identify_evicted(&self, position: StreamPosition, seen: &mut Seen) -> Result<(), Refused> {
        if seen.message.is_none() && position.sequence > 0 {
            // Timestamps in the journal differ slightly from those in NATS, so only a fingerprint can show that this is
            // a different event.
            let is_conclusive = |found: &StreamPosition| {
                found.sequence == position.sequence && (position.fingerprint != 0 || found.is_same_message(position))
            };
            seen.message = self.evicted_position(position.sequence).await?.filter(is_conclusive);
        }
        Ok(())
    }

    /// Returns the first sequence whose message can be read. That is later than the floor if the outbox rows of the
    /// oldest events are already deleted, but the journal's cleanup has not raised the floor yet.
    pub(super) async fn beginning(&self, info: &StreamInfo) -> Result<u64, Refused> {
        let Some(mut evicted) = self.evicted_after(0).await? else { return Ok(info.first()) };
        // Usually the very first event still has its row, so the first query asks only for that one.
        let mut up_to = evicted.unread.start;
        while let Some(excerpt) = evicted.next(Detail::Headers, up_to).await? {
            up_to = u64::MAX;
            if let Some(message) = excerpt.messages.first() {
                return Ok(message.position.sequence);
            }
        }
        Ok(evicted.unread.end)
    }

    /// Returns the first retained sequence, as far as it matters to a reader at `after`. For a reader that keeps up,
    /// this never queries the archive.
    pub(super) async fn floor(&self, info: &StreamInfo, after: u64) -> Result<u64, Refused> {
        let first = info.first();
        // The store's first sequence is the answer if the reader needs nothing earlier, or the archive has nothing.
        if self.archive.as_ref().is_none_or(|shared| shared.floor.load(Relaxed).max(after + 1) >= first) {
            return Ok(first);
        }
        Ok(self.extent(info).await?.map_or(first, |extent| extent.absences.floor.min(first)))
    }

    /// Reads which sequences the archive covers, and caches its floor. Returns `None` if there is no archive, or if it
    /// describes an earlier stream of this name.
    pub(super) async fn extent(&self, info: &StreamInfo) -> Result<Option<Extent>, Refused> {
        let Some(shared) = &self.archive else { return Ok(None) };
        let extent = shared.archive.extent().await.map_err(Refused::of_archive)?;
        let extent = extent.filter(|extent| micros(&extent.history) == micros(&info.history()));
        shared.floor.fetch_max(extent.as_ref().map_or(0, |extent| extent.absences.floor), Relaxed);
        Ok(extent)
    }
}
