//! The read-back: before the sink resumes publishing at a WAL position, it reads the ids of the later events that the
//! stream already has. The relay skips those events, so deduplication does not depend on JetStream's duplicate window.
//! The *tail* is the relay's last event in the stream.
//!
//! An exponential search backwards from the tail, followed by a binary search, finds where to start reading:
//!
//! ```text
//!   first_seq …… probe ………… probe …… probe … tail        positions increase along the stream,
//!                  ▲ before `from`: start after it          except within a window
//!                  └─ headers of all messages from here to the tail ─► ids
//! ```
//!
//! In `lanes` mode, only the events of each key are in order, so up to a full window of later events may be stored
//! before an event. The read therefore starts one full window of the relay's events earlier, no matter how many
//! messages from other publishers are among them. In that mode, the read is needed even if the tail is before
//! `from`.

use std::cmp::{Ordering, Reverse};
use std::collections::{BinaryHeap, HashMap, HashSet, VecDeque};
use std::ops::{ControlFlow, RangeInclusive};

use tokio::time::Instant;
use waljet_event::{History, Position, SubjectSpace, Timestamp};
use waljet_fault::Fault;
use waljet_pipeline::dead_letter::LetterSearch;
use waljet_pipeline::{IdDigest, Missing, ReadBack, StoredEvent, StoredIds};
use waljet_stream::Message;

use crate::connect::api::{JetStreamApi, StreamInfo, nanos};
use crate::connect::stored;
use crate::options::StreamOptions;
use crate::options::{MAX_WINDOW, Matching};
use crate::read::scan::HeaderScan;
use crate::read::tail::{Tail, search};

/// The maximum number of ids that one read-back returns: 9 MB.
const MAX_IDS: usize = 1 << 18;

/// The maximum number of later events that may be stored before an event.
pub(crate) const MAX_REORDERING: usize = MAX_WINDOW;

/// What the sink already knows about the stream, which limits a read-back.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ReadBackScope {
    /// The last event that the stream is known to have acknowledged.
    pub(crate) known: Option<StoredEvent>,
    /// The lowest sequence to read. Older messages predate waljet's takeover of the stream.
    pub(crate) first: u64,
    /// Whether a message without a position is an event only if it has the event's subject.
    pub(crate) compares_subjects: bool,
    /// Whether later events may have overtaken the tail, as they can in `lanes` mode.
    pub(crate) may_be_reordered: bool,
}

/// Reads which events at or after `from` are stored, up to the tail, and reports whether any may have been removed.
///
/// # Errors
///
/// A request failed. The stream must then be read back again before anything is published.
pub(crate) async fn read_back(
    api: &JetStreamApi,
    stream: &str,
    space: &SubjectSpace,
    info: &StreamInfo,
    tail: &Tail,
    from: &Position,
    matching: Matching,
) -> Result<(StoredIds, ReadBack), Fault> {
    read_back_within(api, (stream, space), (info, tail), (from, matching), ReadBackScope::default()).await
}

/// Like [`read_back`], restricted by what the sink already knows about the stream.
pub(crate) async fn read_back_within(
    api: &JetStreamApi,
    (stream, space): (&str, &SubjectSpace),
    (info, tail): (&StreamInfo, &Tail),
    (from, matching): (&Position, Matching),
    scope: ReadBackScope,
) -> Result<(StoredIds, ReadBack), Fault> {
    let began = Instant::now();
    let mut scan = HeaderScan::new(api, stream, space, info);
    let first = info.state.first_seq.max(scope.first).max(1);
    let empty = || IdCollector { matching, ..IdCollector::new(*from) };
    let mut collected = empty();
    // Positions from another cluster or timeline are not comparable. In that case, the pipeline checks the tail first.
    if tail.position.is_some_and(|position| from.at_or_before(&position)) {
        collected = search_and_collect(&mut scan, (first, tail), empty, scope).await?;
    } else if let Some(history) = &tail.history {
        // The relay has no event in the stream yet, but a former publisher may have sent the same ids.
        for (id, id_with_subject) in &history.ids {
            let digest = if scope.compares_subjects { *id_with_subject } else { *id };
            collected.without_position.push_back((digest, false));
        }
    } else {
        // The tail is before `from`, so an event to publish is in the stream only if it has overtaken the tail. A higher
        // position on another timeline is that of an event which a restore has lost, and its id may have been reused.
        if let Some(Position { history, .. }) = tail.position.filter(|_| scope.may_be_reordered) {
            let empty = || IdCollector { only_history: Some(history), ..empty() };
            collected.ids = search_and_collect(&mut scan, (first, tail), empty, scope).await?.ids;
        }
        collected.before = tail.position.map(|_| tail.sequence);
        // A message with an id and an unreadable position may be an event of another version of the relay.
        if tail.marked > tail.sequence {
            collected.collect_range(&mut scan, (tail.sequence + 1).max(first)..=tail.marked, scope).await?;
        }
    }
    let missing = collected.missing(api, stream, info).await?;
    let complete_since = match missing {
        Some(Missing::Everything | Missing::Before(_)) => complete_since(api, stream, info).await?,
        _ => None,
    };
    let stored = if collected.is_full() { collected.into_partial() } else { collected.into_complete() };
    let read_back = ReadBack {
        messages: tail.messages_read + scan.messages(),
        found: stored.ids.len() as u64,
        took: began.elapsed(),
        missing,
        duplicate_window: nanos(info.config.duplicate_window),
        first_sequence: info.state.first_seq,
        complete_since,
        ..ReadBack::default()
    };
    tracing::debug!(%stream, to = tail.marked, complete = stored.through.is_none(), "stream read back");
    Ok((stored, read_back))
}

/// Searches for the events at or after the resume position, and collects their ids. `first` is the lowest sequence to
/// read, and `empty` returns a new collector for that position.
async fn search_and_collect(
    scan: &mut HeaderScan<'_>,
    (first, tail): (u64, &Tail),
    empty: impl Fn() -> IdCollector,
    scope: ReadBackScope,
) -> Result<IdCollector, Fault> {
    let mut collected = empty();
    // A message from another publisher has no position to guide the search. Normally it counts as before `from`; if
    // that makes the read start too late, the loop below corrects it. A catch-up, which matches events by id, usually
    // needs all events, so there it counts as after `from`.
    let (from, by_position) = (collected.from, collected.matching == Matching::Position);
    let before =
        |message: &stored::StoredHeaders| message.position.map_or(by_position, |found| !from.at_or_before(&found));
    let low = scan.find_lower_bound(first..=tail.sequence.max(first), before).await?;
    let mut lookback = MAX_REORDERING as u64;
    // Widen the range until it includes a full window of earlier events, or no events can precede it.
    loop {
        let start = low.saturating_sub(lookback).max(first);
        collected.collect_range(scan, start..=tail.marked, scope).await?;
        // A long run of foreign messages before the relay's first one predates waljet's takeover of the stream.
        let predates_relay = by_position
            && collected.leading_foreign >= search::LIMIT
            && scope.known.is_none_or(|known| start < known.sequence);
        if start == first || collected.earlier >= MAX_REORDERING || predates_relay {
            return Ok(collected);
        }
        collected = empty();
        lookback = lookback.saturating_mul(4);
    }
}

/// Returns when the stream stored its first message, if it has removed no later one.
async fn complete_since(api: &JetStreamApi, stream: &str, info: &StreamInfo) -> Result<Option<Timestamp>, Fault> {
    if info.state.messages == 0 || info.state.num_deleted > 0 {
        return Ok(None);
    }
    let first = api.head(stream, info.state.first_seq).await.map_err(|e| e.fault("read back the stream", stream))?;
    Ok(first.map(|first| Timestamp(Message::from(first).position.stored_at)))
}

/// Reads which copies (old events that a replay has published again) are stored after a sequence.
///
/// # Errors
///
/// A request failed. The stream must then be read back again before anything is published.
pub(crate) async fn read_copies(
    api: &JetStreamApi,
    stream: &str,
    space: &SubjectSpace,
    info: &StreamInfo,
    after: u64,
) -> Result<(StoredIds, ReadBack), Fault> {
    let began = Instant::now();
    let mut scan = HeaderScan::new(api, stream, space, info);
    let mut ids = HashSet::new();
    let mut on_message = |message: &stored::StoredHeaders| {
        ids.extend(message.copy);
        ControlFlow::Continue(())
    };
    scan.read_from(after + 1, &mut on_message).await?;
    let (messages, found) = (scan.messages(), ids.len() as u64);
    let read_back = ReadBack { messages, found, took: began.elapsed(), ..ReadBack::default() };
    Ok((StoredIds { ids, ..StoredIds::default() }, read_back))
}

/// Returns which of these ids are in messages after a sequence, with or without a position, each with its sequence.
pub(crate) async fn find_after(
    api: &JetStreamApi,
    StreamOptions { stream, subject_space: space, .. }: &StreamOptions,
    wanted: &HashSet<IdDigest>,
    sequence: u64,
) -> Result<HashMap<IdDigest, u64>, Fault> {
    let info = api.state(stream).await?;
    let mut ids = HashMap::new();
    let mut on_message = |message: &stored::StoredHeaders| {
        ids.extend(message.id.filter(|id| wanted.contains(id)).map(|id| (id, message.sequence)));
        if ids.len() == wanted.len() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    };
    HeaderScan::new(api, stream, space, &info).read_from(sequence + 1, &mut on_message).await?;
    Ok(ids)
}

/// Returns the position of the newest event with each of these ids, among the last [`MAX_IDS`] messages.
pub(crate) async fn find_recent(
    api: &JetStreamApi,
    StreamOptions { stream, subject_space: space, .. }: &StreamOptions,
    wanted: &HashSet<IdDigest>,
) -> Result<HashMap<IdDigest, Position>, Fault> {
    let info = api.state(stream).await?;
    let (mut scan, mut found) = (HeaderScan::new(api, stream, space, &info), HashMap::new());
    // The events are usually near the end, so the search begins with a short range.
    for messages in [MAX_IDS / 256, MAX_IDS / 16, MAX_IDS] {
        let mut on_message = |message: &stored::StoredHeaders| {
            found.extend(message.id.filter(|id| wanted.contains(id)).zip(message.position));
            ControlFlow::Continue(())
        };
        scan.read_from(info.state.last_seq.saturating_sub(messages as u64) + 1, &mut on_message).await?;
        if found.len() == wanted.len() {
            break;
        }
    }
    Ok(found)
}

/// Returns the numbers of those dead letters that the stream has, each with its sequence.
pub(crate) async fn find_dead_letters(
    api: &JetStreamApi,
    StreamOptions { stream, subject_space: space, .. }: &StreamOptions,
    search: &LetterSearch,
) -> Result<Vec<(u64, u64)>, Fault> {
    let info = api.state(stream).await?;
    let (first, last) = (info.state.first_seq.max(1), info.state.last_seq);
    let mut found = Vec::new();
    let Some(oldest) = search.oldest().filter(|_| first <= last) else { return Ok(found) };
    let mut scan = HeaderScan::new(api, stream, space, &info);
    // A dead letter is published after the events that were committed before it.
    let before =
        |message: &stored::StoredHeaders| message.position.is_some_and(|position| position.commit_lsn < oldest);
    let start =
        scan.find_lower_bound(first..=last, before).await?.saturating_sub(MAX_REORDERING as u64).clamp(first, last);
    let mut on_message = |message: &stored::StoredHeaders| {
        let commit = message.position.or(message.late).zip(message.commit_time);
        let number = commit.and_then(|(position, at)| search.number_of(message.id, position, at));
        found.extend(number.map(|number| (number, message.sequence)));
        ControlFlow::Continue(())
    };
    scan.read(start..=last, &mut on_message).await?;
    Ok(found)
}

/// Reads the events at or past `from` under all subjects, since the relay's subjects may have changed after it stored
/// them. Each digest includes the transaction, so only a relay whose ids collide within one transaction could match.
pub(crate) async fn read_any_subject(
    api: &JetStreamApi,
    (stream, info): (&str, &StreamInfo),
    range: RangeInclusive<u64>,
    from: &Position,
) -> Result<Vec<(IdDigest, Position)>, Fault> {
    let mut found = Vec::new();
    let mut on_message = |message: &stored::StoredHeaders| {
        let position = message.position.filter(|position| from.at_or_before(position));
        found.extend(message.id.zip(position).map(|(id, position)| (id.at(position.commit_lsn), position)));
        if found.len() < MAX_IDS { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
    };
    HeaderScan::of_all_subjects(api, stream, info).read(range, &mut on_message).await?;
    Ok(found)
}

/// Collects the ids of stored events, and tracks up to which position the collection is complete.
pub(crate) struct IdCollector {
    pub(crate) from: Position,
    matching: Matching,
    /// If set, the events of other clusters and timelines count as before `from`.
    only_history: Option<History>,
    max_ids: usize,
    max_reordering: usize,
    ids: HashSet<IdDigest>,
    /// The most recent ids without a usable position. The flag is `true` for messages from a relay, such as another
    /// version, and `false` for other publishers.
    without_position: VecDeque<(IdDigest, bool)>,
    /// Whether an id from a relay was dropped from `without_position` to stay within the limit.
    pub(crate) dropped_relay_ids: bool,
    /// A min-heap of the highest positions read, as many as may be out of order.
    latest: BinaryHeap<Reverse<ByPosition>>,
    /// The sequence of the last event before the position where publishing resumes.
    pub(crate) before: Option<u64>,
    /// The first event after the position where publishing resumes.
    pub(crate) first: Option<Position>,
    /// How many events before the resume position were read.
    earlier: usize,
    /// How many messages of other publishers were read before the first one of a relay.
    leading_foreign: u64,
    /// Whether any message from a relay or a replay has been read.
    has_relay_message: bool,
}

/// A position that is ordered by commit LSN and ordinal, for use in a heap.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ByPosition(Position);

impl Ord for ByPosition {
    fn cmp(&self, other: &Self) -> Ordering {
        (self.0.commit_lsn, self.0.ordinal).cmp(&(other.0.commit_lsn, other.0.ordinal))
    }
}

impl PartialOrd for ByPosition {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl IdCollector {
    pub(crate) fn new(from: Position) -> Self {
        Self {
            from,
            matching: Matching::Position,
            only_history: None,
            max_ids: MAX_IDS,
            max_reordering: MAX_REORDERING,
            ids: HashSet::new(),
            without_position: VecDeque::new(),
            dropped_relay_ids: false,
            latest: BinaryHeap::new(),
            before: None,
            first: None,
            earlier: 0,
            leading_foreign: 0,
            has_relay_message: false,
        }
    }

    /// Collects ids from a range of the stream, until the collection is full.
    async fn collect_range(
        &mut self,
        scan: &mut HeaderScan<'_>,
        range: RangeInclusive<u64>,
        scope: ReadBackScope,
    ) -> Result<(), Fault> {
        let mut on_message = |head| {
            let message = Message::from(head);
            let mut stored = stored::StoredHeaders::new(message.position.sequence, |name| message.headers.get(name));
            if stored.position.is_none() && !stored.unreadable {
                stored.id = stored.foreign_digest(&message.subject, scope.compares_subjects);
            }
            self.add_message(&stored);
            if self.is_full() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        scan.read_heads(range, &mut on_message).await
    }

    /// Adds one message. Events before the position where publishing resumes are only counted.
    pub(crate) fn add_message(&mut self, message: &stored::StoredHeaders) {
        self.has_relay_message |= message.position.is_some() || message.unreadable || message.copy.is_some();
        self.leading_foreign += u64::from(!self.has_relay_message);
        let Some(position) = message.position else {
            // During a catch-up, the stream is the only evidence that a dead letter was published.
            if self.matching == Matching::Id && message.late.is_some() {
                self.ids.extend(message.id);
                return;
            }
            self.without_position.extend(message.id.map(|id| (id, message.unreadable)));
            if self.without_position.len() > self.max_ids {
                self.dropped_relay_ids |= self.without_position.pop_front().is_some_and(|(_, is_of_relay)| is_of_relay);
            }
            return;
        };
        if position.at_or_before(&self.from) {
            self.before = Some(message.sequence);
        } else {
            self.first.get_or_insert(position);
        }
        if self.from.at_or_before(&position) && self.only_history.is_none_or(|history| history == position.history) {
            self.ids.extend(message.id.map(|id| match self.matching {
                // An event that a catch-up published from the table is matched by its id alone: if the slot sends it
                // again, it has another position.
                Matching::Position if position.is_from_table() => id,
                Matching::Position => id.at(position.commit_lsn),
                Matching::Id | Matching::Copies | Matching::AllCopies => id,
            }));
            self.latest.push(Reverse(ByPosition(position)));
            if self.latest.len() > self.max_reordering {
                self.latest.pop();
            }
        } else {
            self.earlier += 1;
        }
    }

    fn is_full(&self) -> bool {
        // If events are identified by their id, all ids are needed.
        self.matching == Matching::Position
            && self.ids.len() >= self.max_ids
            && self.latest.len() >= self.max_reordering
    }

    /// Returns the result after the whole range was read.
    fn into_complete(mut self) -> StoredIds {
        self.ids.extend(self.without_position.into_iter().map(|(id, _)| id));
        StoredIds { ids: self.ids, ..StoredIds::default() }
    }

    /// Returns the result after reading stopped early. An unread event may be stored after up to a window of later
    /// events. So the result is complete only up to the lowest of the highest positions read, which `latest` holds.
    fn into_partial(mut self) -> StoredIds {
        self.ids.extend(self.without_position.into_iter().map(|(id, _)| id));
        let through = self.latest.peek().map(|Reverse(ByPosition(position))| *position);
        StoredIds { ids: self.ids, through, ..StoredIds::default() }
    }
}

#[cfg(test)]
mod tests;
