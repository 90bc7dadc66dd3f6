//! Which events leave the memory, so that others can be read or loaded.
//!
//! A flow is *full* if it has too many events or bytes in memory, or if too many messages follow the first unfinished
//! one (its *window*). A full flow reads nothing more. So one aggregate with a failing event, or with thousands of
//! events, could keep all others from being read. To prevent that, its lane is stored in the database, and continues
//! from there in the same order. No event is lost by this, and it costs no attempt.
//!
//! | what leaves the memory | when | method |
//! | --- | --- | --- |
//! | lanes that pause after a failed attempt | the flow is full | [`Flow::store_failed_lanes`] |
//! | lanes whose failures are no attempts | each second, if they are in the way | [`Flow::store_stuck_lanes`] |
//! | loaded events that cannot start yet | each second, if other lanes wait to be loaded | [`Flow::unload_tails`] |
//! | long and paused lanes | the flow is full, and a worker has nothing to do | [`Flow::clear_the_way`] |

use std::ops::{AddAssign, SubAssign};
use std::sync::Arc;
use std::time::Duration;

use super::super::lane::{Item, Lane, State};
use super::super::retry::LONGEST_PAUSE;
use super::super::{Place, Time, Tried};
use super::{Flow, QUEUED_BYTES};

/// One fiftieth of a limit counts as a large share of it: 40 of 2,000 events, for example.
const LARGE_SHARE: usize = 50;
/// The time between two searches for lanes that are stuck, and for events that were loaded too early.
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
        let stored = items.into_iter().filter(|item| matches!(item.place, Place::Stored(_)));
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
    /// Returns whether more events may be loaded from the database. They get at most half of the memory.
    pub(super) fn can_load(&self) -> bool {
        self.loaded.events < self.limits.queued / 2 && self.loaded.bytes < QUEUED_BYTES / 2
    }

    /// Returns whether a lane has events in the database that could start, but find no room.
    fn waits_to_load(&self) -> bool {
        !self.to_load.is_empty() && !self.can_load()
    }

    /// Returns whether more can be read. If not, events that have failed make room. Call it at least each second.
    pub(crate) fn make_room(&mut self, now: Time) -> bool {
        if now >= self.next_eviction {
            self.next_eviction = now + EVICTION;
            self.store_stuck_lanes();
            self.unload_tails();
        }
        if self.is_full() {
            self.store_failed_lanes(now);
        }
        !self.is_full()
    }

    /// Stores the lanes whose first event comes from the stream, and pauses after an attempt. It would be stored anyway
    /// if it kept failing.
    fn store_failed_lanes(&mut self, now: Time) {
        let has_failed = |(pause_ends, key): &(Time, Arc<str>)| {
            let first = self.first(key).filter(|first| matches!(first.place, Place::Stream(_)))?;
            (first.tries.attempts > 0).then(|| (*pause_ends, key.clone(), first.tries))
        };
        for (pause_ends, key, tries) in self.paused.iter().filter_map(has_failed).collect::<Vec<_>>() {
            let reason = "it failed, and other events needed the room".to_owned();
            let next = Some(pause_ends.saturating_sub(now).max(tries.wait(self.limits.retries)));
            self.set_aside(&key, Tried { attempts: tries.attempts, next, reason });
        }
    }

    /// Stores the lanes that keep others from being read: long ones, paused ones, and the one that holds back a full
    /// window. The dispatcher calls this when the flow is full although a worker could take more.
    pub(crate) fn clear_the_way(&mut self) {
        let oldest = self.holding_back_the_window();
        let is_in_the_way = |lane: &Lane<M>| {
            let is_long =
                lane.events.len() >= self.limits.queued / LARGE_SHARE || lane.bytes() >= QUEUED_BYTES / LARGE_SHARE;
            (is_long && lane.events.len() > 1) || matches!(lane.state, State::Paused(_)) || lane.begins_with(oldest)
        };
        let lanes = self.lanes.iter().filter(|(_, lane)| lane.held.is_none() && is_in_the_way(lane));
        let mut keys: Vec<_> = lanes.map(|(key, _)| key.clone()).collect();
        // The order of a hash map would keep a simulation from being repeated.
        keys.sort_unstable();
        keys.iter().for_each(|key| self.move_out_of_the_way(key));
    }

    /// Lets stuck lanes wait in the database for a while, if they are in the way.
    ///
    /// A lane is stuck if its first event fails again and again in a way that is no attempt, such as a lost connection.
    /// Either the database is unavailable, or the event itself ends the connection. Only the success of other events
    /// tells the two apart, so other events have to get in. But in an outage all lanes are stuck, and the stream is the
    /// better place to wait. So of the lanes that come from the stream, only one leaves at a time.
    fn store_stuck_lanes(&mut self) {
        let paused = self.paused.iter().filter_map(|(_, key)| Some((key, self.lanes.get(key)?)));
        let stuck = paused.filter(|(_, lane)| lane.events.front().is_some_and(|first| first.tries.is_stuck()));
        let (from_database, from_stream): (Vec<_>, Vec<_>) = stuck.partition(|(_, lane)| lane.held.is_some());
        // The row of a loaded event stays due, and the query for due rows has a limit. So many stuck lanes would hide
        // the other rows whose time has come.
        let hide_other_rows = from_database.len() >= self.limits.queued / LARGE_SHARE;
        if !(self.is_full() || self.waits_to_load() || hide_other_rows) {
            return;
        }
        let mut leaving = from_database;
        if self.is_full() {
            let oldest = self.holding_back_the_window();
            leaving.extend(from_stream.into_iter().max_by_key(|(_, lane)| (lane.begins_with(oldest), lane.bytes())));
        }
        for key in leaving.into_iter().map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            let reason = "it was interrupted again and again, and other events needed the room";
            self.store_for(&key, LONGEST_PAUSE, reason.to_owned());
        }
    }

    /// Forgets the loaded events that are neither running nor the first of their lane, if other lanes wait for room.
    /// They are still in the database, and are loaded again when it is their turn.
    fn unload_tails(&mut self) {
        if !self.waits_to_load() {
            return;
        }
        for lane in self.lanes.values_mut().filter(|lane| lane.held.is_some()) {
            let staying = if let State::Running(events) = lane.state { events } else { 1 };
            let tail = Amount::of_stored(lane.events.iter().skip(staying));
            lane.events.truncate(staying);
            self.loaded -= tail;
            self.events -= tail.events;
            self.bytes -= tail.bytes;
        }
    }

    /// Returns the first unfinished event, if the window is full because of it.
    fn holding_back_the_window(&self) -> Option<Place> {
        self.window.first().filter(|_| self.window.len() >= self.limits.window).map(Place::Stream)
    }
}
