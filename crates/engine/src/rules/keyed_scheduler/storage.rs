//! Spills waiting events from memory to PostgreSQL.
//!
//! A consumer's position in the NATS stream cannot advance past an unfinished event, and the events of one key (an
//! aggregate) must run in order. So when an event has to wait for long, its whole *lane*, the in-memory FIFO queue of
//! its key, is moved to the database. The key is then *held*: its later events must go through the database too.
//!
//! The scheduler does no I/O itself. A spill has three steps:
//!
//! 1. `spill_lane` moves the lane's events to the `to_store` queue.
//! 2. `next_command` moves a batch from `to_store` to `storing`, and returns it as a [`StorageCommand`].
//! 3. The caller runs that command and then calls `on_stored`, which lets the position advance past the batch.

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

/// An event of the batch that the database is writing.
#[derive(Debug)]
pub(super) struct StoringEvent {
    pub(super) sequence: u64,
    /// The key whose later events wait for this event. `None` if an operator has skipped the event: it is then stored
    /// as discarded, and blocks nothing.
    pub(super) blocked_key: Option<Arc<str>>,
}

/// A request from the scheduler to the database. Commands must run in order.
#[derive(Debug)]
pub enum StorageCommand<M> {
    /// Store these events, except those that are finished. Then call [`KeyedScheduler::on_stored`].
    Store(Vec<EventToStore<M>>),
    /// Update the retry state of an event that already has a row. The fields are its row number, key and new state.
    Postpone(i64, Arc<str>, RetryUpdate),
    /// Read the oldest stored events of each key. Pass the result to [`KeyedScheduler::on_loaded`].
    Load {
        /// The keys, with the most urgent one first.
        keys: Vec<Arc<str>>,
        /// The maximum number of events for one key.
        depth: usize,
    },
    /// Delete the row with this number, because the consumer no longer subscribes to the type of its event.
    Delete(i64),
    /// Retry now the stored events that were postponed because no worker had a handler for them.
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
            Self::Postpone(_, key, update) => vec![(key, update)],
            Self::Load { .. } | Self::Delete(_) | Self::Wake | Self::RetryEarly(_) => Vec::new(),
        }
    }

    /// Sets the date at which the scheduler's clock started. The times of failed attempts are offsets on that clock,
    /// and the database needs them as dates.
    pub(crate) fn set_epoch(&mut self, epoch: Timestamp) {
        let apply = |update: &mut RetryUpdate| {
            if let Some(history) = &mut update.last_tries {
                history.epoch = epoch;
            }
        };
        match self {
            Self::Store(events) => events.iter_mut().filter_map(|event| event.tried.as_mut()).for_each(apply),
            Self::Postpone(.., update) => apply(update),
            Self::Load { .. } | Self::Delete(_) | Self::Wake | Self::RetryEarly(_) => {}
        }
    }
}

/// Selects the failed events that are retried before their backoff has expired.
#[derive(Clone, Debug)]
pub struct EarlyRetry {
    /// The patterns of the types to retry.
    pub types: Vec<String>,
    /// The patterns of the types that keep their delay, because their handlers set an explicit `backoff`.
    pub except: Vec<String>,
    /// Whether the events are retried because their handler has recovered and its circuit breaker has closed.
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

    /// Corrects the number of stored events from a count of the rows. The scheduler's own count misses the rows that
    /// operators, or processes that ran this consumer earlier, have added or deleted.
    pub fn set_stored_count(&mut self, rows: usize) {
        self.stored_events = rows + self.to_store.len() + self.storing.len();
    }

    /// Returns whether [`KeyedScheduler::next_command`] has something to write.
    pub(crate) fn has_writes(&self) -> bool {
        !self.to_store.is_empty() || !self.commands.is_empty()
    }

    /// Returns the next command for the database.
    pub fn next_command(&mut self) -> Option<StorageCommand<M>> {
        // Only one batch is written at a time.
        let can_store = !self.to_store.is_empty() && self.storing.is_empty();
        // Stores alternate with the other commands, so that neither kind starves.
        let has_just_stored = take(&mut self.was_last_command_store);
        if has_just_stored || !can_store {
            // A load must see the changes of the queued commands, so those go first.
            let other_command = self.commands.pop_front().or_else(|| self.next_load());
            if other_command.is_some() {
                return other_command;
            }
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
            let blocked_key = event.skipped.is_none().then(|| event.key.clone());
            self.storing.push(StoringEvent { sequence: event.position.sequence, blocked_key });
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
        for StoringEvent { sequence, blocked_key } in take(&mut self.storing) {
            // The event is safe in the database, so the consumer's position may pass it.
            self.window.finish(sequence);
            let Some(key) = blocked_key else { continue };
            let Some(held) = self.held.get_mut(&key) else { continue };
            held.unstored = held.unstored.saturating_sub(1);
            // A load of this key may have been put off until the write had ended.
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

    /// Like [`Self::spill_lane`], but stores the first event under `own_key` if one is given. A dead letter with a
    /// [key of its own](super::passing) does not block the later events of its aggregate.
    pub(super) fn spill_lane_with_key(&mut self, own_key: Option<Arc<str>>, key: &Arc<str>, next: Option<Duration>) {
        self.make_idle(key);
        let Some(mut lane) = self.lanes.remove(key) else { return };
        let held = self.held.entry(key.clone()).or_default();
        // The later events have only waited, so only the first event has a retry state to store.
        let mut first_update = lane.events.front_mut().map(|first| RetryUpdate {
            record: first.tries.record,
            next,
            reason: first.reason.take(),
            last_tries: first.last_tries.take(),
            own_key,
        });
        self.loaded -= MemoryUsage::of_stored(&lane.events);
        for Item { location, size, message, .. } in lane.events {
            // `Some` in the first iteration only.
            let update = first_update.take();
            match location {
                // The event has no row yet. It counts as in memory until `next_store` takes it.
                EventLocation::Stream(position) => {
                    held.unstored += 1;
                    self.stored_events += 1;
                    let event =
                        EventToStore { position, key: key.clone(), size, message, tried: update, skipped: None };
                    self.to_store.push_back(event);
                }
                // The event was loaded from the database and still has its row, so it is simply dropped from memory.
                EventLocation::Stored(row) => {
                    self.events -= 1;
                    self.bytes -= size;
                    if let Some(update) = update {
                        self.commands.push_back(StorageCommand::Postpone(row, key.clone(), update));
                    }
                }
            }
        }
    }
}
