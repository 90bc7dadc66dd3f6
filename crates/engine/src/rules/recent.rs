//! Deduplicates events by id, over a sliding window of the most recent messages.

use std::collections::{BTreeSet, VecDeque};
use std::hash::{BuildHasher, RandomState};

/// The size of the deduplication window, in messages. A process that takes over a consumer rereads this many messages
/// without processing them.
pub const REMEMBERED: u64 = 10_000;

/// 128 bits of a hash with a secret key. It takes a quarter of the memory of an id, and two ids have the same one less
/// often than two random UUIDs are equal.
type Fingerprint = [u64; 2];

/// The ids of the last messages.
///
/// The ids are rebuilt from the stream itself, so they cost nothing in the database.
#[derive(Debug, Default)]
pub struct Recent {
    key: RandomState,
    order: VecDeque<Fingerprint>,
    ids: BTreeSet<Fingerprint>,
}

impl Recent {
    /// Adds an id. Returns false if it is known.
    pub fn insert(&mut self, id: &str) -> bool {
        let id = [0u8, 1].map(|half| self.key.hash_one((half, id)));
        if !self.ids.insert(id) {
            return false;
        }
        self.order.push_back(id);
        if self.order.len() as u64 > REMEMBERED
            && let Some(oldest) = self.order.pop_front()
        {
            self.ids.remove(&oldest);
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_is_known_until_as_many_others_have_come() {
        let mut recent = Recent::default();
        let id = |n: u64| n.to_string();
        assert!((0..REMEMBERED).all(|n| recent.insert(&id(n))));
        assert!(!recent.insert(&id(0)));
        assert!(recent.insert(&id(REMEMBERED)));
        assert!(recent.insert(&id(0)), "the oldest one is forgotten");
        assert_eq!(recent.ids.len() as u64, REMEMBERED);
    }
}
