//! Wake-ups for blocked handlers: when the scheduler repeats the admission check of a handler that was rejected.
//!
//! A spurious wake-up costs only a little work, so a wake-up is never cancelled.

use std::collections::BTreeSet;
use std::mem::take;

use waljet_engine::rules::Time;

use super::super::admission::LimitId;
use super::super::handler::HandlerId;

#[derive(Debug, Default)]
pub(super) struct Wakeups {
    /// The handlers to recheck in the next round.
    due: BTreeSet<HandlerId>,
    /// The handlers to recheck at a given time, earliest first.
    by_time: BTreeSet<(Time, HandlerId)>,
    /// The handlers to recheck when a call that counted against their limit ends.
    by_limit: BTreeSet<(LimitId, HandlerId)>,
}

impl Wakeups {
    pub(super) fn in_next_round(&mut self, handler_id: HandlerId) {
        self.due.insert(handler_id);
    }

    pub(super) fn at(&mut self, time: Time, handler_id: HandlerId) {
        self.by_time.insert((time, handler_id));
    }

    pub(super) fn after_call_of(&mut self, limit: LimitId, handler_id: HandlerId) {
        self.by_limit.insert((limit, handler_id));
    }

    /// Wakes the handlers that wait for a call with this limit to end.
    pub(super) fn call_has_ended(&mut self, limit: LimitId) {
        let of_limit = (limit, HandlerId::MIN)..=(limit, HandlerId::MAX);
        for (_, handler_id) in self.by_limit.range(of_limit).copied().collect::<Vec<_>>() {
            self.by_limit.remove(&(limit, handler_id));
            self.due.insert(handler_id);
        }
    }

    /// Wakes all blocked handlers in the next round. Every blocked handler is listed in `by_limit`.
    pub(super) fn wake_all(&mut self) {
        self.due.extend(take(&mut self.by_limit).into_iter().map(|(_, handler_id)| handler_id));
    }

    pub(super) fn next_time(&self) -> Option<Time> {
        self.by_time.first().map(|(time, _)| *time)
    }

    /// Returns the handlers to recheck in a round that begins now.
    pub(super) fn take_due(&mut self, now: Time) -> BTreeSet<HandlerId> {
        while self.next_time().is_some_and(|time| time <= now) {
            self.due.extend(self.by_time.pop_first().map(|(_, handler_id)| handler_id));
        }
        take(&mut self.due)
    }
}
