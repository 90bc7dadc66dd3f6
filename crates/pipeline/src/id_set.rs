//! A set of event ids whose memory does not grow with the outbox table or the stream.

use std::collections::HashSet;

use crate::IdDigest;
use crate::id_map::IdMap;

/// The digests of any number of event ids. Once there are many, most of them are in temporary files.
#[derive(Clone, Debug, Default)]
pub struct IdSet {
    ids: IdMap<0>,
    /// The ids that were removed from the set, but are still in a file.
    removed: HashSet<IdDigest>,
}

impl IdSet {
    /// Adds an id.
    pub fn insert(&mut self, id: IdDigest) {
        if !self.removed.is_empty() {
            self.removed.remove(&id);
        }
        self.ids.insert(id, []);
    }

    /// Returns whether the set has an id.
    #[must_use]
    pub fn contains(&self, id: &IdDigest) -> bool {
        self.ids.get(id).is_some() && !self.removed.contains(id)
    }

    /// Removes an id, and returns whether the set had it. An id that is removed from a file takes memory.
    pub(crate) fn remove(&mut self, id: &IdDigest) -> bool {
        self.ids.remove_recent(id) | (self.contains(id) && self.removed.insert(*id))
    }

    /// Returns the number of ids. One that is added again after it has moved to a file may count twice.
    #[must_use]
    pub fn len(&self) -> usize {
        self.ids.len() - self.removed.len()
    }

    /// Returns whether the set has no id.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Returns each id once.
    pub fn iter(&self) -> impl Iterator<Item = IdDigest> {
        self.ids.iter().map(|(id, _)| id).filter(|id| !self.removed.contains(id))
    }
}

impl Extend<IdDigest> for IdSet {
    fn extend<I: IntoIterator<Item = IdDigest>>(&mut self, ids: I) {
        ids.into_iter().for_each(|id| self.insert(id));
    }
}

impl FromIterator<IdDigest> for IdSet {
    fn from_iter<I: IntoIterator<Item = IdDigest>>(ids: I) -> Self {
        let mut set = Self::default();
        set.extend(ids);
        set
    }
}

impl PartialEq for IdSet {
    fn eq(&self, other: &Self) -> bool {
        self.iter().all(|id| other.contains(&id)) && other.iter().all(|id| self.contains(&id))
    }
}

impl Eq for IdSet {}

/// What a catch-up (publishing missing events from the tables) knows about its rows, by the ids of their events.
#[derive(Debug, Default)]
pub struct KnownRows {
    /// The rows to skip, even if the stream lacks their events.
    pub(crate) settled: IdSet,
    /// The rows that are open dead letters. Events before these rows are published, and not parked behind them.
    pub(crate) dead_letters: HashSet<IdDigest>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_in_files_behave_like_those_in_memory() {
        let id = |number: u32| IdDigest::of(&number.to_string());
        let (mut random, mut set, mut model) = (fastrand::Rng::with_seed(1), IdSet::default(), HashSet::new());
        for step in 1..=20_000_u32 {
            let chosen = id(random.u32(..12_000));
            if random.u8(..10) == 0 {
                assert_eq!(set.remove(&chosen), model.remove(&chosen));
            } else {
                set.insert(chosen);
                model.insert(chosen);
            }
            if step.is_multiple_of(150) {
                set.ids.move_to_file().unwrap();
                assert!(set.len() >= model.len());
            }
        }
        assert!((0..13_000).map(id).all(|id| set.contains(&id) == model.contains(&id)));
        assert!(set.iter().collect::<HashSet<_>>() == model);
    }
}
