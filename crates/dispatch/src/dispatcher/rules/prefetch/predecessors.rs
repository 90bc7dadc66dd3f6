//! Tracks, for each event that the lookahead scan (a second reader, ahead of the main one) finds, the earlier events of
//! the same aggregate that the main reader has not read yet.
//!
//! The dispatcher moves a backlog into the database only to reach a later event that could start. An event cannot start
//! before these *predecessors* are done, so it is worth reaching only if their handlers are free too. For that, it is
//! enough to know their types.
//!
//! The cache is bounded, and an evicted predecessor counts as absent. That can move events into the database
//! needlessly, but never blocks one.

use std::collections::HashMap;
use std::mem::take;
use std::sync::Arc;

use super::super::handler::stable_hash;

/// The cache keeps between this many and twice as many aggregates, in two generations. That takes about 5 MiB.
const AGGREGATES_PER_GENERATION: usize = 50_000;

/// A set of types, with a bit for each of the first 64 that the lookahead scan has seen.
pub(super) type Kinds = u64;

/// The earlier events of an aggregate that have other types than the event itself.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Predecessors {
    /// The types of these events, and the sequence of the latest one.
    kinds: Kinds,
    last_sequence: u64,
}

impl Predecessors {
    /// Returns the types of the predecessors, or the empty set if all of them have been read.
    pub(super) fn unread_kinds(self, last_read: u64) -> Kinds {
        if self.last_sequence > last_read { self.kinds } else { 0 }
    }
}

/// The last event that the lookahead scan has seen of an aggregate.
#[derive(Clone, Copy, Debug)]
struct LastEvent {
    sequence: u64,
    kind: Kinds,
    predecessors: Predecessors,
}

/// The aggregates that the lookahead scan has seen, by the hashes of their keys.
#[derive(Debug, Default)]
pub(super) struct Aggregates {
    /// The type that each bit of `Kinds` stands for.
    kinds: Vec<Arc<str>>,
    /// The two generations of the cache. When `newer` is full, it replaces `older`.
    newer: HashMap<u64, LastEvent>,
    older: HashMap<u64, LastEvent>,
}

impl Aggregates {
    /// Records the next event, and returns its predecessors. `last_read` is the position of the main reader.
    pub(super) fn add(&mut self, key: &str, kind: &Arc<str>, sequence: u64, last_read: u64) -> Predecessors {
        let (key, kind) = (stable_hash(key), self.bit_of(kind));
        let predecessors = match self.newer.get(&key).or_else(|| self.older.get(&key)) {
            None => Predecessors::default(),
            Some(last) if last.kind == kind => last.predecessors,
            // The previous event and its unread predecessors, without the event's own type.
            Some(last) => Predecessors {
                kinds: (last.predecessors.unread_kinds(last_read) | last.kind) & !kind,
                last_sequence: last.sequence,
            },
        };
        if self.newer.len() >= AGGREGATES_PER_GENERATION {
            self.older = take(&mut self.newer);
        }
        self.newer.insert(key, LastEvent { sequence, kind, predecessors });
        predecessors
    }

    /// Returns the types of a set.
    pub(super) fn names(&self, kinds: Kinds) -> impl Iterator<Item = &Arc<str>> {
        self.kinds.iter().enumerate().filter(move |(bit, _)| kinds & (1 << bit) != 0).map(|(_, name)| name)
    }

    /// Returns the bit of a type, and assigns one to a new type. Returns 0 if all 64 are taken.
    fn bit_of(&mut self, kind: &Arc<str>) -> Kinds {
        if self.kinds.len() < Kinds::BITS as usize && !self.kinds.contains(kind) {
            self.kinds.push(kind.clone());
        }
        self.kinds.iter().position(|known| known == kind).map_or(0, |bit| 1 << bit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Only the first 64 of 70 types get a bit. An aggregate is remembered for one generation, but not for two.
    #[test]
    fn beyond_the_bounds_of_types_and_aggregates_an_event_has_no_predecessors() {
        let mut aggregates = Aggregates::default();
        let mut add = |key: usize, kind: usize| aggregates.add(&key.to_string(), &kind.to_string().into(), 1, 0).kinds;
        (0..70).for_each(|number| _ = add(number, number));
        assert_eq!((add(63, 0), add(64, 0)), (1 << 63, 0));
        (100..AGGREGATES_PER_GENERATION + 100).for_each(|key| _ = add(key, 0));
        assert_eq!(add(1, 0), 1 << 1);
        (AGGREGATES_PER_GENERATION..2 * AGGREGATES_PER_GENERATION + 100).for_each(|key| _ = add(key, 0));
        assert_eq!(add(2, 0), 0);
    }
}
