//! What can wait while all workers are busy.
//!
//! More events would then only take memory, and a lane that goes on would only wait behind the others. So little is
//! read ahead, and many answers share one query. As soon as a worker has a free place, nothing waits any more.

use super::{Answer, Dispatch, Task};
use crate::owner::rules::{Flow, Time};

/// While all workers are busy, one of so many parts of the flow's memory is filled.
const READ_AHEAD: usize = 8;
/// Answers wait for their query while so many lanes are ready for each of them.
const READY_FOR_EACH: usize = 4;

impl<M> Dispatch<M> {
    /// Returns whether [`Dispatch::read`] should get another message.
    pub(crate) fn wants_message(&self, flow: &Flow<M>) -> bool {
        // A batch does not wait to be filled, so its events have to be there.
        let has_enough = self.are_all_busy && !self.workers.have_batches() && !self.lookahead.holds_back;
        let limit = if has_enough { flow.limits.queued / READ_AHEAD } else { usize::MAX };
        !self.intake.is_full() && flow.waiting_from_stream() < limit && !self.is_move_limit_reached(flow)
    }

    /// Notes whether any worker could take more than it was given.
    pub(super) fn note_demand(&mut self, now: Time) {
        self.are_all_busy = self.workers.running().all(|(_, worker)| worker.load(self.beat, now).is_none());
    }

    /// No more tasks are given out, so the answers to the last ones must not wait.
    pub(crate) fn stop_assigning(&mut self) {
        self.are_all_busy = false;
    }

    /// Returns whether the query about the tasks that have ended can wait. It never waits beyond the next beat.
    pub(super) fn can_check_later(&self, flow: &Flow<M>) -> bool {
        // The next event of another handler or tenant would not wait behind the ready lanes.
        let would_wait = |task: &Task| self.leftovers.busy.contains(&task.gate) && !flow.is_by_tenant();
        self.are_all_busy
            && self.checked_at == self.beat
            && flow.ready_lanes() > READY_FOR_EACH * self.ended.len()
            && self.ended.iter().all(|(task, answer)| *answer == Answer::Done && would_wait(task))
    }
}
