//! Events that wait in the database, so that the position moves on without them.

use std::mem::take;
use std::sync::Arc;
use std::time::Duration;

use super::super::lane::{Held, Item, Lane, State};
use super::super::{Loaded, Place, Tried, Tries, Waiting};
use super::{Amount, Flow};

/// The beginning of the reason of an event that waits for a worker. [`Command::Wake`] finds such events by it.
pub(crate) const NO_HANDLER: &str = "no running worker has a handler for";

/// How many events are stored at once, and how many bytes.
const STORED_AT_ONCE: (usize, usize) = (500, 4 << 20);
/// The pause of an event that waits for a worker, unless it is woken.
const WITHOUT_HANDLER: Duration = Duration::from_secs(3600);

/// What the database has to do, in this order.
#[derive(Debug)]
pub(crate) enum Command<M> {
    /// Store these events, except those that are finished. Answer with [`Flow::stored`].
    Store(Vec<Waiting<M>>),
    /// Record that a stored event is tried again later.
    Postpone(i64, Tried),
    /// Read the first stored events of this key. Answer with [`Flow::loaded`].
    Load(Arc<str>),
    /// Delete a stored event whose type was dropped.
    Delete(i64),
    /// Let the events that wait for a worker be due now.
    Wake,
}

impl<M> Flow<M> {
    /// Stores the events of a lane, and continues with them from there.
    pub(crate) fn move_out_of_the_way(&mut self, key: &Arc<str>) {
        let Some(lane) = self.lanes.get_mut(key) else { return };
        // If the running event fails, it has to be stored before the others.
        if matches!(lane.state, State::Running(_)) {
            lane.is_in_the_way = true;
            return;
        }
        self.store_for(key, Duration::ZERO, "it waits here so that it holds back no other aggregate".to_owned());
        if let Some(held) = self.lanes.get_mut(key).and_then(|lane| lane.held.as_mut()) {
            held.load_again = true;
        }
    }

    /// Lets the events of a lane wait in the database until [`Flow::wake`].
    pub(crate) fn wait_for_handler(&mut self, key: &Arc<str>, kind: &str) {
        self.store_for(key, WITHOUT_HANDLER, format!("{NO_HANDLER} {kind}"));
    }

    /// There may be a handler now for the events that wait for one.
    pub(crate) fn wake(&mut self) {
        // The command may overtake these.
        for tried in self.to_store.iter_mut().filter_map(|event| event.tried.as_mut()) {
            if tried.reason.starts_with(NO_HANDLER) {
                tried.next = tried.next.map(|_| Duration::ZERO);
            }
        }
        self.commands.push_back(Command::Wake);
    }

    /// Removes the first event of a lane that is ready, without an effect.
    pub(crate) fn discard_first(&mut self, key: &Arc<str>) {
        if let Some(Place::Stored(row)) = self.first(key).map(|first| first.place) {
            self.commands.push_back(Command::Delete(row));
        }
        self.remove_first(key, 1);
    }

    /// Returns what the database has to do next.
    pub(crate) fn command(&mut self) -> Option<Command<M>> {
        // By turns, so that neither waits for ever.
        let can_store = !self.to_store.is_empty() && self.storing.is_empty();
        self.has_stored_last = can_store && (self.commands.is_empty() || !self.has_stored_last);
        if !self.has_stored_last {
            // A load has to see what the other commands change.
            return self.commands.pop_front().or_else(|| self.next_load());
        }
        let (mut batch, mut bytes) = (Vec::new(), 0);
        while let Some(event) = self.to_store.pop_front() {
            bytes += event.size;
            self.storing.push((event.position.sequence, event.key.clone()));
            batch.push(event);
            if batch.len() >= STORED_AT_ONCE.0 || bytes >= STORED_AT_ONCE.1 {
                break;
            }
        }
        self.events -= batch.len();
        self.bytes -= bytes;
        Some(Command::Store(batch))
    }

    fn next_load(&mut self) -> Option<Command<M>> {
        if self.can_load() { self.to_load.pop_front().map(Command::Load) } else { None }
    }

    /// The events of the last [`Command::Store`] are stored.
    pub(crate) fn stored(&mut self) {
        for (sequence, key) in take(&mut self.storing) {
            self.window.finish(sequence);
            let Some(held) = self.lanes.get_mut(&key).and_then(|lane| lane.held.as_mut()) else { continue };
            held.unstored = held.unstored.saturating_sub(1);
            if take(&mut held.load_again) {
                self.load(&key);
            }
        }
    }

    /// The time of a stored event has come, or an operator wants it to be tried.
    pub(crate) fn due(&mut self, key: &Arc<str>) {
        if !self.lanes.contains_key(key) {
            self.held += 1;
            self.lanes.insert(key.clone(), Lane { held: Some(Held::default()), ..Lane::default() });
        }
        self.load(key);
    }

    /// Takes the answer to [`Command::Load`].
    pub(crate) fn loaded(&mut self, key: &Arc<str>, loaded: Loaded<M>) {
        let Some(lane) = self.lanes.get_mut(key) else { return };
        let Some(held) = &mut lane.held else { return };
        held.loading = false;
        match loaded {
            Loaded::Blocked => {}
            Loaded::Nothing if held.unstored > 0 => held.load_again = true,
            Loaded::Nothing => {
                self.lanes.remove(key);
                self.held -= 1;
            }
            Loaded::Events(events) => {
                for event in events {
                    self.events += 1;
                    self.bytes += event.size;
                    let (place, tries) = (Place::Stored(event.row), Tries::stored(event.attempts));
                    let (kind, size, message) = (event.kind, event.size, event.message);
                    lane.events.push_back(Item { place, kind, size, message, tries, is_single: event.attempts > 0 });
                }
                self.loaded += Amount::of_stored(&lane.events);
                self.go_on(key);
            }
        }
    }

    pub(super) fn load(&mut self, key: &Arc<str>) {
        let Some(lane) = self.lanes.get_mut(key) else { return };
        let Some(held) = &mut lane.held else { return };
        if lane.events.is_empty() && !held.loading {
            held.loading = true;
            self.to_load.push_back(key.clone());
        }
    }

    /// Sets a lane aside without an attempt.
    pub(super) fn store_for(&mut self, key: &Arc<str>, pause: Duration, reason: String) {
        let attempts = self.first(key).map_or(0, |first| first.tries.attempts);
        self.set_aside(key, Tried { attempts, next: Some(pause), reason });
    }

    /// Lets an event wait in the database, with all that come after it.
    pub(super) fn set_aside(&mut self, key: &Arc<str>, tried: Tried) {
        self.make_idle(key);
        let Some(lane) = self.lanes.get_mut(key) else { return };
        lane.is_in_the_way = false;
        if lane.held.is_none() {
            self.held += 1;
        }
        let held = lane.held.get_or_insert_default();
        let mut tried = Some(tried);
        self.loaded -= Amount::of_stored(&lane.events);
        for Item { place, size, message, .. } in take(&mut lane.events) {
            match place {
                Place::Stream(position) => {
                    held.unstored += 1;
                    let waiting = Waiting { position, key: key.clone(), size, message, tried: tried.take() };
                    self.to_store.push_back(waiting);
                }
                // The others of the database are there still.
                Place::Stored(row) => {
                    self.events -= 1;
                    self.bytes -= size;
                    self.commands.extend(tried.take().map(|tried| Command::Postpone(row, tried)));
                }
            }
        }
    }
}
