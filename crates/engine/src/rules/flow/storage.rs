//! Events that wait in the database, so that the position moves on without them.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use waljet_event::{Timestamp, matches_pattern};

use super::super::lane::Item;
use super::super::{EventLocation, Tried, Waiting};
use super::{Amount, Flow};

/// How many events are stored at once, and how many bytes.
const EVENTS_AT_ONCE: usize = 500;
const BYTES_AT_ONCE: usize = 4 << 20;

/// What the database has to do, in this order.
#[derive(Debug)]
pub enum Command<M> {
    /// Store these events, except those that are finished. Answer with [`Flow::stored`].
    Store(Vec<Waiting<M>>),
    /// Record that the stored event with this row and key is tried again later.
    Postpone(i64, Arc<str>, Tried),
    /// Read up to `depth` of the first stored events of each key. Answer with [`Flow::loaded`].
    Load {
        /// The keys, with the most urgent one first.
        keys: Vec<Arc<str>>,
        /// The most events of one key.
        depth: usize,
    },
    /// Delete a stored event whose type was dropped.
    Delete(i64),
    /// Let the events that wait for a worker be due now.
    Wake,
    /// Let failed events be due now, as [`Record::bring_forward`](super::super::Record::bring_forward) does.
    RetryEarly(EarlyRetry),
}

impl<M> Command<M> {
    /// Returns the tries that it records, each with its key.
    pub(crate) fn tries(&self) -> Vec<(&Arc<str>, &Tried)> {
        match self {
            Self::Store(events) => {
                events.iter().filter_map(|event| Some((&event.key, event.tried.as_ref()?))).collect()
            }
            Self::Postpone(_, key, tried) => vec![(key, tried)],
            Self::Load { .. } | Self::Delete(_) | Self::Wake | Self::RetryEarly(_) => Vec::new(),
        }
    }

    /// Says from which date the times of its failed tries count.
    pub(crate) fn set_epoch(&mut self, epoch: Timestamp) {
        let set = |tried: &mut Tried| tried.last_tries.iter_mut().for_each(|tries| tries.epoch = epoch);
        match self {
            Self::Store(events) => events.iter_mut().filter_map(|event| event.tried.as_mut()).for_each(set),
            Self::Postpone(.., tried) => set(tried),
            Self::Load { .. } | Self::Delete(_) | Self::Wake | Self::RetryEarly(_) => {}
        }
    }
}

/// Which failed events are tried before their time.
#[derive(Clone, Debug)]
pub struct EarlyRetry {
    /// The patterns of their types.
    pub types: Vec<String>,
    /// The patterns of the types that are left out, because their handlers have a `backoff`.
    pub except: Vec<String>,
    /// Whether the reason is the end of an outage.
    pub is_after_outage: bool,
}

impl EarlyRetry {
    /// Returns whether the events of a type are among them.
    pub fn includes(&self, kind: &str) -> bool {
        let matches = |pattern: &String| matches_pattern(pattern, kind);
        self.types.iter().any(matches) && !self.except.iter().any(matches)
    }
}

impl<M> Flow<M> {
    /// Returns whether any event may be waiting for its next attempt.
    pub fn may_have_failed(&self) -> bool {
        self.has_stored() || !self.paused.is_empty()
    }

    /// Removes the first event of a lane that is ready, without an effect.
    pub fn discard_first(&mut self, key: &Arc<str>) {
        if let Some(EventLocation::Stored(row)) = self.first(key).map(|first| first.location) {
            self.commands.push_back(Command::Delete(row));
        }
        self.remove_first(key, 1);
    }

    /// Returns about how many events the database has.
    pub fn stored_events(&self) -> usize {
        self.stored_events
    }

    /// Corrects that number, which knows nothing of former owners and of operators.
    pub fn counted(&mut self, rows: usize) {
        self.stored_events = rows + self.to_store.len() + self.storing.len();
    }

    /// Returns whether [`Flow::command`] has something to write.
    pub(crate) fn has_writes(&self) -> bool {
        !self.to_store.is_empty() || !self.commands.is_empty()
    }

    /// Returns what the database has to do next.
    pub fn command(&mut self) -> Option<Command<M>> {
        // By turns, so that neither waits for ever. A load has to see what the other commands change.
        let can_store = !self.to_store.is_empty() && self.storing.is_empty();
        if (take(&mut self.has_stored_last) || !can_store)
            && let Some(command) = self.commands.pop_front().or_else(|| self.next_load())
        {
            return Some(command);
        }
        self.has_stored_last = can_store;
        can_store.then(|| self.next_store())
    }

    fn next_store(&mut self) -> Command<M> {
        let mut batch = Vec::new();
        let mut bytes = 0;
        while let Some(event) = self.to_store.pop_front() {
            bytes += event.size;
            self.storing.push((event.position.sequence, event.skipped.is_none().then(|| event.key.clone())));
            batch.push(event);
            if batch.len() >= EVENTS_AT_ONCE || bytes >= BYTES_AT_ONCE {
                break;
            }
        }
        self.events -= batch.len();
        self.bytes -= bytes;
        Command::Store(batch)
    }

    /// The events of the last [`Command::Store`] are stored.
    pub fn stored(&mut self) {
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

    /// Lets the first event of a lane wait in the database for so long, with all that come after it. Without a time, it
    /// is a dead letter.
    pub(super) fn set_aside(&mut self, key: &Arc<str>, next: Option<Duration>) {
        self.set_aside_under(None, key, next);
    }

    /// The same, but the first event can get a [key of its own](super::passing).
    pub(super) fn set_aside_under(&mut self, own_key: Option<Arc<str>>, key: &Arc<str>, next: Option<Duration>) {
        self.make_idle(key);
        let Some(mut lane) = self.lanes.remove(key) else { return };
        let held = self.held.entry(key.clone()).or_default();
        let mut tried = lane.events.front_mut().map(|first| Tried {
            record: first.tries.record,
            next,
            reason: first.reason.take(),
            last_tries: first.last_tries.take(),
            own_key,
        });
        self.loaded -= Amount::of_stored(&lane.events);
        for Item { location, size, message, .. } in lane.events {
            match location {
                EventLocation::Stream(position) => {
                    held.unstored += 1;
                    self.stored_events += 1;
                    let (key, tried) = (key.clone(), tried.take());
                    self.to_store.push_back(Waiting { position, key, size, message, tried, skipped: None });
                }
                // The others of the database are there still.
                EventLocation::Stored(row) => {
                    self.events -= 1;
                    self.bytes -= size;
                    self.commands.extend(tried.take().map(|tried| Command::Postpone(row, key.clone(), tried)));
                }
            }
        }
    }
}
