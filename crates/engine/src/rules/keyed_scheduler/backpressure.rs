//! Backpressure and eviction: when the scheduler stops reading, and which events it spills from memory to the database.
//!
//! The scheduler is *full* if it has too many events or bytes in memory, or if too many messages follow the first
//! unfinished one (its *window*). A full scheduler reads nothing more. So one aggregate with a failing event, or with
//! thousands of events, could cause head-of-line blocking for all others. To prevent that, its *lane* (the queue of its
//! events) is stored in the database, and is *loaded* from there in the same order. This loses no event, and does not
//! count as an attempt.
//!
//! | what leaves the memory | when | method |
//! | --- | --- | --- |
//! | lanes that pause after a failed attempt | the scheduler is full | [`KeyedScheduler::store_failed_lanes`] |
//! | lanes whose retry is delayed, for example by a rate limit | each second | [`KeyedScheduler::store_delayed_retries`] |
//! | lanes whose failures do not count as attempts | each second, if they block others | [`KeyedScheduler::store_stuck_lanes`] |
//! | loaded events that cannot start yet | each second, if other lanes wait to be loaded | [`KeyedScheduler::unload_tails`] |
//! | loaded lanes far back in their queue | half of the capacity for loaded events is in use | [`SchedulerView::load_positions`](super::SchedulerView::load_positions) |
//! | all lanes of the stream | the scheduler is full, and an unread event could start | [`SchedulerView::spill_stream_lanes`](super::SchedulerView::spill_stream_lanes) |

use std::ops::{AddAssign, SubAssign};
use std::sync::Arc;
use std::time::Duration;

use super::super::lane::{Item, Lane, LaneState};
use super::super::retry::MAX_QUICK_BACKOFF;
use super::super::{EventLocation, Time};
use super::KeyedScheduler;

/// The time between two searches for lanes that are stuck, and for events that were loaded too early.
const EVICTION_INTERVAL: Duration = Duration::from_secs(1);

/// The memory that a set of events uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct MemoryUsage {
    pub(super) events: usize,
    pub(super) bytes: usize,
}

impl MemoryUsage {
    /// Sums the usage of the items that were loaded from the database.
    pub(super) fn of_stored<'a, M: 'a>(items: impl IntoIterator<Item = &'a Item<M>>) -> Self {
        let stored = items.into_iter().filter(|item| item.is_stored());
        stored.fold(Self::default(), |sum, item| Self { events: sum.events + 1, bytes: sum.bytes + item.size })
    }
}

impl AddAssign for MemoryUsage {
    fn add_assign(&mut self, other: Self) {
        self.events += other.events;
        self.bytes += other.bytes;
    }
}

impl SubAssign for MemoryUsage {
    fn sub_assign(&mut self, other: Self) {
        self.events -= other.events;
        self.bytes -= other.bytes;
    }
}

impl<M> KeyedScheduler<M> {
    /// Returns how much may be loaded from the database: half of the memory.
    pub(super) fn load_capacity(&self) -> MemoryUsage {
        MemoryUsage { events: self.limits.queued / 2, bytes: self.limits.queued_bytes / 2 }
    }

    pub(super) fn can_load(&self) -> bool {
        let capacity = self.load_capacity();
        self.loaded.events < capacity.events && self.loaded.bytes < capacity.bytes
    }

    /// Returns whether a lane has stored events that could start, but do not fit into memory.
    pub fn waits_to_load(&self) -> bool {
        !self.loads.is_empty() && !self.can_load()
    }

    /// Evicts failed and stuck lanes as needed, and returns whether more can be read. A result of false is the
    /// backpressure signal. Call it at least once a second.
    pub fn try_free_capacity(&mut self, now: Time) -> bool {
        if now >= self.next_eviction {
            self.next_eviction = now + EVICTION_INTERVAL;
            self.store_delayed_retries(now);
            self.store_stuck_lanes();
            self.unload_tails();
        }
        if self.is_full() {
            self.store_failed_lanes(now);
        }
        !self.is_full()
    }

    /// Stores the lanes whose first event comes from the stream and is paused after a failed attempt. The event would
    /// be stored anyway if it kept failing.
    fn store_failed_lanes(&mut self, now: Time) {
        let has_failed = |(_, key): &&(Time, Arc<str>)| {
            self.first(key).is_some_and(|first| !first.is_stored() && first.tries.record.attempts > 0)
        };
        for (pause_ends, key) in self.paused.iter().filter(has_failed).cloned().collect::<Vec<_>>() {
            self.spill_lane(&key, Some(pause_ends.saturating_sub(now)));
        }
    }

    /// Stores the lanes that stayed in memory for a quick retry, if that retry is overdue. Otherwise, operators would
    /// not see the error, because they see only those of stored events.
    fn store_delayed_retries(&mut self, now: Time) {
        let is_delayed = |lane: &Lane<M>| lane.events.front().is_some_and(|first| first.tries.has_to_be_stored(now));
        for key in self.keys_where(is_delayed) {
            match self.lanes[&key].state {
                LaneState::Paused(pause_ends) => self.spill_lane(&key, Some(pause_ends.saturating_sub(now))),
                LaneState::Ready => self.spill_lane(&key, Some(Duration::ZERO)),
                LaneState::Running(_) | LaneState::Idle => {}
            }
        }
    }

    /// Moves stuck lanes to the database for a while, if they block others.
    ///
    /// A lane is stuck if its first event keeps failing in a way that does not count as an attempt, such as a lost
    /// connection. Either the database is unavailable, or the event itself breaks the connection. Only the success of
    /// other events distinguishes the two, so other events must be admitted. But in an outage all lanes are stuck, and
    /// the stream is the better place to wait. So only one lane from the stream is moved at a time.
    fn store_stuck_lanes(&mut self) {
        if !(self.is_full() || self.waits_to_load()) {
            return;
        }
        let paused = self.paused.iter().filter_map(|(_, key)| Some((key, self.lanes.get(key)?)));
        let stuck = paused.filter(|(_, lane)| lane.events.front().is_some_and(|first| first.tries.is_stuck()));
        let (mut to_spill, from_stream): (Vec<_>, Vec<_>) = stuck.partition(|(_, lane)| lane.is_loaded());
        if self.is_full() {
            // Choose the lane that holds back the window, or else the largest.
            let oldest = self.holding_back_the_window();
            to_spill.extend(from_stream.into_iter().max_by_key(|(_, lane)| (lane.begins_with(oldest), lane.bytes())));
        }
        for key in to_spill.into_iter().map(|(key, _)| key.clone()).collect::<Vec<_>>() {
            self.spill_lane(&key, Some(MAX_QUICK_BACKOFF));
        }
    }

    /// Evicts the loaded events that are neither running nor first in their lane, if other lanes wait for memory. The
    /// events are still in the database, and are loaded again when they are needed.
    fn unload_tails(&mut self) {
        if !self.waits_to_load() {
            return;
        }
        for lane in self.lanes.values_mut().filter(|lane| lane.is_loaded()) {
            let kept_events = if let LaneState::Running(events) = lane.state { events } else { 1 };
            let tail = MemoryUsage::of_stored(lane.events.iter().skip(kept_events));
            lane.events.truncate(kept_events);
            self.loaded -= tail;
            self.events -= tail.events;
            self.bytes -= tail.bytes;
        }
    }

    /// Returns the first unfinished event, if the window is full because of it.
    fn holding_back_the_window(&self) -> Option<EventLocation> {
        self.window.first().filter(|_| self.window.len() >= self.limits.window).map(EventLocation::Stream)
    }
}
