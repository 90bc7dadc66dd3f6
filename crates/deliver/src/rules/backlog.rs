//! The backlog of a target (a webhook endpoint): the events that it has not started on. The first ones are read ahead
//! into memory, and the rest is only a position in the stream.
//!
//! The *main reader* follows the stream for all targets, and the *head* is the last sequence that it has read. A target
//! that cannot buffer an event from the main reader falls *behind*, and gets its events later from *scans*, which
//! reread the stream page by page. Such a target has two positions: up to where it has buffered its events, and up to
//! where it has counted them for the status. Each page of a scan needs three calls, in this order:
//!
//! 1. [`Backlog::begin_page`] decides whether the page continues where the target stopped buffering events, or stopped
//!    counting them. It comes first, because the other two calls move these positions.
//! 2. [`Backlog::offer_event`] receives each matching event of the page, in stream order. At the first event that does
//!    not fit, the position stays before that event, and no later event is buffered. Counting continues.
//! 3. [`Backlog::end_page`] moves each position that is still active to the end of the page. It comes last, because
//!    only then is it known that the target has missed no event of the page. A page without matching events needs this
//!    call too, or the scan would read that page again.

use std::cell::LazyCell;
use std::collections::VecDeque;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::tail::Tail;
use super::{Sequence, TargetId, Time};

/// A message of the stream, and the targets that want it. `B` is the request body, and `F` the closure that builds it.
pub(crate) struct Matched<B, F> {
    pub(crate) sequence: Sequence,
    pub(crate) stored_at: Time,
    pub(crate) targets: Vec<TargetId>,
    /// The bytes of all bodies in memory right now.
    pub(crate) memory: usize,
    /// The event's body and summary, built only if a target has capacity for the event.
    pub(crate) arrival: LazyCell<Arrival<B>, F>,
}

/// An event in memory.
#[derive(Clone, Debug)]
pub(crate) struct Arrival<B> {
    pub(crate) summary: Arc<Summary>,
    /// The request body. If it is `None`, the event is read from the stream again when it is sent.
    pub(crate) body: Option<B>,
}

impl<B> Arrival<B> {
    pub(super) fn without_body(&self) -> Self {
        Self { summary: self.summary.clone(), body: None }
    }
}

/// The metadata of an event that is stored in its row. The strings are ASCII, so that a database in any encoding can
/// store them.
#[derive(Debug)]
pub(crate) struct Summary {
    pub(crate) sequence: Sequence,
    pub(crate) stored_at: Time,
    pub(crate) event_id: Box<str>,
    pub(crate) event_type: Box<str>,
    /// Aggregate type and id.
    pub(crate) key: Arc<str>,
    /// The memory that a request for the event needs.
    pub(crate) bytes: u32,
}

impl Summary {
    pub(super) fn position(&self) -> (Sequence, Time) {
        (self.sequence, self.stored_at)
    }
}

/// The position of a target that lags behind the main reader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Behind {
    /// The target's next events come after this sequence.
    pub(super) after: Sequence,
    /// A lower bound for the time at which those events were stored.
    pub(super) since: Option<Time>,
    /// The number of those events. It is only reported: no decision depends on it.
    events: u64,
    /// The sequence up to which the events were counted; `None` if the main reader counts them.
    pub(super) counted_to: Option<Sequence>,
}

/// What one target still does with the scan page that is being processed.
#[derive(Clone, Copy, Debug)]
pub(super) struct Visit {
    /// Whether the page's events are buffered. It turns false at the first event that does not fit.
    buffers: bool,
    /// Whether the page's events are added to `Behind::events`.
    counts: bool,
}

/// The first events in memory, and the position of the others.
#[derive(Debug)]
pub(super) struct Backlog<B> {
    /// Events that have just left the backlog, and have no row yet. The saved position stays before them.
    pub(super) tail: Tail,
    /// The events that were read ahead, in stream order.
    pub(super) ahead: VecDeque<Arrival<B>>,
    /// Where the remaining events begin; `None` if the target keeps up with the main reader.
    pub(super) behind: Option<Behind>,
}

impl<B> Backlog<B> {
    pub(super) fn new(behind: Option<Behind>) -> Self {
        Self { tail: Tail::default(), ahead: VecDeque::new(), behind }
    }

    pub(super) fn len(&self) -> u64 {
        self.ahead.len() as u64 + self.behind.map_or(0, |behind| behind.events)
    }

    /// Returns the position from which a process with nothing in memory would resume.
    pub(super) fn position(&self) -> Option<Behind> {
        let next = self.ahead.front().map(|next| next.summary.position());
        let Some((first, stored_at)) = self.tail.first().or(next) else { return self.behind };
        let events = self.tail.len() as u64 + self.len();
        let counted_to = self.behind.and_then(|behind| behind.counted_to);
        Some(Behind { after: first - 1, since: Some(stored_at), events, counted_to })
    }

    /// Keeps only the first `count` events in memory. The others are read from the stream again later.
    pub(super) fn keep_only(&mut self, count: usize) {
        // Treat the dropped events as a backlog of their own. Its position is where scans must resume.
        let rest = Self { ahead: self.ahead.split_off(count.min(self.ahead.len())), ..Self::new(self.behind) };
        self.behind = rest.position();
        self.ahead.shrink_to_fit();
    }

    /// Like [`Self::keep_only`], and also drops the bodies of the kept events. They are read again when they are sent.
    pub(super) fn free_memory(&mut self, keep: usize) {
        self.keep_only(keep);
        self.ahead.iter_mut().for_each(|arrival| arrival.body = None);
    }

    /// Drops the events in memory, and moves the position back to `after` or earlier, so that scans select and count
    /// the events up to `head` again.
    pub(super) fn rewind(&mut self, after: Sequence, head: Sequence) {
        self.tail.clear();
        self.keep_only(0);
        let after = self.behind.map_or(after, |behind| behind.after.min(after));
        self.behind = (after < head).then_some(Behind { after, since: None, events: 0, counted_to: Some(after) });
    }

    /// Notes an event from the main reader that does not fit into memory, and must be scanned for later.
    pub(super) fn miss(&mut self, sequence: Sequence, stored_at: Time) {
        let behind =
            self.behind.get_or_insert(Behind { after: sequence - 1, since: None, events: 0, counted_to: None });
        if behind.counted_to.is_none() {
            behind.count(stored_at);
        }
    }

    /// Begins a page that has all messages in `after + 1..=to`. Returns `None` if the page is of no use to this
    /// backlog.
    pub(super) fn begin_page(&self, after: Sequence, to: Sequence) -> Option<Visit> {
        let behind = self.behind?;
        // The page continues a position if it has the message that follows that position.
        let continued_positions = after..to;
        let buffers = continued_positions.contains(&behind.after);
        let counts = behind.counted_to.is_some_and(|counted| continued_positions.contains(&counted));
        (buffers || counts).then_some(Visit { buffers, counts })
    }

    /// Processes one event of a page. Returns whether the caller must add the event to `ahead`.
    pub(super) fn offer_event(
        &mut self,
        visit: &mut Visit,
        (sequence, stored_at): (Sequence, Time),
        capacity: usize,
    ) -> bool {
        let Some(behind) = &mut self.behind else { return false };
        if visit.counts && behind.counted_to.is_some_and(|counted| sequence > counted) {
            behind.count(stored_at);
        }
        if !visit.buffers || sequence <= behind.after {
            return false;
        }
        // The position moves to just before this event, where it stays if the event does not fit.
        behind.after = sequence - 1;
        behind.since = Some(stored_at);
        visit.buffers = self.ahead.len() < capacity;
        if visit.buffers {
            behind.events = behind.events.saturating_sub(1);
        }
        visit.buffers
    }

    /// Ends a page. Returns how many events were counted and are not in the stream any more.
    pub(super) fn end_page(&mut self, visit: Visit, to: Sequence, head: Sequence) -> u64 {
        let Some(behind) = &mut self.behind else { return 0 };
        if visit.counts {
            behind.counted_to = (to < head).then_some(to);
        }
        if visit.buffers {
            behind.after = to;
        }
        // A target that has reached the head has caught up, and `behind` is cleared. Each buffered event was subtracted
        // from `events`, so any that remain were counted earlier and have since left the stream.
        self.behind.take_if(|behind| behind.after >= head).map_or(0, |behind| behind.events)
    }
}

impl Behind {
    /// Merges this backlog and a later one into one description.
    pub(super) fn followed_by(self, later: Self) -> Self {
        let since = if self.events > 0 { self.since } else { later.since };
        Self { since, events: self.events + later.events, ..self }
    }

    fn count(&mut self, stored_at: Time) {
        if self.events == 0 {
            self.since = Some(stored_at);
        }
        self.events += 1;
    }
}
