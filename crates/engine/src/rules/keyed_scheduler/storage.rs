//! Spills events to the database, so that the consumer's position can advance while they wait for a retry.
//!
//! `spill_lane` queues the events of a *lane* (the FIFO queue of one key, an aggregate) for storing, `next_command`
//! batches them, and `on_stored` lets the position pass them. A key is *held* while it has stored events.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use waljet_event::{Timestamp, matches_pattern};

use super::super::lane::Item;
use super::super::{EventLocation, EventToStore, RetryUpdate};
use super::{KeyedScheduler, MemoryUsage};

/// The maximum number of events, and of bytes, in one batch.
const MAX_BATCH_EVENTS: usize = 500;
const MAX_BATCH_BYTES: usize = 4 << 20;

/// A request from the scheduler to the database. Commands must run in order.
#[derive(Debug)]
pub enum StorageCommand<M> {
    /// Store these events, except those that are finished. Then call [`KeyedScheduler::on_stored`].
    Store(Vec<EventToStore<M>>),
    /// Record that the stored event with this row and key is tried again later.
    Postpone(i64, Arc<str>, RetryUpdate),
    /// Read up to `depth` of the first stored events of each key. Pass the result to [`KeyedScheduler::on_loaded`].
    Load {
        /// The keys, with the most urgent one first.
        keys: Vec<Arc<str>>,
        /// The maximum number of events for one key.
        depth: usize,
    },
    /// Delete a stored event whose type was dropped.
    Delete(i64),
    /// Make the events that wait for a worker due now.
    Wake,
    /// Make failed events due now, as [`RetryRecord::bring_forward`](super::super::RetryRecord::bring_forward) does.
    RetryEarly(EarlyRetry),
}

impl<M> StorageCommand<M> {
    /// Returns the retry states that the command writes, each with its key.
    pub(crate) fn retry_updates(&self) -> Vec<(&Arc<str>, &RetryUpdate)> {
        match self {
            Self::Store(events) => {
                events.iter().filter_map(|event| Some((&event.key, event.tried.as_ref()?))).collect()
            }
            Self::Postpone(_, key, tried) => vec![(key, tried)],
            Self::Load { .. } | Self::Delete(_) | Self::Wake | Self::RetryEarly(_) => Vec::new(),
        }
    }

    /// Sets the date from which the times of the command's failed attempts are measured.
    pub(crate) fn set_epoch(&mut self, epoch: Timestamp) {
        let set_on = |tried: &mut RetryUpdate| tried.last_tries.iter_mut().for_each(|history| history.epoch = epoch);
        match self {
            Self::Store(events) => events.iter_mut().filter_map(|event| event.tried.as_mut()).for_each(set_on),
            Self::Postpone(.., tried) => set_on(tried),
            Self::Load { .. } | Self::Delete(_) | Self::Wake | Self::RetryEarly(_) => {}
        }
    }
}

/// Selects the failed events that are retried before their backoff has expired.
#[derive(Clone, Debug)]
pub struct EarlyRetry {
    /// The patterns of the types to retry.
    pub types: Vec<String>,
    /// The patterns of the types that are left out, because their handlers have a `backoff`.
    pub except: Vec<String>,
    /// Whether the reason is that a handler's circuit breaker has closed.
    pub is_after_outage: bool,
}

impl EarlyRetry {
    /// Returns whether the events of a type are selected.
    pub fn includes(&self, kind: &str) -> bool {
        let matches = |pattern: &String| matches_pattern(pattern, kind);
        self.types.iter().any(matches) && !self.except.iter().any(matches)
    }
}

impl<M> KeyedScheduler<M> {
    /// Returns whether any event may be waiting for its next attempt.
    pub fn may_have_failed(&self) -> bool {
        self.has_stored() || !self.paused.is_empty()
    }

    /// Discards the first event of a ready lane without processing it.
    pub fn discard_first(&mut self, key: &Arc<str>) {
        if let Some(EventLocation::Stored(row)) = self.first(key).map(|first| first.location) {
            self.commands.push_back(StorageCommand::Delete(row));
        }
        self.remove_first(key, 1);
    }

    /// Returns the approximate number of stored events.
    pub fn stored_events(&self) -> usize {
        self.stored_events
    }

    /// Corrects the number of stored events from a row count. The scheduler's own count misses changes by former owners
    /// and operators.
    pub fn set_stored_count(&mut self, rows: usize) {
        self.stored_events = rows + self.to_store.len() + self.storing.len();
    }

    /// Returns whether [`KeyedScheduler::next_command`] has something to write.
    pub(crate) fn has_writes(&self) -> bool {
        !self.to_store.is_empty() || !self.commands.is_empty()
    }

    /// Returns the next command for the database.
    pub fn next_command(&mut self) -> Option<StorageCommand<M>> {
        // Alternate between stores and other commands, so that neither starves: another command goes first if the last
        // one was a store, or if nothing can be stored now. Loads come after the queued commands, because a load must
        // see their changes.
        let can_store = !self.to_store.is_empty() && self.storing.is_empty();
        if (take(&mut self.was_last_command_store) || !can_store)
            && let Some(command) = self.commands.pop_front().or_else(|| self.next_load())
        {
            return Some(command);
        }
        self.was_last_command_store = can_store;
        can_store.then(|| self.next_store())
    }

    /// Takes the next batch from `to_store`, and remembers it in `storing` until the database confirms it.
    fn next_store(&mut self) -> StorageCommand<M> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(event) = self.to_store.pop_front() {
            bytes += event.size;
            self.storing.push((event.position.sequence, event.skipped.is_none().then(|| event.key.clone())));
            batch.push(event);
            if batch.len() >= MAX_BATCH_EVENTS || bytes >= MAX_BATCH_BYTES {
                break;
            }
        }
        self.events -= batch.len();
        self.bytes -= bytes;
        StorageCommand::Store(batch)
    }

    /// Records that the events of the last [`StorageCommand::Store`] are in the database.
    pub fn on_stored(&mut self) {
        self.has_changed = true;
        for (sequence, key) in take(&mut self.storing) {
            self.window.finish(sequence);
            let Some(key) = key else { continue };
            let Some(held) = self.held.get_mut(&key) else { continue };
            held.unstored = held.unstored.saturating_sub(1);
            if take(&mut held.load_again) {
                self.load_next(&key);
            }
        }
    }

    /// Moves a lane to the database. Its first event is retried after the delay `next`, or becomes a dead letter if
    /// `next` is `None`.
    pub(super) fn spill_lane(&mut self, key: &Arc<str>, next: Option<Duration>) {
        self.spill_lane_with_key(None, key, next);
    }

    /// Like [`Self::spill_lane`], but the first event can get a [key of its own](super::passing).
    pub(super) fn spill_lane_with_key(&mut self, own_key: Option<Arc<str>>, key: &Arc<str>, next: Option<Duration>) {
        self.make_idle(key);
        let Some(mut lane) = self.lanes.remove(key) else { return };
        let held = self.held.entry(key.clone()).or_default();
        // Only the first event has been tried. The loop takes its retry state, and leaves `None` for the others.
        let mut tried = lane.events.front_mut().map(|first| RetryUpdate {
            record: first.tries.record,
            next,
            reason: first.reason.take(),
            last_tries: first.last_tries.take(),
            own_key,
        });
        self.loaded -= MemoryUsage::of_stored(&lane.events);
        for Item { location, size, message, .. } in lane.events {
            match location {
                EventLocation::Stream(position) => {
                    held.unstored += 1;
                    self.stored_events += 1;
                    let (key, tried) = (key.clone(), tried.take());
                    self.to_store.push_back(EventToStore { position, key, size, message, tried, skipped: None });
                }
                // An event that was loaded still has its row. Only the first one needs an update.
                EventLocation::Stored(row) => {
                    self.events -= 1;
                    self.bytes -= size;
                    self.commands.extend(tried.take().map(|tried| StorageCommand::Postpone(row, key.clone(), tried)));
                }
            }
        }
    }
}
