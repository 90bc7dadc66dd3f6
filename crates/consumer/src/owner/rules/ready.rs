//! The lanes whose first event can start.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

/// A queue for each type of event, so that a type that nobody can take now is not in the way of the others.
#[derive(Debug, Default)]
pub(super) struct Ready {
    /// Each key has its turn among the keys of all queues. No queue is empty.
    queues: BTreeMap<Arc<str>, VecDeque<(u64, Arc<str>)>>,
    turns: u64,
}

impl Ready {
    pub(super) fn is_empty(&self) -> bool {
        self.queues.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.queues.values().map(VecDeque::len).sum()
    }

    pub(super) fn push(&mut self, kind: &Arc<str>, key: Arc<str>) {
        self.turns += 1;
        self.queues.entry(kind.clone()).or_default().push_back((self.turns, key));
    }

    /// Returns the types, beginning with the one that has waited longest.
    pub(super) fn kinds(&self) -> Vec<Arc<str>> {
        let mut queues: Vec<_> = self.queues.iter().collect();
        queues.sort_unstable_by_key(|(_, queue)| queue.front().map(|(turn, _)| *turn));
        queues.into_iter().map(|(kind, _)| kind.clone()).collect()
    }

    /// Returns the key that has waited longest.
    pub(super) fn first(&self) -> Option<&Arc<str>> {
        self.queues.values().filter_map(VecDeque::front).min_by_key(|(turn, _)| *turn).map(|(_, key)| key)
    }

    pub(super) fn get(&self, kind: &str, index: usize) -> Option<&Arc<str>> {
        self.queues.get(kind)?.get(index).map(|(_, key)| key)
    }

    pub(super) fn remove(&mut self, kind: &str, key: &str) {
        let Some(queue) = self.queues.get_mut(kind) else { return };
        if let Some(index) = queue.iter().position(|(_, found)| **found == *key) {
            queue.remove(index);
        }
        if queue.is_empty() {
            self.queues.remove(kind);
        }
    }
}
