//! Turns the headers that a read-back reads into the set of stored events, and finds out whether that set is complete.

use std::cmp::{Ordering, Reverse};
use std::collections::{BinaryHeap, VecDeque};

use waljet_event::{History, Position};

use super::headers::StoredHeaders;
use super::reader::{MAX_IDS, ReadLimits, StreamExtent};
use super::watermark::after;
use super::{Matching, Missing};
use crate::{IdDigest, IdSet, StoredIds};

/// Collects the ids of stored events, and tracks up to which position the collection is complete.
#[derive(Clone)]
pub(super) struct IdCollector {
    from: Position,
    matching: Matching,
    /// If set, the events of other clusters and timelines count as before `from`.
    pub(super) only_history: Option<History>,
    max_ids: usize,
    max_without_position: usize,
    max_reordering: usize,
    pub(super) ids: IdSet,
    /// The most recent ids without a usable position. The flag is `true` for messages from a relay, such as another
    /// version, and `false` for other publishers.
    without_position: VecDeque<(IdDigest, bool)>,
    /// Whether an id from a relay was dropped from `without_position` to stay within the limit.
    dropped_relay_ids: bool,
    /// A min-heap of the highest positions read, as many as may be out of order.
    latest: BinaryHeap<Reverse<ByPosition>>,
    /// The sequence of the last event before the position where publishing resumes.
    pub(super) before: Option<u64>,
    /// A sequence up to which no wanted event was ever stored, in whichever order the events are.
    pub(super) floor: Option<u64>,
    /// The position after the latest event that was read.
    end: Position,
    /// The first event after the position where publishing resumes.
    first: Option<Position>,
    /// How many events before the resume position were read.
    pub(super) earlier: usize,
    /// How many messages of other publishers were read before the first one of a relay.
    pub(super) leading_foreign: u64,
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
    pub(super) fn new(from: Position, matching: Matching, ReadLimits { max_ids, max_reordering }: ReadLimits) -> Self {
        Self {
            from,
            matching,
            only_history: None,
            max_ids,
            max_without_position: MAX_IDS,
            max_reordering,
            ids: IdSet::default(),
            without_position: VecDeque::new(),
            dropped_relay_ids: false,
            latest: BinaryHeap::new(),
            before: None,
            floor: None,
            end: from,
            first: None,
            earlier: 0,
            leading_foreign: 0,
            has_relay_message: false,
        }
    }

    /// Adds the id in a message of another publisher.
    pub(super) fn add_foreign_id(&mut self, id: IdDigest) {
        self.without_position.push_back((id, false));
    }

    /// Adds one message. Events before the position where publishing resumes are only counted.
    pub(super) fn add_message(&mut self, message: &StoredHeaders) {
        self.has_relay_message |= message.position.is_some() || message.unreadable || message.copy.is_some();
        self.leading_foreign += u64::from(!self.has_relay_message);
        if let Some(position) = message.position.or(message.late).filter(|position| self.end.at_or_before(position)) {
            self.end = after(position);
        }
        let Some(position) = message.position else {
            // During a catch-up, the stream is the only evidence that a dead letter was published.
            if self.matching == Matching::Id && message.late.is_some() {
                self.ids.extend(message.id);
                return;
            }
            self.without_position.extend(message.id.map(|id| (id, message.unreadable)));
            if self.without_position.len() > self.max_without_position {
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

    pub(super) fn is_full(&self) -> bool {
        // If events are identified by their id, all ids are needed.
        self.matching == Matching::Position
            && self.ids.len() >= self.max_ids
            && self.latest.len() >= self.max_reordering
    }

    /// Returns why the result is incomplete, if a wanted event may have been stored and then removed.
    pub(super) fn missing(&self, extent: StreamExtent, last_deleted: u64, has_tail: bool) -> Option<Missing> {
        // Without a watermark, only the last earlier event shows where the wanted ones begin.
        let floor = self.floor.or(self.before);
        let lacks_oldest = extent.has_removed_oldest && floor.is_none_or(|floor| floor + 1 < extent.first);
        let lacks_others = last_deleted > floor.unwrap_or(0);
        match self.first {
            _ if self.dropped_relay_ids => Some(Missing::Unplaced),
            _ if !lacks_oldest && !lacks_others => None,
            _ if !has_tail => Some(Missing::Everything),
            Some(first) if !lacks_others && self.before.is_none() => Some(Missing::Before(first)),
            _ => Some(Missing::Between),
        }
    }

    /// Returns the position after all events that were read, unless there may be others: reading has stopped early, or
    /// a message without a position may contain one.
    pub(super) fn end(&self) -> Option<Position> {
        (!self.is_full() && self.without_position.is_empty()).then_some(self.end)
    }

    /// Returns the result. If reading has stopped early, an unread event may be stored after up to a window of later
    /// events. So the result is then complete only up to the lowest of the highest positions read.
    pub(super) fn finish(mut self) -> StoredIds {
        let through = self.latest.peek().filter(|_| self.is_full()).map(|Reverse(ByPosition(position))| *position);
        self.ids.extend(self.without_position.into_iter().map(|(id, _)| id));
        StoredIds { ids: self.ids, through, ..StoredIds::default() }
    }
}

#[cfg(test)]
mod tests;
