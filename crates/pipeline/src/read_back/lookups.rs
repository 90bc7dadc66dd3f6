//! Searches the stream for particular messages: the copies of a replay, some ids, or dead letters.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use tokio::time::Instant;
use waljet_event::Position;
use waljet_fault::Fault;

use super::ReadBack;
use super::headers::StoredHeaders;
use super::reader::{HeaderReader, MAX_IDS, OnHeaders, StreamExtent, find_lower_bound};
use crate::dead_letter::LetterSearch;
use crate::{IdDigest, IdSet, StoredIds};

/// Reads which copies (old events that a replay has published again) are stored after a sequence.
///
/// # Errors
///
/// A request failed. The stream must then be read back again before anything is published.
pub async fn read_copies(reader: &mut impl HeaderReader, after: u64) -> Result<(StoredIds, ReadBack), Fault> {
    let (began, mut ids) = (Instant::now(), IdSet::default());
    let mut take = |message: &StoredHeaders, _: &str| {
        ids.extend(message.copy);
        ControlFlow::Continue(())
    };
    read_from(reader, after + 1, &mut take).await?;
    let (messages, found) = (reader.messages(), ids.len() as u64);
    let read_back = ReadBack { messages, found, took: began.elapsed(), ..ReadBack::default() };
    Ok((StoredIds { ids, ..StoredIds::default() }, read_back))
}

/// Returns which of these ids are in messages after a sequence, with or without a position, each with its sequence.
///
/// # Errors
///
/// A request failed.
#[allow(clippy::implicit_hasher, reason = "the ids come from `Sink::find`")]
pub async fn find_after(
    reader: &mut impl HeaderReader,
    wanted: &HashSet<IdDigest>,
    sequence: u64,
) -> Result<HashMap<IdDigest, u64>, Fault> {
    let mut ids = HashMap::new();
    let mut take = |message: &StoredHeaders, _: &str| {
        ids.extend(message.id.filter(|id| wanted.contains(id)).map(|id| (id, message.sequence)));
        if ids.len() == wanted.len() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    read_from(reader, sequence + 1, &mut take).await?;
    Ok(ids)
}

/// Returns the position of the newest event with each of these ids, among the last [`MAX_IDS`] messages.
///
/// # Errors
///
/// A request failed.
#[allow(clippy::implicit_hasher, reason = "the ids come from `Sink::find_recent`")]
pub async fn find_recent(
    reader: &mut impl HeaderReader,
    wanted: &HashSet<IdDigest>,
) -> Result<HashMap<IdDigest, Position>, Fault> {
    let (last, mut found) = (reader.extent().last, HashMap::new());
    // The events are usually near the end, so the search begins with a short range.
    for messages in [MAX_IDS / 256, MAX_IDS / 16, MAX_IDS] {
        let mut take = |message: &StoredHeaders, _: &str| {
            found.extend(message.id.filter(|id| wanted.contains(id)).zip(message.position));
            ControlFlow::Continue(())
        };
        read_from(reader, last.saturating_sub(messages as u64) + 1, &mut take).await?;
        if found.len() == wanted.len() {
            break;
        }
    }
    Ok(found)
}

/// Returns the numbers of those dead letters that the stream has, each with its sequence.
///
/// # Errors
///
/// A request failed.
pub async fn find_dead_letters(
    reader: &mut impl HeaderReader,
    search: &LetterSearch,
) -> Result<Vec<(u64, u64)>, Fault> {
    let StreamExtent { first, last, .. } = reader.extent();
    let mut found = Vec::new();
    let Some(oldest) = search.oldest().filter(|_| first.max(1) <= last) else { return Ok(found) };
    // A dead letter is published after the events that were committed before it.
    let is_before = |message: &StoredHeaders| message.position.is_some_and(|position| position.commit_lsn < oldest);
    let low = find_lower_bound(reader, first.max(1)..=last, is_before).await?;
    let start = low.saturating_sub(reader.limits().max_reordering as u64).max(1);
    let mut take = |message: &StoredHeaders, _: &str| {
        let commit = message.position.or(message.late).zip(message.commit_time);
        let number = commit.and_then(|(position, at)| search.number_of(message.id, position, at));
        found.extend(number.map(|number| (number, message.sequence)));
        ControlFlow::Continue(())
    };
    read_from(reader, start, &mut take).await?;
    Ok(found)
}

/// Reads all messages from a sequence on.
async fn read_from(reader: &mut impl HeaderReader, sequence: u64, take: &mut OnHeaders<'_>) -> Result<(), Fault> {
    let StreamExtent { first, last, .. } = reader.extent();
    let range = sequence.max(first)..=last;
    if range.is_empty() { Ok(()) } else { reader.read_headers(range, take).await }
}
