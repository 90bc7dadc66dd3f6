//! Which events of the stream are for a declared consumer.
//!
//! A worker can add a type at any time. So an event is passed over only if it is not among the types that were read
//! from the database **after** the event. Until then it is undecided, and so are the later events of its aggregate.
//!
//! A database that was restored lacks the types that were declared after its backup, until a worker declares them
//! again. So the dispatcher asks about undecided events only after it has heard of a worker.
//!
//! A [backfill](super::backfills) can also hold events back here, again with the later events of their aggregates.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;

use waljet_engine::database::{CommitTime, EventFacts, Place, Subscription, TypeRange, Verdict};
use waljet_engine::rules::{Arrived, Flow, Read};
use waljet_event::matches_pattern;

use super::super::patterns::PatternIndex;

/// The most events that are undecided, and their bytes. As many can be held.
const MOST_EVENTS: usize = 1_000;
const MOST_BYTES: usize = 4 << 20;

/// The events between the stream and their lanes.
#[derive(Debug)]
pub(in super::super) struct Intake<M> {
    subscription: Arc<Subscription>,
    /// The patterns of its types, each with its index among them.
    index: PatternIndex<usize>,
    undecided: Line<M>,
    holds: Vec<Hold>,
    /// These come before the undecided events of their aggregates.
    held: Line<M>,
    /// The last event that this owner has passed over, or else the position at which it began.
    passed_to: u64,
    /// How many were undecided when the database was asked.
    asked: usize,
    /// Whether an event of a declared type is among them.
    delays_an_event: bool,
    /// The type of an undecided event about which only a person can decide.
    unsure: Option<TypeRange>,
}

/// The events of a type after a sequence, which wait for its backfill.
#[derive(Debug)]
pub(super) struct Hold {
    pub(super) pattern: String,
    pub(super) after: u64,
    /// Those that count wait if they were committed before this time.
    pub(super) before: Option<i64>,
    /// Whether those wait that would be passed over.
    pub(super) includes_unwanted: bool,
}

/// Events that wait, each with the time of its commit.
#[derive(Debug)]
struct Line<M> {
    events: Vec<(Arrived<M>, CommitTime)>,
    keys: HashSet<Arc<str>>,
    bytes: usize,
}

impl<M> Intake<M> {
    pub(super) fn new(subscription: Arc<Subscription>, holds: Vec<Hold>, passed_to: u64) -> Self {
        let index = PatternIndex::new(subscription.patterns().zip(0..));
        let (undecided, held) = (Line::new(), Line::new());
        Self { subscription, index, undecided, holds, held, passed_to, asked: 0, delays_an_event: false, unsure: None }
    }

    pub(super) fn subscription(&self) -> &Arc<Subscription> {
        &self.subscription
    }

    pub(in super::super) fn verdict(&self, event: &EventFacts<'_>) -> Verdict<'_> {
        let matching = || self.index.matching(event.kind).map(|index| &self.subscription.types[*index]);
        self.subscription.verdict_among(matching, event)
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

    /// Returns a sequence up to which no event waits here, or is still to be read.
    pub(super) fn decided_to(&self, flow: &Flow<M>) -> u64 {
        let waiting = self.held.events.iter().chain(&self.undecided.events);
        waiting.map(|(arrived, _)| arrived.position.sequence.saturating_sub(1)).fold(flow.last_read(), u64::min)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.undecided.events.is_empty() && self.held.events.is_empty()
    }

    pub(in super::super) fn is_full(&self) -> bool {
        self.undecided.is_full() || self.held.is_full()
    }

    pub(super) fn holds_events(&self) -> bool {
        !self.held.events.is_empty()
    }

    /// Returns whether held events may be the reason that nothing more is read.
    pub(super) fn is_hold_in_the_way(&self, flow: &Flow<M>) -> bool {
        self.held.is_full() || (flow.is_full() && self.holds_events())
    }

    /// Returns whether the types have to be read at once.
    pub(super) fn is_urgent(&self, flow: &Flow<M>) -> bool {
        self.delays_an_event || self.undecided.is_full() || (flow.is_full() && !self.undecided.events.is_empty())
    }

    pub(in super::super) fn read(&mut self, flow: &mut Flow<M>, arrived: Arrived<M>, committed: CommitTime) -> Read {
        let read = flow.admit(&arrived);
        if read == Read::New {
            self.enqueue_or_hold(flow, arrived, committed);
        }
        read
    }

    /// The database is asked for the types now.
    pub(super) fn ask(&mut self) {
        self.asked = self.undecided.events.len();
    }

    /// Takes its answer. Returns the patterns that were added too late for an event that is passed over.
    pub(super) fn decide(
        &mut self,
        flow: &mut Flow<M>,
        answer: Arc<Subscription>,
        holds: Vec<Hold>,
    ) -> BTreeSet<String> {
        // That the first types skip older events is what `start` has asked for.
        let oldest = answer.types.iter().map(|own| own.range.since).min();
        let mut late = BTreeSet::new();
        let Self { undecided, held, asked, .. } = std::mem::replace(self, Self::new(answer, holds, self.passed_to));
        for (arrived, committed) in held.events {
            self.enqueue_or_hold(flow, arrived, committed);
        }
        for (index, (arrived, committed)) in undecided.events.into_iter().enumerate() {
            let event = EventFacts::of(&arrived, committed, Place::Ahead);
            let verdict = self.verdict(&event);
            let is_unwanted = !matches!(verdict, Verdict::Wanted | Verdict::Skipped(_));
            if index >= asked || !is_unwanted || self.is_held(&event, verdict) {
                self.enqueue_or_hold(flow, arrived, committed);
                continue;
            }
            // An unwanted event is older than all types that match it.
            let matching = || self.index.matching(event.kind).map(|index| &self.subscription.types[*index]);
            let unsure = matching().find(|own| own.is_unsure).map(|own| own.range.clone());
            if unsure.is_some() {
                self.unsure = unsure;
                self.enqueue_or_hold(flow, arrived, committed);
            } else {
                late.extend(
                    matching().filter(|own| Some(own.range.since) > oldest).map(|own| own.range.pattern.clone()),
                );
                self.passed_to = self.passed_to.max(event.sequence);
                flow.pass_over(arrived.position);
            }
        }
        late
    }

    fn enqueue_or_hold(&mut self, flow: &mut Flow<M>, arrived: Arrived<M>, committed: CommitTime) {
        let event = EventFacts::of(&arrived, committed, Place::Ahead);
        let (is_wanted, is_held) = match self.verdict(&event) {
            Verdict::Skipped(skip) => return flow.skip(arrived, &skip.history),
            verdict => (matches!(verdict, Verdict::Wanted), self.is_held(&event, verdict)),
        };
        if self.undecided.is_ahead_of(&arrived) || !(is_wanted || is_held) {
            self.delays_an_event |= is_wanted;
            self.undecided.push(arrived, committed);
        } else if is_held || self.held.is_ahead_of(&arrived) {
            self.held.push(arrived, committed);
        } else {
            flow.enqueue(arrived);
        }
    }

    fn is_held(&self, event: &EventFacts<'_>, verdict: Verdict<'_>) -> bool {
        let applies = |hold: &&Hold| hold.after < event.sequence && matches_pattern(&hold.pattern, event.kind);
        self.holds.iter().filter(applies).any(|hold| match verdict {
            Verdict::Wanted => Some(event.time.at) < hold.before,
            _ => hold.includes_unwanted,
        })
    }

    /// Panics unless the keys and bytes are those of the waiting events.
    #[cfg(any(test, feature = "fuzzing"))]
    pub(super) fn check_invariants(&self) {
        for line in [&self.undecided, &self.held] {
            let events = || line.events.iter().map(|(arrived, _)| arrived);
            assert_eq!(line.keys, events().map(|arrived| arrived.key.clone()).collect(), "the keys in the intake");
            assert_eq!(line.bytes, events().map(|arrived| arrived.size).sum::<usize>(), "the bytes in the intake");
        }
    }
}

impl<M> Line<M> {
    fn new() -> Self {
        Self { events: Vec::new(), keys: HashSet::new(), bytes: 0 }
    }

    fn is_full(&self) -> bool {
        self.events.len() >= MOST_EVENTS || self.bytes >= MOST_BYTES
    }

    /// Returns whether it has an event of the same aggregate.
    fn is_ahead_of(&self, arrived: &Arrived<M>) -> bool {
        std::iter::once(&arrived.key).chain(&arrived.short_key).any(|key| self.keys.contains(key))
    }

    fn push(&mut self, arrived: Arrived<M>, committed: CommitTime) {
        self.keys.insert(arrived.key.clone());
        self.bytes += arrived.size;
        self.events.push((arrived, committed));
    }
}
