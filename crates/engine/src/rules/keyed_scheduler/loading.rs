//! Loads stored events from the database back into memory, in batches that fit the memory limit. The scheduler stores
//! an event if it has to wait for a retry, or if memory is short.
//!
//! A key (an aggregate) is *held* while it has stored events. A load has three steps: the key is queued in [`Loads`],
//! `next_load` builds one command for many keys, and `on_loaded` turns each key's result into its *lane*, the queue of
//! its events in memory.
//!
//! A lane waits in a run queue, in which its *rank* decides when it is served. A key in the *backlog* already has a
//! rank although its events are only in the database. It is loaded only shortly before it is served (a *prefetch*).

use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;

use super::super::lane::{Item, Lane};
use super::super::{EventLocation, Loaded, QueueId, QueuePosition, RetryState, StoredEvent};
use super::{KeyedScheduler, MemoryUsage, StorageCommand, passed_aggregate};

/// The maximum number of keys that one load takes from each of `Loads::needed` and `Loads::due`, and the maximum number
/// of events that it reads for one key.
const MAX_KEYS_PER_LOAD: usize = 100;
const MAX_LOAD_DEPTH: usize = 20;

/// Why the events of a key are loaded. The reason decides the rank of the key's lane.
#[derive(Debug)]
pub(super) enum LoadReason {
    /// The key's previous events are done.
    Next,
    /// The database reports that the key's first event is due.
    Due,
    /// The key waits at this position of this queue, and will be served soon.
    Prefetch(QueueId, QueuePosition),
}

/// The keys whose events are to be loaded.
#[derive(Debug, Default)]
pub(super) struct Loads {
    /// The keys that continue with their next events, or are prefetched.
    pub(super) needed: VecDeque<(Arc<str>, LoadReason)>,
    /// The keys that the database reported as due. After a takeover, this is the whole backlog, so the separate list
    /// keeps it from delaying `needed`.
    due: VecDeque<Arc<str>>,
    /// The keys of the last [`StorageCommand::Load`].
    requested: Vec<(Arc<str>, LoadReason)>,
    /// The average size of the events that were loaded last.
    pub(super) usual_size: usize,
}

impl Loads {
    pub(super) fn is_empty(&self) -> bool {
        self.needed.is_empty() && self.due.is_empty()
    }

    /// Returns the keys that wait for a load, or are being loaded.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.needed.iter().chain(&self.requested).map(|(key, _)| key).chain(&self.due)
    }
}

impl<M> KeyedScheduler<M> {
    /// Notes that a stored event of a key is due, or that an operator wants it retried. One call is enough.
    pub fn mark_due(&mut self, key: &Arc<str>) {
        if self.lanes.contains_key(key) {
            return;
        }
        let entry = self.held.entry(key.clone());
        // Reuse the map's key, so that both share one allocation.
        let key = entry.key().clone();
        let held = entry.or_default();
        if !held.loading && !held.is_in_backlog {
            held.loading = true;
            self.loads.due.push_back(key);
        }
    }

    /// Continues with the stored events of a key, if it has any.
    pub(super) fn load_next(&mut self, key: &Arc<str>) {
        if !self.lanes.contains_key(key) {
            self.load(key, LoadReason::Next);
        }
    }

    /// Queues a held key for a load, unless one is pending. A key in the backlog is loaded only for a prefetch, and a
    /// prefetch loads only keys in the backlog.
    pub(super) fn load(&mut self, key: &Arc<str>, reason: LoadReason) {
        let is_prefetch = matches!(reason, LoadReason::Prefetch(..));
        if let Some(held) = self.held.get_mut(key).filter(|held| !held.loading && held.is_in_backlog == is_prefetch) {
            held.loading = true;
            self.loads.needed.push_back((key.clone(), reason));
        }
    }

    /// Returns the command for the next batch of keys, if any wait and memory is free.
    pub(super) fn next_load(&mut self) -> Option<StorageCommand<M>> {
        if self.loads.is_empty() || !self.can_load() {
            return None;
        }
        let total_capacity = self.load_capacity().events;
        let capacity = total_capacity - self.loaded.events;
        // If more keys wait in the database than events fit into memory, loading many events for each key is wasted:
        // they would be evicted again before they could start.
        let keys_in_database = self.waiting.len() + self.loads.due.len() - self.ready.len();
        let is_crowded = keys_in_database >= total_capacity;
        let max_depth = if !is_crowded {
            MAX_LOAD_DEPTH
        } else if self.loads.due.is_empty() {
            // The type of the second event says in which queue the lane waits next. Loading it now saves a query when
            // the first is done.
            2
        } else {
            // After a takeover, most keys are loaded only to find their queue.
            1
        };
        let Loads { needed, due, requested, .. } = &mut self.loads;
        let needed_keys = needed.len().min(MAX_KEYS_PER_LOAD).min(capacity);
        requested.extend(needed.drain(..needed_keys));
        let due_keys = due.len().min(MAX_KEYS_PER_LOAD).min(capacity - requested.len());
        requested.extend(due.drain(..due_keys).map(|key| (key, LoadReason::Due)));
        // The depth is the number of events that are read for each key.
        let depth = (capacity / requested.len()).min(max_depth);
        Some(StorageCommand::Load { keys: requested.iter().map(|(key, _)| key.clone()).collect(), depth })
    }

    /// Accepts the results for the first keys of [`StorageCommand::Load`]. The other keys did not fit into the byte
    /// limit, and are requested again.
    pub fn on_loaded(&mut self, results: Vec<Loaded<M>>) {
        self.has_changed = true;
        let mut requested = take(&mut self.loads.requested).into_iter();
        let before = self.loaded;
        for (loaded, (key, reason)) in results.into_iter().zip(&mut requested) {
            self.apply_loaded(&key, &reason, loaded);
        }
        for remaining in requested.rev() {
            match remaining {
                (key, LoadReason::Due) => self.loads.due.push_front(key),
                needed => self.loads.needed.push_front(needed),
            }
        }
        if let Some(size) = (self.loaded.bytes - before.bytes).checked_div(self.loaded.events - before.events) {
            self.loads.usual_size = size;
        }
    }

    /// Applies the result for one key: makes a ready lane of its events, or stops holding the key if it has none.
    fn apply_loaded(&mut self, key: &Arc<str>, reason: &LoadReason, loaded: Loaded<M>) {
        let Some(held) = self.held.get_mut(key) else { return };
        held.loading = false;
        // The load found no rows only because the key's events are still being written. Load it again afterwards.
        if matches!(loaded, Loaded::Nothing) && held.unstored > 0 {
            // A key in the backlog is requested again when its queue reaches it.
            held.load_again = !held.is_in_backlog;
            return;
        }
        if let LoadReason::Prefetch(queue, position) = reason {
            held.is_in_backlog = false;
            self.waiting.remove(queue, position);
        }
        // The first event gets a transaction of its own if it needed one before it was stored, or if it is a dead
        // letter that later events have passed.
        let was_single = take(&mut held.is_single) || passed_aggregate(key).is_some();
        match loaded {
            Loaded::Blocked => {}
            Loaded::Nothing => drop(self.held.remove(key)),
            Loaded::Events(events) => {
                // A prefetched key keeps its rank. Due events that no handler has had yet go ahead of the events from
                // the stream, because they are older. All others go to the end of the queue.
                let mut lane = Lane::new(match reason {
                    LoadReason::Prefetch(_, position) => position.turn,
                    LoadReason::Due if events.iter().all(|event| !event.record.is_retry()) => self.queue_order.early(),
                    LoadReason::Due | LoadReason::Next => self.queue_order.last(),
                });
                lane.events.extend(events.into_iter().map(item_of));
                lane.events.iter_mut().take(1).for_each(|first| first.is_single |= was_single);
                let amount = MemoryUsage::of_stored(&lane.events);
                self.events += amount.events;
                self.bytes += amount.bytes;
                self.loaded += amount;
                self.lanes.insert(key.clone(), lane);
                self.make_ready(key);
            }
        }
    }
}

fn item_of<M>(StoredEvent { row, record, kind, tenant, size, message }: StoredEvent<M>) -> Item<M> {
    let untried = Item::new(EventLocation::Stored(row), kind, tenant, size, message);
    Item { tries: RetryState::stored(record), is_single: record.attempts > 0, ..untried }
}
