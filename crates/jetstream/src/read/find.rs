//! Finds the stream sequence for a WAL position, a commit time or an event id, as `waljet seek` does.
//!
//! Events are stored in commit order, apart from a bounded reordering. So positions and times are found by binary
//! search, followed by a scan of the messages nearby. A *history* is a PostgreSQL cluster and timeline: LSNs are
//! comparable only within one, and a stream may hold several.

use std::ops::Range;

use futures_util::future::BoxFuture;
use waljet_event::{Lsn, Position, Timestamp, headers, pasted};
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint};
use waljet_pipeline::IdDigest;
use waljet_pipeline::locate::{Bound, EventSample, Locator};
use waljet_pipeline::read_back::MAX_REORDERING;
use waljet_stream::Message;
use waljet_stream::reader::{Bounds, Detail, Stream};

use crate::connect::stored::StoredHeaders;
use crate::error::EVENT_NOT_FOUND;

/// The position to search for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SeekTarget {
    /// Events that were committed at this LSN or position or later, and those of later histories.
    Lsn(Bound),
    /// Events that were committed at this time or later.
    Time(Timestamp),
}

/// The result of a search.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SeekResult {
    /// The sequence to start at: all events before it are before the searched position.
    pub sequence: u64,
    /// The position of the event at that sequence; `None` after the last event, and at another publisher's message.
    pub position: Option<Position>,
    /// When that event was committed.
    pub commit_time: Option<Timestamp>,
    /// The first sequence that the stream still has.
    pub first_sequence: u64,
    /// The last sequence of the stream.
    pub last_sequence: u64,
    /// How many messages between the two were removed.
    pub deleted: u64,
    /// The earliest commit LSN of all events at or past the sequence: later messages may contain events that were
    /// committed earlier.
    pub first_commit: Option<Lsn>,
    /// Whether events that the stream no longer has may be at or past the searched position, too.
    pub may_lack_earlier: bool,
    /// Whether the searched LSN is higher than that of every event.
    pub is_beyond_stream: bool,
}

/// Finds the first event at or past a position. Cancel safe.
///
/// # Errors
///
/// An LSN fits several histories, a position fits none, or a request failed.
pub fn find_commit(stream: &Stream, target: SeekTarget) -> BoxFuture<'_, Result<SeekResult, Fault>> {
    Box::pin(async move {
        let all = stream.bounds.sequences();
        let first = first_event(stream, stream.bounds.first).await?;
        // Events that the stream has removed may also be at or after the target. `ignores_removed_events` is set if
        // they do not matter: the target asks for the oldest stored event, or is later than the newest message.
        let (found, ignores_removed_events) = match target {
            SeekTarget::Lsn(bound) => {
                let is_first = first.is_some_and(|first| bound == Bound::Position(first.position));
                (locate(stream, bound, first).await?, is_first || bound == Bound::FIRST)
            }
            SeekTarget::Time(time) => {
                let events = first.map_or(all.end, |first| first.sequence)..all.end;
                let found = search(stream, events, &|event| event.commit_time < time, &mut drop).await?;
                (found, stream.bounds.last_at.is_some_and(|last| last < time))
            }
        };
        let is_at_beginning = first.is_none_or(|first| found.sequence <= first.sequence);
        Ok(SeekResult { may_lack_earlier: all.start > 1 && is_at_beginning && !ignores_removed_events, ..found })
    })
}

/// Like [`find_commit`] with a time, but the messages of another publisher on the same subjects count too, by the time
/// at which the stream stored them. They are the history from the relay that waljet has replaced.
///
/// # Errors
///
/// A request failed.
pub async fn find_time(stream: &Stream, time: Timestamp) -> Result<SeekResult, Fault> {
    let mut found = find_commit(stream, SeekTarget::Time(time)).await?;
    let start = stream.last_before(time).await? + 1;
    // Whatever the stream has removed before an older message is older still.
    found.may_lack_earlier &= start <= stream.bounds.first;
    let mut records = stream.records(start..found.sequence.max(start), Detail::Ids);
    while let Some(message) = records.next_message().await? {
        let own_headers = [headers::POSITION, headers::REPLAY, headers::MARKER_REASON];
        // A refill stores a message with its original time, so the times in this range are not all later.
        if message.position.stored_at >= time.0 && own_headers.iter().all(|name| message.headers.get(name).is_none()) {
            records.close().await;
            return Ok(SeekResult { sequence: message.position.sequence, position: None, commit_time: None, ..found });
        }
    }
    Ok(found)
}

/// Finds the event with this id. It reads all ids until it finds the event: a stream has no index of them.
///
/// # Errors
///
/// The stream does not have it, or a request failed.
pub async fn find_event(stream: &Stream, id: &str) -> Result<SeekResult, Fault> {
    // An id that was copied from a header may be an encoded word.
    let wanted: Vec<_> = pasted::spellings(&headers::decoded(id)).iter().map(|one| IdDigest::of(one)).collect();
    let mut records = stream.records(stream.bounds.sequences(), Detail::Ids);
    while let Some(message) = records.next_message().await? {
        let StoredHeaders { id, sequence, position, late, commit_time, .. } = headers_of(&message);
        if id.is_some_and(|id| wanted.contains(&id)) {
            records.close().await;
            return Ok(SeekResult { sequence, position: position.or(late), commit_time, ..at_end(stream) });
        }
    }
    let begin = command("seek --lsn 0/0 --consumer NAME");
    Err(Fault::new(EVENT_NOT_FOUND, format!("stream {:?} has no event {id:?}", stream.name()))
        .hint(hint!("if the event has expired, start at the oldest event in the stream: {}", begin)))
}

/// Finds the first event at or after `bound`. `next` is the stream's first event.
///
/// This searches each history in turn. The [`Locator`] then decides which history `bound` refers to. From each, it
/// needs only the first event, the last one, and those around `bound`.
async fn locate(stream: &Stream, bound: Bound, mut next: Option<EventSample>) -> Result<SeekResult, Fault> {
    let mut locator = Locator::new(bound);
    let mut results = Vec::new();
    let mut is_beyond_stream = true;
    while let Some(first) = next {
        let last = last_in_history(stream, first).await?;
        let history = first.position.history;
        let is_before = |event: EventSample| event.position.history != history || bound.is_after(&event.position);
        let mut observe = |event: EventSample| {
            if event.position.history == history {
                locator.add(event);
            }
        };
        observe(first);
        results.push(search(stream, first.sequence..last.sequence + 1, &is_before, &mut observe).await?);
        observe(last);
        is_beyond_stream &= last.position.commit_lsn < bound.lsn();
        next = first_event(stream, last.sequence + 1).await?;
    }
    let Some(next) = locator.locate()?.next else { return Ok(SeekResult { is_beyond_stream, ..at_end(stream) }) };
    // Usually one of the searches above has ended at the locator's sequence. Otherwise read the event there.
    match results.into_iter().find(|found| found.sequence == next) {
        Some(found) => Ok(found),
        None => search(stream, next..stream.bounds.last + 1, &|_| false, &mut drop).await,
    }
}

/// Reads the first event at or after the sequence `from`.
async fn first_event(stream: &Stream, from: u64) -> Result<Option<EventSample>, Fault> {
    read(stream, from..stream.bounds.last + 1, &mut |_| false).await
}

/// Finds the last event that has the history of `first`.
async fn last_in_history(stream: &Stream, first: EventSample) -> Result<EventSample, Fault> {
    let is_same_history = |event: EventSample| event.position.history == first.position.history;
    let end = stream.bounds.last + 1;
    // A binary search gets close to the end of the history. From there, scan until another history begins.
    let low =
        stream.last_where(first.sequence + 1..end, &|message| sample(message).is_some_and(is_same_history)).await?;
    let mut last = first;
    let mut needs_more = |event| {
        last = if is_same_history(event) { event } else { last };
        is_same_history(event)
    };
    read(stream, low..end, &mut needs_more).await?;
    Ok(last)
}

/// Finds, by binary search, the first event in `range` for which `is_before` is false. `observe` receives the events
/// around it.
async fn search(
    stream: &Stream,
    range: Range<u64>,
    is_before: &(dyn Fn(EventSample) -> bool + Sync),
    observe: &mut (dyn FnMut(EventSample) + Send),
) -> Result<SeekResult, Fault> {
    // A message without a position counts as past the target. That can only make the search end too early, which the
    // scan below corrects.
    let low = stream.last_where(range.clone(), &|message| sample(message).is_some_and(is_before)).await?;
    let mut found = at_end(stream);
    let mut needs_more = |event @ EventSample { sequence, position, commit_time }| {
        observe(event);
        if !is_before(event) {
            found.first_commit = found.first_commit.into_iter().chain([position.commit_lsn]).min();
            if found.position.is_none() {
                found = SeekResult { sequence, position: Some(position), commit_time: Some(commit_time), ..found };
            }
        }
        // Read `MAX_REORDERING` more messages after the result: events with earlier commits may be stored there.
        sequence < found.sequence + MAX_REORDERING as u64
    };
    let scan_start = low.saturating_sub(MAX_REORDERING as u64).max(range.start);
    read(stream, scan_start..range.end, &mut needs_more).await?;
    Ok(found)
}

/// Passes the events of a range to `needs_more` until it returns `false`, and returns the event at which it did.
async fn read(
    stream: &Stream,
    range: Range<u64>,
    needs_more: &mut (dyn FnMut(EventSample) -> bool + Send),
) -> Result<Option<EventSample>, Fault> {
    let mut records = stream.records(range, Detail::Ids);
    while let Some(message) = records.next_message().await? {
        if let Some(event) = sample(&message).filter(|event| !needs_more(*event)) {
            records.close().await;
            return Ok(Some(event));
        }
    }
    Ok(None)
}

/// Returns the position and commit time of a message that is stored in commit order. Replay copies and retried dead
/// letters are not.
fn sample(message: &Message) -> Option<EventSample> {
    let StoredHeaders { sequence, position, commit_time, .. } = headers_of(message);
    Some(EventSample {
        sequence,
        position: position?,
        commit_time: commit_time.unwrap_or(Timestamp(message.position.stored_at)),
    })
}

fn headers_of(message: &Message) -> StoredHeaders {
    StoredHeaders::new(message.position.sequence, |name| message.headers.get(name))
}

/// Returns the result for a position after the last event.
fn at_end(stream: &Stream) -> SeekResult {
    let Bounds { first, last, removed: deleted, .. } = stream.bounds;
    // Like NATS, report 0 as the first sequence of a stream that never had a message.
    let first_sequence = if last == 0 { 0 } else { first };
    SeekResult { sequence: last + 1, first_sequence, last_sequence: last, deleted, ..SeekResult::default() }
}
