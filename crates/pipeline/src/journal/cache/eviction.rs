//! FIFO eviction: removes the oldest messages of a stream that is a size-bounded cache, unless a reader needs one that
//! the database cannot provide. The database rebuilds a message from its outbox row and the *journal*, the index of
//! published events. The journal's *head* is its metadata, and its *floor* the first sequence that it covers.
//!
//! Eviction runs when the sink task asks for a *credit*: a number of bytes that it may publish.
//!
//! Only the sink task evicts, and only while nothing is in flight. So no eviction can happen between reading the stream
//! back and adding the evicted events to the result.

use std::ops::Range;
use std::sync::atomic::Ordering;

use tracing::debug;
use waljet_event::Timestamp;
use waljet_fault::Fault;

use super::{BlockerReason, Cache, CreditSource, EvictionBlocker, ReaderPosition};
use crate::journal::purge::Holds;
use crate::journal::{
    Call, EntryOrigin, Head, Journal, JournalReader, JournalStatus, Recorder, StreamState, removals, sequences,
};

/// The first message that must not be evicted.
struct EvictionLimit {
    sequence: u64,
    /// The reader that needs the message.
    holder: EvictionBlocker,
}

impl CreditSource for Recorder {
    fn credit(&self, now: Timestamp) -> Call<'_, u64> {
        Box::pin(async move {
            let Some(cache) = &self.cache else { return Ok(u64::MAX) };
            let has_evicted = cache.tolerate_permanent_fault(self.evict_until_capacity(cache, now).await)?;
            // After an eviction, check again even if the sink task is idle: a replay may be waiting for more space.
            cache.is_crowded.store(has_evicted == Some(true), Ordering::Relaxed);
            Ok(cache.capacity.credit())
        })
    }
}

impl Recorder {
    /// Evicts until the cache has capacity. Returns whether it evicted anything and now has enough.
    async fn evict_until_capacity(&self, cache: &Cache, now: Timestamp) -> Result<bool, Fault> {
        let mut has_evicted = false;
        while self.status() == JournalStatus::Indexed {
            // Record deletions first. After the eviction, readers would get a deleted message back from the journal.
            let state = self.reconcile_removals(now).await?;
            if cache.capacity.has_capacity(&state) {
                cache.report(None);
                return Ok(has_evicted);
            }
            let wanted = cache.capacity.wanted_first(&state);
            let Some(head) = self.head_if_complete(&state, wanted - 1).await? else {
                let holder =
                    EvictionBlocker { kind: "journal".to_owned(), name: String::new(), reason: BlockerReason::NoPage };
                cache.report((state.bytes > cache.capacity.0).then_some(holder));
                break;
            };
            // Evict up to `wanted`, but not past a message that a durable consumer or one of waljet's readers needs.
            let durable = self.held_by_durable(state.first..wanted).await?;
            let candidates = state.first..durable.as_ref().map_or(wanted, |limit| limit.sequence);
            let limit = cache.first_unevictable(&*self.journal, &head, candidates).await?.or(durable);
            let first = limit.as_ref().map_or(wanted, |limit| limit.sequence);
            if first == state.first {
                // Nothing can be evicted. Report the reader only if the cache has really exceeded its size.
                let is_over_capacity = state.bytes > cache.capacity.0;
                cache.report(limit.filter(|_| is_over_capacity).map(|limit| limit.holder));
                break;
            }
            // This is the first eviction. The NATS consumers that exist now could read all events, and need no warning.
            if state.first <= head.floor {
                cache.clients_known_until.store(now.0, Ordering::Relaxed);
            }
            cache.evicted_before.store(first, Ordering::Relaxed);
            self.stream.begin_at(first).await?;
            debug!(first, "the oldest messages of the built-in store are evicted");
            cache.has_warned.store(false, Ordering::Relaxed);
            has_evicted = true;
        }
        Ok(false)
    }

    /// Returns the first of these sequences that a durable consumer of NATS still needs, with that consumer.
    async fn held_by_durable(&self, candidates: Range<u64>) -> Result<Option<EvictionLimit>, Fault> {
        let holds = Holds::read(&*self.stream, Timestamp(i64::MIN)).await?;
        Ok(holds.slowest_first().first().filter(|hold| hold.sequence < candidates.end).map(|hold| {
            let (kind, name) = ("consumer".to_owned(), hold.consumer.clone());
            let holder = EvictionBlocker { kind, name, reason: BlockerReason::Durable };
            EvictionLimit { sequence: candidates.start.max(hold.sequence), holder }
        }))
    }

    /// Writes the journal up to a sequence, and returns its head if no page is missing.
    async fn head_if_complete(&self, state: &StreamState, last: u64) -> Result<Option<Head>, Fault> {
        self.write_up_to(last).await?;
        match self.journal.last_missing(last).await? {
            None => removals::head_of(&*self.journal, state).await,
            Some(_) => Ok(None),
        }
    }
}

impl Cache {
    /// Returns the first of these sequences that a reader needs and cannot get from the database: it reads only the
    /// stream, or the message is a replayed copy, or it has no row.
    async fn first_unevictable(
        &self,
        journal: &dyn Journal,
        head: &Head,
        candidates: Range<u64>,
    ) -> Result<Option<EvictionLimit>, Fault> {
        let readers = self.readers().await?;
        let next_of = |reader: &ReaderPosition| candidates.start.max(reader.done_to.saturating_add(1));
        let held_by = |reader: &ReaderPosition| {
            if reader.reads_only_stream {
                return Some(held(next_of(reader), reader, BlockerReason::NoDispatcher));
            }
            // The database cannot rebuild the copies of a replay, so keep the next one that this reader accepts.
            let accepted = reader.replays.iter().filter_map(|replay| head.copies.get(replay));
            let copy = accepted.filter_map(|copies| sequences::next(copies, next_of(reader))).min()?;
            Some(held(copy, reader, BlockerReason::Replay))
        };
        let first = readers
            .iter()
            .filter_map(held_by)
            .filter(|limit| limit.sequence < candidates.end)
            .min_by_key(|limit| limit.sequence);
        let Some(slowest) = readers.iter().min() else { return Ok(None) };
        // Before that limit, each message that the slowest reader has yet to read must have a row.
        let unread = next_of(slowest).max(head.floor)..first.as_ref().map_or(candidates.end, |limit| limit.sequence);
        let without_row = self.first_without_row(journal, head, unread).await?;
        Ok(without_row.map(|at| held(at, slowest, BlockerReason::NoRow)).or(first))
    }

    /// Finds the first of these sequences whose message the database cannot rebuild, because it has no row or came from
    /// another publisher.
    async fn first_without_row(
        &self,
        journal: &dyn Journal,
        head: &Head,
        candidates: Range<u64>,
    ) -> Result<Option<u64>, Fault> {
        let mut reader = JournalReader::new(journal, None, candidates.start..=candidates.end - 1);
        let mut from = candidates.start;
        while let Some(entries) = reader.next_entries().await? {
            let has_rows = self.database.has_rows(&entries).await?;
            let mut rebuildable = Vec::new();
            // A dead letter needs no row: its store keeps it, with any edits, for as long as the journal has it.
            let kept =
                entries.iter().zip(has_rows).filter(|(entry, has_row)| *has_row || entry.origin != EntryOrigin::Row);
            sequences::extend(&mut rebuildable, kept.map(|(entry, _)| entry.sequence));
            let not_rebuildable = sequences::without(&[from..=reader.reached()], &rebuildable);
            if let Some(first) = sequences::without(&not_rebuildable, &head.deleted).first() {
                return Ok(Some(*first.start()));
            }
            from = reader.reached() + 1;
        }
        Ok(None)
    }
}

fn held(sequence: u64, reader: &ReaderPosition, reason: BlockerReason) -> EvictionLimit {
    let holder = EvictionBlocker { kind: reader.kind.clone(), name: reader.name.clone(), reason };
    EvictionLimit { sequence, holder }
}
