//! How stored events come back into memory.

use std::collections::VecDeque;
use std::mem::take;
use std::sync::Arc;

use super::super::lane::{Item, Lane};
use super::super::{EventLocation, Loaded, Queue, QueuePosition, StoredEvent, Tries};
use super::{Amount, Command, Flow, passed_aggregate};

/// For how many keys of each of the two lists events are read at once, and how many events for one key.
const KEYS_AT_ONCE: usize = 100;
const DEEPEST: usize = 20;

/// Why the events of a key are loaded, which decides about the turn of its lane.
#[derive(Debug)]
pub(super) enum Cause {
    /// The events before them are done.
    Next,
    /// The database says that the time of the first one has come.
    Due,
    /// The key waits at this position of this queue, and its turn is near.
    Turn(Queue, QueuePosition),
}

/// The keys whose events are to be loaded.
#[derive(Debug, Default)]
pub(super) struct Loads {
    pub(super) needed: VecDeque<(Arc<str>, Cause)>,
    /// After a takeover, this is the whole backlog. So it has a list of its own, and holds back nothing that is needed.
    due: VecDeque<Arc<str>>,
    /// The keys of the last [`Command::Load`].
    asked: Vec<(Arc<str>, Cause)>,
    /// The average size of the events that were loaded last.
    pub(super) usual_size: usize,
}

impl Loads {
    pub(super) fn is_empty(&self) -> bool {
        self.needed.is_empty() && self.due.is_empty()
    }

    /// Returns the keys that wait for a load, or are being loaded.
    pub(super) fn keys(&self) -> impl Iterator<Item = &Arc<str>> {
        self.needed.iter().chain(&self.asked).map(|(key, _)| key).chain(&self.due)
    }
}

impl<M> Flow<M> {
    /// The time of a stored event has come, or an operator wants it to be tried. Saying so once is enough.
    pub fn due(&mut self, key: &Arc<str>) {
        if self.lanes.contains_key(key) {
            return;
        }
        let entry = self.held.entry(key.clone());
        // The list shares the text with the map.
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
            self.load(key, Cause::Next);
        }
    }

    pub(super) fn load(&mut self, key: &Arc<str>, cause: Cause) {
        let has_turn = matches!(cause, Cause::Turn(..));
        if let Some(held) = self.held.get_mut(key).filter(|held| !held.loading && held.is_in_backlog == has_turn) {
            held.loading = true;
            self.loads.needed.push_back((key.clone(), cause));
        }
    }

    pub(super) fn next_load(&mut self) -> Option<Command<M>> {
        if self.loads.is_empty() || !self.can_load() {
            return None;
        }
        let whole_room = self.room_for_loaded().events;
        let room = whole_room - self.loaded.events;
        // With so many lanes, the later events of one would be forgotten again before their turn.
        let is_crowded = self.waiting.len() + self.loads.due.len() - self.ready.len() >= whole_room;
        let deepest = if !is_crowded {
            DEEPEST
        } else if self.loads.due.is_empty() {
            // The second event shows in which queue its lane waits next. That saves a query when the first is done.
            2
        } else {
            // After a takeover, most keys are loaded only to find their queue.
            1
        };
        let Loads { needed, due, asked, .. } = &mut self.loads;
        asked.extend(needed.drain(..needed.len().min(KEYS_AT_ONCE).min(room)));
        asked.extend(due.drain(..due.len().min(KEYS_AT_ONCE).min(room - asked.len())).map(|key| (key, Cause::Due)));
        let depth = (room / asked.len()).min(deepest);
        Some(Command::Load { keys: asked.iter().map(|(key, _)| key.clone()).collect(), depth })
    }

    /// Takes the answers for the first keys of [`Command::Load`]. The events of the others were too large for it.
    pub fn loaded(&mut self, answers: Vec<Loaded<M>>) {
        self.has_changed = true;
        let mut asked = take(&mut self.loads.asked).into_iter();
        let before = self.loaded;
        for (loaded, (key, cause)) in answers.into_iter().zip(&mut asked) {
            self.take_loaded(&key, &cause, loaded);
        }
        for unanswered in asked.rev() {
            match unanswered {
                (key, Cause::Due) => self.loads.due.push_front(key),
                needed => self.loads.needed.push_front(needed),
            }
        }
        if let Some(size) = (self.loaded.bytes - before.bytes).checked_div(self.loaded.events - before.events) {
            self.loads.usual_size = size;
        }
    }

    fn take_loaded(&mut self, key: &Arc<str>, cause: &Cause, loaded: Loaded<M>) {
        let Some(held) = self.held.get_mut(key) else { return };
        held.loading = false;
        if matches!(loaded, Loaded::Nothing) && held.unstored > 0 {
            // A key in the backlog is asked for again by its turn.
            held.load_again = !held.is_in_backlog;
            return;
        }
        if let Cause::Turn(queue, position) = cause {
            held.is_in_backlog = false;
            self.waiting.remove(queue, position);
        }
        let was_single = take(&mut held.is_single) || passed_aggregate(key).is_some();
        match loaded {
            Loaded::Blocked => {}
            Loaded::Nothing => drop(self.held.remove(key)),
            Loaded::Events(events) => {
                let mut lane = Lane::new(match cause {
                    Cause::Turn(_, position) => position.turn,
                    Cause::Due if events.iter().all(|event| !event.record.is_retry()) => self.turns.early(),
                    Cause::Due | Cause::Next => self.turns.last(),
                });
                lane.events.extend(events.into_iter().map(item));
                lane.events.iter_mut().take(1).for_each(|first| first.is_single |= was_single);
                let amount = Amount::of_stored(&lane.events);
                self.events += amount.events;
                self.bytes += amount.bytes;
                self.loaded += amount;
                self.lanes.insert(key.clone(), lane);
                self.make_ready(key);
            }
        }
    }
}

fn item<M>(StoredEvent { row, record, kind, tenant, size, message }: StoredEvent<M>) -> Item<M> {
    let untried = Item::new(EventLocation::Stored(row), kind, tenant, size, message);
    Item { tries: Tries::stored(record), is_single: record.attempts > 0, ..untried }
}
