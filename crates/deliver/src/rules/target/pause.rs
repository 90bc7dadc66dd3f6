//! A long pause. The position of the target would keep the events of all others in the stream and in the outbox.
//!
//! So its own events are parked, and its position follows the main reader again. Their rows then get copies of the
//! messages. Until a row has its copy, the cleanup waits for it.

use super::{Shared, Target};
use crate::rules::Time;

impl<B: Clone> Target<B> {
    /// Returns when its pause counts as long.
    fn long_pause_at(&self) -> Option<Time> {
        let after = self.policy.copy_after.filter(|_| self.is_paused())?;
        Some(self.lanes.since().or_else(|| self.backlog.position()?.since)? + after)
    }

    fn is_in_long_pause(&self, shared: &Shared) -> bool {
        self.long_pause_at().is_some_and(|at| at <= shared.now)
    }

    /// Parked events need memory, so the room ends before they would block a target. Its last third is only for
    /// targets with few events, since one dead endpoint can fill the rest for good.
    fn has_room_to_park(&self, shared: &Shared) -> bool {
        let most = shared.limits.failed_events;
        shared.parked + 1 < if self.lanes.parked() < most / 10 { most + most / 2 } else { most }
    }

    /// Returns whether the rules have paused it, and its further events get no copies. The cleanup lets these expire:
    /// nobody has asked for the pause, so it may never end.
    pub(super) fn overflows(&self, shared: &Shared) -> bool {
        self.health.pause_cause.is_some() && self.is_in_long_pause(shared) && !self.has_room_to_park(shared)
    }

    /// Returns whether its next event is parked.
    pub(super) fn parks_all(&self, shared: &Shared) -> bool {
        self.is_in_long_pause(shared) && self.has_room_to_park(shared)
    }

    /// Returns when that may have changed for the events of its backlog.
    pub(in crate::rules) fn next_look(&self, shared: &Shared) -> Option<Time> {
        let at = self.long_pause_at().filter(|_| self.backlog.position().is_some())?;
        Some(if at > shared.now { at } else { shared.now + shared.limits.first_pause })
    }

    pub(in crate::rules) fn park_in_pause(&mut self, shared: &Shared) {
        while self.parks_all(shared)
            && let Some(arrival) = self.backlog.ahead.pop_front()
        {
            self.backlog.tail.clear();
            if !self.displaced.remove(&arrival.summary.event_id) {
                self.lanes.add_parked(arrival);
            }
        }
    }
}
