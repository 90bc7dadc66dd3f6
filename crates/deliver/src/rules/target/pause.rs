//! Keeps a long pause of one target (a webhook endpoint) from blocking the relay's cleanup of old events. The target's
//! position would otherwise keep the events of all other targets in the stream and in the outbox.
//!
//! So once the oldest waiting event has reached the age `Policy::copy_after`, the pause is *long*, and the target's
//! events are *parked*. Each moves from the backlog (the events not started yet) to its lane (the queue of its
//! aggregate), where it gets a row in the database. The position then moves on with the stream. Another task later
//! copies the messages into these rows, and the cleanup waits for each row until it has its copy.

use super::{SharedState, TargetState};
use crate::rules::Time;

impl<B: Clone> TargetState<B> {
    /// Returns the time from which the target's pause counts as long.
    fn long_pause_at(&self) -> Option<Time> {
        let after = self.policy.copy_after.filter(|_| self.is_paused())?;
        let oldest_stored_at = self.lanes.since().or_else(|| self.backlog.position()?.since)?;
        Some(oldest_stored_at + after)
    }

    fn is_in_long_pause(&self, shared: &SharedState) -> bool {
        self.long_pause_at().is_some_and(|at| at <= shared.now)
    }

    /// Returns whether another event can be parked. Parked events need memory, so parking stops before they would block
    /// a target. The last third of the capacity is reserved for targets with few events, because one dead endpoint can
    /// fill the rest permanently.
    fn can_park(&self, shared: &SharedState) -> bool {
        let limit = shared.limits.failed_events;
        // A target with less than a tenth of the limit may raise the total to one and a half times the limit.
        let max_total = if self.lanes.parked() < limit / 10 { limit + limit / 2 } else { limit };
        shared.parked + 1 < max_total
    }

    /// Returns whether the deliverer itself has paused the target for long, and no more of its events can be parked.
    /// The cleanup then stops waiting for the remaining events, and they may expire: no operator asked for the pause,
    /// so it may never end.
    pub(super) fn overflows(&self, shared: &SharedState) -> bool {
        self.health.pause_cause.is_some() && self.is_in_long_pause(shared) && !self.can_park(shared)
    }

    /// Returns whether the target's next event would be parked.
    pub(super) fn parks_all(&self, shared: &SharedState) -> bool {
        self.is_in_long_pause(shared) && self.can_park(shared)
    }

    /// Returns when to check again whether the events in the backlog can be parked.
    pub(in crate::rules) fn next_parking_check(&self, shared: &SharedState) -> Option<Time> {
        let at = self.long_pause_at().filter(|_| self.backlog.position().is_some())?;
        Some(if at > shared.now { at } else { shared.now + shared.limits.first_pause })
    }

    /// During a long pause, moves the buffered events from the backlog to their lanes, as parked events.
    pub(in crate::rules) fn park_in_pause(&mut self, shared: &SharedState) {
        while self.parks_all(shared)
            && let Some(arrival) = self.backlog.ahead.pop_front()
        {
            // The saved position moves past this event, so the earlier events without rows (the tail) need rows too.
            self.backlog.tail.clear();
            // A displaced event already has a row, from before a restore changed its sequence.
            if !self.displaced.remove(&arrival.summary.event_id) {
                self.lanes.add_parked(arrival);
            }
        }
    }
}
