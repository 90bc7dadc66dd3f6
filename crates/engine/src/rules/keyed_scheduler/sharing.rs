//! Isolates events after a failure in a shared transaction.
//!
//! For throughput, several events can share one transaction: a *batch* calls the handler once with all of them, and a
//! *group* calls it once for each. If one event fails, the work for all of them is rolled back. So the events that may
//! be at fault get the flag `is_single`, and are retried in transactions of their own. The methods here find these
//! events through the key of their *lane*, the FIFO queue of one aggregate.
//!
//! The flag is only in memory. An event that loses it, through a takeover by another process or by being moved to the
//! database, may share a transaction again.

use super::super::FailedTry;
use super::super::lane::{Item, Lane, LaneState};
use super::KeyedScheduler;

/// An event that was rolled back in this many groups gets its own transaction. This bounds the repeated work. It also
/// finds an event whose handler breaks the transaction but returns success. In a group, the failure would always be
/// attributed to the next event.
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

    /// Removes and returns the delay that [`KeyedScheduler::single_out`] has saved for the lane's first event. The
    /// delay applies only once the earlier events of the lane have finished.
    pub fn take_postponement(&mut self, key: &str) -> Option<FailedTry> {
        self.first_mut(key)?.postponement.take().map(|failed_try| *failed_try)
    }

    fn running_events(&mut self, key: &str) -> impl Iterator<Item = &mut Item<M>> + use<'_, M> {
        self.lanes.get_mut(key).into_iter().flat_map(|Lane { state, events, .. }| {
            events.iter_mut().take(if let LaneState::Running(running) = state { *running } else { 0 })
        })
    }
}
