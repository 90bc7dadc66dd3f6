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

use waljet_engine::database::DeclaredType;
use waljet_engine::rules::{Arrived, Flow, Read};
use waljet_event::matches_pattern;

use super::super::patterns::PatternIndex;

/// The most events that are undecided, and their bytes. As many can be held.
const MOST_EVENTS: usize = 1_000;
const MOST_BYTES: usize = 4 << 20;

/// The events between the stream and their lanes.
#[derive(Debug)]
pub(super) struct Intake<M> {
    types: Vec<DeclaredType>,
    /// Their patterns, each with the time from which it counts.
    index: PatternIndex<Option<i64>>,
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
    unsure: Option<DeclaredType>,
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
    events: Vec<(Arrived<M>, i64)>,
    keys: HashSet<Arc<str>>,
    bytes: usize,
}

impl<M> Intake<M> {
    pub(super) fn new(types: Vec<DeclaredType>, holds: Vec<Hold>, passed_to: u64) -> Self {
        let index = PatternIndex::new(types.iter().map(|declared| (&declared.pattern, declared.since)));
        let (undecided, held) = (Line::new(), Line::new());
        Self { types, index, undecided, holds, held, passed_to, asked: 0, delays_an_event: false, unsure: None }
    }

    pub(super) fn types(&self) -> &[DeclaredType] {
        &self.types
    }

    pub(super) fn has_pattern(&self, pattern: &str) -> bool {
        self.index.contains(pattern)
    }

    pub(super) fn unsure_type(&self) -> Option<&DeclaredType> {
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

    pub(super) fn is_full(&self) -> bool {
        self.undecided.is_full() || self.held.is_full()
    }

    /// Returns whether held events may be the reason that nothing more is read.
    pub(super) fn is_hold_in_the_way(&self, flow: &Flow<M>) -> bool {
        self.held.is_full() || (flow.is_full() && !self.held.events.is_empty())
    }

    /// Returns whether the types have to be read at once.
    pub(super) fn is_urgent(&self, flow: &Flow<M>) -> bool {
        self.delays_an_event || self.undecided.is_full() || (flow.is_full() && !self.undecided.events.is_empty())
    }

    pub(super) fn read(&mut self, flow: &mut Flow<M>, arrived: Arrived<M>, committed: i64) -> Read {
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
        types: Vec<DeclaredType>,
        holds: Vec<Hold>,
    ) -> BTreeSet<String> {
        // That the first types skip older events is what `start` has asked for.
        let oldest = types.iter().map(|declared| declared.since).min();
        let mut late = BTreeSet::new();
        let Self { undecided, held, asked, .. } = std::mem::replace(self, Self::new(types, holds, self.passed_to));
        for (arrived, committed) in held.events {
            self.enqueue_or_hold(flow, arrived, committed);
        }
        for (index, (arrived, committed)) in undecided.events.into_iter().enumerate() {
            let is_unwanted =
                index < asked && !self.is_wanted(&arrived.kind, committed) && !self.is_held(&arrived, committed);
            // An unwanted event can match a type only if it is older than that, which is rare.
            let is_too_old = is_unwanted && self.index.matching(&arrived.kind).next().is_some();
            let searched = if is_too_old { &self.types[..] } else { &[] };
            let matching = || searched.iter().filter(|declared| matches_pattern(&declared.pattern, &arrived.kind));
            if let Some(declared) = matching().find(|declared| declared.is_unsure) {
                self.unsure = Some(declared.clone());
                self.enqueue_or_hold(flow, arrived, committed);
            } else if is_unwanted {
                let added = matching().filter(|declared| Some(declared.since) > oldest);
                late.extend(added.map(|declared| declared.pattern.clone()));
                self.passed_to = self.passed_to.max(arrived.position.sequence);
                flow.pass_over(arrived.position);
            } else {
                self.enqueue_or_hold(flow, arrived, committed);
            }
        }
        late
    }

    fn enqueue_or_hold(&mut self, flow: &mut Flow<M>, arrived: Arrived<M>, committed: i64) {
        let is_wanted = self.is_wanted(&arrived.kind, committed);
        let is_held = self.is_held(&arrived, committed);
        if self.undecided.is_ahead_of(&arrived) || !(is_wanted || is_held) {
            self.delays_an_event |= is_wanted;
            self.undecided.push(arrived, committed);
        } else if is_held || self.held.is_ahead_of(&arrived) {
            self.held.push(arrived, committed);
        } else {
            flow.enqueue(arrived);
        }
    }

    fn is_held(&self, Arrived { position, kind, .. }: &Arrived<M>, committed: i64) -> bool {
        let mut holds =
            self.holds.iter().filter(|hold| hold.after < position.sequence && matches_pattern(&hold.pattern, kind));
        holds.any(
            |hold| if self.is_wanted(kind, committed) { Some(committed) < hold.before } else { hold.includes_unwanted },
        )
    }

    pub(super) fn is_wanted(&self, kind: &str, committed: i64) -> bool {
        self.index.matching(kind).any(|since| *since <= Some(committed))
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

    fn push(&mut self, arrived: Arrived<M>, committed: i64) {
        self.keys.insert(arrived.key.clone());
        self.bytes += arrived.size;
        self.events.push((arrived, committed));
    }
}
