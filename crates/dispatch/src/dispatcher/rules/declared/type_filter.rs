//! Filters the events of the stream by the consumer's declared types (its *subscription*), before they enter their
//! *lanes*, the FIFO queues of their aggregates.
//!
//! A worker can add a type at any time. An event is therefore filtered out only if it matches none of the types that
//! were read from the database **after** the event. Until then it is *undecided*, and so are the later events of its
//! aggregate.
//!
//! A database that was restored lacks the types that were declared after its backup, until a worker declares them
//! again. So the dispatcher decides about undecided events only after a worker has contacted it.
//!
//! A [backfill](super::backfills) delivers earlier events of a type. To preserve the order, its *barrier* holds later
//! events of that type here, together with the later events of their aggregates.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use waljet_engine::database::{
    CommitTime, EventDisposition, EventFacts, RelativePosition, Subscription, TypeRange, TypeState,
};
use waljet_engine::rules::{Arrived, KeyedScheduler, Read};
use waljet_event::matches_pattern;

use super::super::patterns::PatternIndex;

/// The maximum number and size of undecided events. The same limits apply to events that wait for a backfill.
const MAX_EVENTS: usize = 1_000;
const MAX_BYTES: usize = 4 << 20;

/// Buffers the events that were read from the stream but cannot enter their lanes yet.
#[derive(Debug)]
pub(in super::super) struct TypeFilter<M> {
    subscription: Arc<Subscription>,
    /// The patterns of the subscription, each with its index in the subscription's types.
    index: PatternIndex<usize>,
    undecided: EventBuffer<M>,
    barriers: Vec<BackfillBarrier>,
    /// Events blocked by a backfill. They precede the undecided events of their aggregates.
    held: EventBuffer<M>,
    /// The sequence of the last event that this owner has filtered out, or else the position at which it started.
    passed_to: u64,
    /// How many events were undecided when the current read of the declaration began. Only those may be filtered out.
    decidable: usize,
    /// Whether an event of a declared type is waiting behind an undecided event.
    delays_an_event: bool,
    /// A type for which only an operator can decide whether it covers an undecided event.
    unsure: Option<TypeRange>,
}

/// Blocks the events of a type after a sequence until the type's backfill has ended.
#[derive(Debug)]
pub(super) struct BackfillBarrier {
    pub(super) pattern: String,
    pub(super) after: u64,
    /// Events that the subscription covers are blocked if they were committed before this time.
    pub(super) before: Option<i64>,
    /// Whether events that would be filtered out are blocked, too.
    pub(super) includes_unwanted: bool,
}

/// Events that wait, each with the time of its commit.
#[derive(Debug)]
struct EventBuffer<M> {
    events: Vec<(Arrived<M>, CommitTime)>,
    keys: HashSet<Arc<str>>,
    bytes: usize,
}

impl<M> TypeFilter<M> {
    pub(super) fn new(subscription: Arc<Subscription>, barriers: Vec<BackfillBarrier>, passed_to: u64) -> Self {
        let index = PatternIndex::new(subscription.patterns().zip(0..));
        let (undecided, held) = (EventBuffer::new(), EventBuffer::new());
        Self {
            subscription,
            index,
            undecided,
            barriers,
            held,
            passed_to,
            decidable: 0,
            delays_an_event: false,
            unsure: None,
        }
    }

    pub(super) fn subscription(&self) -> &Arc<Subscription> {
        &self.subscription
    }

    /// Returns whether the subscription wants an event, and if not, why.
    pub(in super::super) fn classify(&self, event: &EventFacts<'_>) -> EventDisposition<'_> {
        let matching = || self.index.matching(event.kind).map(|index| &self.subscription.types[*index]);
        self.subscription.disposition_among(matching, event)
    }

    pub(super) fn has_type_for(&self, kind: &str) -> bool {
        self.index.matching(kind).next().is_some()
    }

    pub(super) fn has_pattern(&self, pattern: &str) -> bool {
        self.index.contains(pattern)
    }

    pub(in super::super) fn unsure_type(&self) -> Option<&TypeRange> {
        self.unsure.as_ref()
    }

    pub(super) fn passed_to(&self) -> u64 {
        self.passed_to
    }

    /// Returns the sequence up to which all events have been read, and none is still buffered here.
    pub(super) fn decided_to(&self, lanes: &KeyedScheduler<M>) -> u64 {
        let waiting = self.held.events.iter().chain(&self.undecided.events);
        waiting.map(|(arrived, _)| arrived.position.sequence.saturating_sub(1)).fold(lanes.last_read(), u64::min)
    }

    /// Returns the type of each buffered event that an automatic backfill could deliver, with the declared pattern.
    pub(super) fn recent_unwanted(&self) -> impl Iterator<Item = (&String, &Arc<str>)> {
        self.held.events.iter().chain(&self.undecided.events).flat_map(move |(arrived, committed)| {
            let event = EventFacts::of(arrived, *committed, RelativePosition::Ahead);
            let matching = self.index.matching(event.kind).map(move |index| &self.subscription.types[*index]);
            let could_deliver = move |own: &&TypeState| {
                own.may_backfill
                    && matches!(self.classify(&event), EventDisposition::TooOld(_))
                    && self.subscription.recent_window(&own.range).is_some_and(|recent| recent.covers(&event))
            };
            matching.filter(could_deliver).map(move |own| (&own.range.pattern, &arrived.kind))
        })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.undecided.events.is_empty() && self.held.events.is_empty()
    }

    pub(in super::super) fn is_full(&self) -> bool {
        self.undecided.is_full() || self.held.is_full()
    }

    pub(super) fn has_blocked_events(&self) -> bool {
        !self.held.events.is_empty()
    }

    /// Returns whether events behind a barrier may be the reason that nothing more is read.
    pub(super) fn is_barrier_blocking_reads(&self, lanes: &KeyedScheduler<M>) -> bool {
        self.held.is_full() || (lanes.is_full() && self.has_blocked_events())
    }

    /// Returns whether the types have to be read at once.
    pub(super) fn is_urgent(&self, lanes: &KeyedScheduler<M>) -> bool {
        self.delays_an_event || self.undecided.is_full() || (lanes.is_full() && !self.undecided.events.is_empty())
    }

    /// Accepts a message from the stream. If it is new, it enters its lane or is buffered here.
    pub(in super::super) fn read(
        &mut self,
        lanes: &mut KeyedScheduler<M>,
        arrived: Arrived<M>,
        committed: CommitTime,
    ) -> Read {
        let read = lanes.admit(&arrived);
        if read == Read::New {
            self.enqueue_or_buffer(lanes, arrived, committed);
        }
        read
    }

    /// Records that a read of the declaration begins. Its result decides only about the events buffered so far.
    pub(super) fn begin_refresh(&mut self) {
        self.decidable = self.undecided.events.len();
    }

    /// Applies the subscription that was read. Returns the patterns that were added too late for a filtered event.
    pub(super) fn apply_subscription(
        &mut self,
        lanes: &mut KeyedScheduler<M>,
        subscription: Arc<Subscription>,
        barriers: Vec<BackfillBarrier>,
    ) -> BTreeSet<String> {
        // The initial types are not reported as late: skipping older events is what the `start` option asked for.
        let oldest_start = subscription.types.iter().map(|own| own.range.since).min();
        let mut late_patterns = BTreeSet::new();
        // Start over with empty buffers, and pass each buffered event through the new subscription.
        let Self { undecided, held, decidable, .. } =
            std::mem::replace(self, Self::new(subscription, barriers, self.passed_to));
        for (arrived, committed) in held.events {
            self.enqueue_or_buffer(lanes, arrived, committed);
        }
        for (index, (arrived, committed)) in undecided.events.into_iter().enumerate() {
            let event = EventFacts::of(&arrived, committed, RelativePosition::Ahead);
            let decision = self.classify(&event);
            let is_unwanted = !matches!(decision, EventDisposition::Wanted | EventDisposition::Skipped(_));
            // An event is filtered out only if it was buffered before this read of the declaration began.
            if index >= decidable || !is_unwanted || self.is_held(&event, decision) {
                self.enqueue_or_buffer(lanes, arrived, committed);
                continue;
            }
            // The event is unwanted, so any type that matches it starts after it. If such a type is unsure (a restore
            // may have lost an earlier declaration of it), keep the event until an operator decides.
            let matching = || self.index.matching(event.kind).map(|index| &self.subscription.types[*index]);
            let unsure = matching().find(|own| own.is_unsure).map(|own| own.range.clone());
            if unsure.is_some() {
                self.unsure = unsure;
                self.enqueue_or_buffer(lanes, arrived, committed);
            } else {
                late_patterns.extend(
                    matching().filter(|own| Some(own.range.since) > oldest_start).map(|own| own.range.pattern.clone()),
                );
                self.passed_to = self.passed_to.max(event.sequence);
                lanes.pass_over(arrived.position);
            }
        }
        late_patterns
    }

    /// Discards an event that an operator has skipped. Any other enters its lane, unless it or an earlier event of its
    /// aggregate is undecided or blocked by a backfill.
    fn enqueue_or_buffer(&mut self, lanes: &mut KeyedScheduler<M>, arrived: Arrived<M>, committed: CommitTime) {
        let event = EventFacts::of(&arrived, committed, RelativePosition::Ahead);
        let (is_wanted, is_held) = match self.classify(&event) {
            EventDisposition::Skipped(skip) => return lanes.skip(arrived, &skip.history),
            decision => (matches!(decision, EventDisposition::Wanted), self.is_held(&event, decision)),
        };
        // An event that matches no type is not filtered out yet: a worker may just have declared its type.
        let is_undecided = !is_wanted && !is_held;
        if self.undecided.has_aggregate_of(&arrived) || is_undecided {
            self.delays_an_event |= is_wanted;
            self.undecided.push(arrived, committed);
        } else if is_held || self.held.has_aggregate_of(&arrived) {
            self.held.push(arrived, committed);
        } else {
            lanes.enqueue(arrived);
        }
    }

    /// Returns whether a backfill's barrier blocks an event.
    fn is_held(&self, event: &EventFacts<'_>, decision: EventDisposition<'_>) -> bool {
        let applies = |barrier: &&BackfillBarrier| {
            barrier.after < event.sequence && matches_pattern(&barrier.pattern, event.kind)
        };
        self.barriers.iter().filter(applies).any(|barrier| match decision {
            EventDisposition::Wanted => barrier.before.is_some_and(|before| event.time.at < before),
            _ => barrier.includes_unwanted,
        })
    }

    /// Panics unless the keys and bytes are those of the waiting events.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn check_invariants(&self) {
        for buffer in [&self.undecided, &self.held] {
            let events = || buffer.events.iter().map(|(arrived, _)| arrived);
            assert_eq!(buffer.keys, events().map(|arrived| arrived.key.clone()).collect(), "the keys in the filter");
            assert_eq!(buffer.bytes, events().map(|arrived| arrived.size).sum::<usize>(), "the bytes in the filter");
        }
    }
}

impl<M> EventBuffer<M> {
    fn new() -> Self {
        Self { events: Vec::new(), keys: HashSet::new(), bytes: 0 }
    }

    fn is_full(&self) -> bool {
        self.events.len() >= MAX_EVENTS || self.bytes >= MAX_BYTES
    }

    /// Returns whether the buffer has an event of the same aggregate as `arrived`.
    fn has_aggregate_of(&self, arrived: &Arrived<M>) -> bool {
        std::iter::once(&arrived.key).chain(&arrived.short_key).any(|key| self.keys.contains(key))
    }

    fn push(&mut self, arrived: Arrived<M>, committed: CommitTime) {
        self.keys.insert(arrived.key.clone());
        self.bytes += arrived.size;
        self.events.push((arrived, committed));
    }
}
