//! Which events leave the memory, so that others can be read or loaded.

use std::ops::{AddAssign, SubAssign};
use std::sync::Arc;
use std::time::Duration;

use super::super::lane::{Item, Lane, State};
use super::super::retry::LONGEST_PAUSE;
use super::super::{Ticket, Time, Tried};
use super::{Flow, QUEUED_BYTES};

/// A lane is long if it takes one of so many parts of the memory.
const LONG: usize = 50;
/// The time between two searches for events that are stuck, or were loaded too early.
const EVICTION: Duration = Duration::from_secs(1);

/// What some events take of the memory.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Amount {
    pub(super) events: usize,
    bytes: usize,
}

impl Amount {
    /// Counts those that come from the database.
    pub(super) fn of_stored<'a, M: 'a>(items: impl IntoIterator<Item = &'a Item<M>>) -> Self {
        let stored = items.into_iter().filter(|item| matches!(item.ticket, Ticket::Stored(_)));
        stored.fold(Self::default(), |sum, item| Self { events: sum.events + 1, bytes: sum.bytes + item.size })
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, other: Self) {
        self.events += other.events;
        self.bytes += other.bytes;
    }
}

impl SubAssign for Amount {
    fn sub_assign(&mut self, other: Self) {
        self.events -= other.events;
        self.bytes -= other.bytes;
    }
}

impl<M> Flow<M> {
    /// Returns whether there is room for more stored events.
    pub(super) fn can_load(&self) -> bool {
        self.loaded.events < self.limits.queued / 2 && self.loaded.bytes < QUEUED_BYTES / 2
    }

    fn waits_to_load(&self) -> bool {
        !self.to_load.is_empty() && !self.can_load()
    }

    /// Returns whether more can be read. If not, events that have failed make room. Call it at least each second.
    pub(crate) fn make_room(&mut self, now: Time) -> bool {
        if now >= self.next_eviction {
            self.next_eviction = now + EVICTION;
            self.evict_stuck();
            self.unload_tails();
        }
        if !self.is_full() {
            return true;
        }
        let has_failed = |(at, key): &(Time, Arc<str>)| {
            let first = self.first(key).filter(|first| matches!(first.ticket, Ticket::Stream(_)))?;
            (first.tries.attempts > 0).then(|| (*at, key.clone(), first.tries))
        };
        for (at, key, tries) in self.paused.iter().filter_map(has_failed).collect::<Vec<_>>() {
            let reason = "it failed, and other events needed the room".to_owned();
            let next = Some(at.saturating_sub(now).max(tries.wait(self.limits.retries)));
            self.set_aside(&key, Tried { attempts: tries.attempts, next, reason });
        }
        !self.is_full()
    }

    /// Stores the lanes that keep others from being read: long ones, paused ones, and the one that holds back a full
    /// window.
    pub(crate) fn clear_the_way(&mut self) {
        let oldest = self.holding_back_the_window();
        let is_in_the_way = |lane: &Lane<M>| {
            let is_long = lane.events.len() >= self.limits.queued / LONG || lane.bytes() >= QUEUED_BYTES / LONG;
            (is_long && lane.events.len() > 1) || matches!(lane.state, State::Paused(_)) || lane.begins_with(oldest)
        };
        let lanes = self.lanes.iter().filter(|(_, lane)| lane.held.is_none() && is_in_the_way(lane));
        let mut keys: Vec<_> = lanes.map(|(key, _)| key.clone()).collect();
        // The order of a hash map would keep a simulation from being repeated.
        keys.sort_unstable();
        keys.iter().for_each(|key| self.move_out_of_the_way(key));
    }

    /// Lets events wait in the database whose failures do not count, if they are in the way.
    ///
    /// Such an event is to blame only if others succeed, so others have to get in. But it may be an outage, which is
    /// better waited out in the stream. So only one lane of the stream leaves at a time.
    fn evict_stuck(&mut self) {
        let paused = self.paused.iter().filter_map(|(_, key)| Some((key, self.lanes.get(key)?)));
        let stuck = paused.filter(|(_, lane)| lane.events.front().is_some_and(|first| first.tries.is_stuck()));
        let (mut leaving, streamed): (Vec<_>, Vec<_>) = stuck.partition(|(_, lane)| lane.held.is_some());
        // The rows of stored ones stay due, so many of them would hide the other rows whose time has come.
        let are_many = leaving.len() >= self.limits.queued / LONG;
        if self.is_full() {
            let oldest = self.holding_back_the_window();
            leaving.extend(streamed.into_iter().max_by_key(|(_, lane)| (lane.begins_with(oldest), lane.bytes())));
        } else if !self.waits_to_load() && !are_many {
            return;
        }
        for key in leaving.into_iter().map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            let reason = "it was interrupted again and again, and other events needed the room";
            self.store_for(&key, LONGEST_PAUSE, reason.to_owned());
        }
    }

    /// Forgets the stored events that wait behind another one, if other lanes wait for room. They are loaded again.
    fn unload_tails(&mut self) {
        if !self.waits_to_load() {
            return;
        }
        for lane in self.lanes.values_mut().filter(|lane| lane.held.is_some()) {
            let kept = if let State::Running(events) = lane.state { events } else { 1 };
            let tail = Amount::of_stored(lane.events.iter().skip(kept));
            lane.events.truncate(kept);
            self.loaded -= tail;
            self.events -= tail.events;
            self.bytes -= tail.bytes;
        }
    }

    fn holding_back_the_window(&self) -> Option<Ticket> {
        self.window.first().filter(|_| self.window.len() >= self.limits.window).map(Ticket::Stream)
    }
}
