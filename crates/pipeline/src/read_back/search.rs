//! Decides which sequences a read-back reads: those from the [low watermark](super::LowWatermark) to the *tail*, the
//! relay's last event in the stream. After a clean stop, there are none.
//!
//! If there is no watermark, or it is far behind, a search by position finds a later start:
//!
//! ```text
//!   watermark …… probe ………… probe …… probe … tail        positions increase along the stream,
//!                  ▲ before `from`: start after it          except within a window
//!                  └─ headers of all messages from here to the tail ─► ids
//! ```
//!
//! Any earlier relay may have used `lanes` mode, in which up to a full window of later events is stored before an
//! event. In every mode, the same happens to an event that was on its way to the dead letters at a crash. So the read
//! starts one full window of the relay's events before the result of that search, no matter how many messages from
//! other publishers are among them, and also if the tail is before `from`.

use std::ops::{ControlFlow, RangeInclusive};

use tokio::time::Instant;
use waljet_event::{Lsn, Position};
use waljet_fault::Fault;

use super::collector::IdCollector;
use super::headers::StoredHeaders;
use super::reader::{HeaderReader, find_lower_bound};
use super::{LowWatermark, Matching, Missing, ReadBack};
use crate::{IdDigest, StoredEvent, StoredIds};

/// How many messages of other publishers are searched for the relay's events where none is known to exist. A command
/// reads at most 10,000, and needs a few for other purposes.
pub const FOREIGN_SEARCH_LIMIT: u64 = 9_800;

/// What a read-back looks for, and what the sink already knows about the stream.
#[derive(Clone, Copy, Debug, Default)]
pub struct ReadBackScope<'a> {
    /// The first position whose event is wanted. With the highest possible LSN, none is.
    pub from: Position,
    /// How events are recognized.
    pub matching: Matching,
    /// The relay's last event in the stream.
    pub tail: Option<StoredEvent>,
    /// The sequence of the last message that may contain an event: it has an id, but perhaps no readable position.
    pub last_candidate: u64,
    /// If the relay has no event in the stream: the ids in the newest messages of other publishers on its subjects,
    /// each alone and combined with its subject.
    pub foreign_ids: Option<&'a [(IdDigest, IdDigest)]>,
    /// The last event that the stream is known to have acknowledged.
    pub known: Option<StoredEvent>,
    /// The lowest sequence to read. Older messages predate waljet's takeover of the stream.
    pub first: u64,
    /// Whether a message without a position is an event only if it has the event's subject.
    pub compares_subjects: bool,
    /// The low watermark, if one is known for this stream.
    pub low_watermark: Option<LowWatermark>,
}

/// Reads which events at or after a position are stored, and reports whether any may have been removed.
///
/// # Errors
///
/// A request failed. The stream must then be read back again before anything is published.
pub async fn read_back(
    reader: &mut impl HeaderReader,
    scope: ReadBackScope<'_>,
) -> Result<(StoredIds, ReadBack), Fault> {
    let (began, extent) = (Instant::now(), reader.extent());
    let floor = scope.low_watermark.map(|watermark| watermark.sequence).filter(|sequence| *sequence <= extent.last);
    let first = extent.first.max(scope.first).max(1);
    let mut collected = IdCollector::new(scope.from, scope.matching, reader.limits());
    collected.floor = floor;
    let tail_sequence = scope.tail.map_or(0, |tail| tail.sequence);
    match (scope.tail, scope.foreign_ids) {
        (Some(tail), _) if floor < Some(tail.sequence) && scope.from.commit_lsn != Lsn(u64::MAX) => {
            // If the tail is before `from`, a wanted event can only have overtaken it. A higher position on another
            // timeline is then that of an event which a restore has lost, and its id may have been reused.
            collected.only_history = (!scope.from.at_or_before(&tail.position)).then_some(tail.position.history);
            collected = search_and_collect(reader, first.max(floor.unwrap_or(0) + 1), &collected, &scope).await?;
        }
        // The relay has no event in the stream yet, but a former publisher may have sent the same ids.
        (None, Some(foreign_ids)) => {
            for (id, id_with_subject) in foreign_ids {
                collected.add_foreign_id(if scope.compares_subjects { *id_with_subject } else { *id });
            }
        }
        // A message with an id and no readable position may be an event, too. The watermark says nothing about it.
        _ if scope.last_candidate > tail_sequence => {
            collect(reader, first.max(tail_sequence + 1)..=scope.last_candidate, &mut collected, &scope).await?;
        }
        _ => {}
    }
    let missing = collected.missing(extent, reader.last_deleted().await?, scope.tail.is_some());
    let stored_before = collected.end().filter(|_| missing.is_none());
    let complete_since = match missing {
        Some(Missing::Everything | Missing::Before(_)) => reader.complete_since().await?,
        _ => None,
    };
    let stored = collected.finish();
    let read_back = ReadBack {
        messages: reader.messages(),
        found: stored.ids.len() as u64,
        took: began.elapsed(),
        missing,
        first_sequence: extent.first,
        complete_since,
        stored_before,
        ..ReadBack::default()
    };
    Ok((stored, read_back))
}

/// Searches for the wanted events, and collects their ids in a copy of `empty`. `first` is the lowest sequence to read.
async fn search_and_collect(
    reader: &mut impl HeaderReader,
    first: u64,
    empty: &IdCollector,
    scope: &ReadBackScope<'_>,
) -> Result<IdCollector, Fault> {
    // A message from another publisher has no position to guide the search. Normally it counts as before `from`; if
    // that makes the read start too late, the loop below corrects it. A catch-up, which matches events by id, usually
    // needs all events, so there it counts as after `from`.
    let (from, by_position) = (scope.from, scope.matching == Matching::Position);
    let is_before = |message: &StoredHeaders| message.position.map_or(by_position, |found| !from.at_or_before(&found));
    let last = scope.tail.map_or(first, |tail| tail.sequence.max(first));
    let low = find_lower_bound(reader, first..=last, is_before).await?;
    let max_reordering = reader.limits().max_reordering;
    let mut lookback = max_reordering as u64;
    // Widen the range until it includes a full window of earlier events, or no events can precede it.
    loop {
        let (start, mut collected) = (low.saturating_sub(lookback).max(first), empty.clone());
        collect(reader, start..=scope.last_candidate, &mut collected, scope).await?;
        // A long run of foreign messages before the relay's first one predates waljet's takeover of the stream.
        let predates_relay = by_position
            && collected.leading_foreign >= FOREIGN_SEARCH_LIMIT
            && scope.known.is_none_or(|known| start < known.sequence);
        if start == first || collected.earlier >= max_reordering || predates_relay {
            collected.floor = collected.floor.map(|floor| if start == first { floor } else { start - 1 });
            return Ok(collected);
        }
        lookback = lookback.saturating_mul(4);
    }
}

/// Collects ids from a range of the stream, until the collection is full.
async fn collect(
    reader: &mut impl HeaderReader,
    range: RangeInclusive<u64>,
    collected: &mut IdCollector,
    scope: &ReadBackScope<'_>,
) -> Result<(), Fault> {
    let mut take = |message: &StoredHeaders, subject: &str| {
        if message.position.is_none() && !message.unreadable {
            let id = message.foreign_digest(subject, scope.compares_subjects);
            collected.add_message(&StoredHeaders { id, ..message.clone() });
        } else {
            collected.add_message(message);
        }
        if collected.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    reader.read_headers(range, &mut take).await
}
