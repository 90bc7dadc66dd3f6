//! What events keep of a failure in a transaction that they have shared with others.
//!
//! That is only in memory. An event that loses it, by a takeover or on its way into the database, may share a
//! transaction again.

use super::super::FailedTry;
use super::super::lane::{Item, Lane, State};
use super::Flow;

/// An event whose work was rolled back in so many groups gets a transaction of its own. That limits the repeated work.
/// It also finds a handler that leaves the transaction broken, so that each group fails at the event after it.
const MOST_ROLLBACKS: u8 = 3;

impl<M> Flow<M> {
    /// Gives each running event of a lane a transaction of its own.
    pub fn split_run(&mut self, key: &str) {
        self.running_events(key).for_each(|item| item.is_single = true);
    }

    /// Notes that the handler has run in vain for up to so many of the running events of a lane.
    pub fn note_rollback(&mut self, key: &str, events: usize) {
        for item in self.running_events(key).take(events) {
            item.rollbacks = item.rollbacks.saturating_add(1);
            item.is_single |= item.rollbacks >= MOST_ROLLBACKS;
        }
    }

    /// Gives one of the running events of a lane a transaction of its own, perhaps only after a postponement.
    pub fn single_out(&mut self, key: &str, index: usize, postponement: Option<FailedTry>) {
        if let Some(item) = self.running_events(key).nth(index) {
            item.is_single = true;
            item.postponement = postponement.map(Box::new);
        }
    }

    /// Returns the postponement of [`Flow::single_out`], once its event is the first of the lane.
    pub fn take_postponement(&mut self, key: &str) -> Option<FailedTry> {
        self.first_mut(key)?.postponement.take().map(|failed_try| *failed_try)
    }

    fn running_events(&mut self, key: &str) -> impl Iterator<Item = &mut Item<M>> + use<'_, M> {
        self.lanes.get_mut(key).into_iter().flat_map(|Lane { state, events, .. }| {
            events.iter_mut().take(if let State::Running(running) = state { *running } else { 0 })
        })
    }
}
