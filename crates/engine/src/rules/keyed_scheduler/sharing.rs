//! Isolates events after a failure in a shared transaction (a batch or a group), by giving them transactions of their
//! own (`is_single`). A *lane* is the FIFO queue of one key, which is an aggregate.
//!
//! This state is only in memory. An event that loses it, through a takeover or by being stored, may share a transaction
//! again.

use super::super::FailedTry;
use super::super::lane::{Item, Lane, LaneState};
use super::KeyedScheduler;

/// An event that was rolled back in this many groups gets its own transaction. This bounds the repeated work. It also
/// finds an event whose handler breaks the transaction without failing, so that the next event always gets the blame.
const MAX_ROLLBACKS: u8 = 3;

impl<M> KeyedScheduler<M> {
    /// Gives each running event of a lane a transaction of its own.
    pub fn split_run(&mut self, key: &str) {
        self.running_events(key).for_each(|item| item.is_single = true);
    }

    /// Records that the handler's work was rolled back for the first `events` running events of a lane.
    pub fn note_rollback(&mut self, key: &str, events: usize) {
        for item in self.running_events(key).take(events) {
            item.rollbacks = item.rollbacks.saturating_add(1);
            item.is_single |= item.rollbacks >= MAX_ROLLBACKS;
        }
    }

    /// Gives one running event of a lane its own transaction. `postponement` is the delay that its handler requested,
    /// if any.
    pub fn single_out(&mut self, key: &str, index: usize, postponement: Option<FailedTry>) {
        if let Some(item) = self.running_events(key).nth(index) {
            item.is_single = true;
            item.postponement = postponement.map(Box::new);
        }
    }

    /// Returns the postponement of [`KeyedScheduler::single_out`], once its event is the first of the lane.
    pub fn take_postponement(&mut self, key: &str) -> Option<FailedTry> {
        self.first_mut(key)?.postponement.take().map(|failed_try| *failed_try)
    }

    fn running_events(&mut self, key: &str) -> impl Iterator<Item = &mut Item<M>> + use<'_, M> {
        self.lanes.get_mut(key).into_iter().flat_map(|Lane { state, events, .. }| {
            events.iter_mut().take(if let LaneState::Running(running) = state { *running } else { 0 })
        })
    }
}
