//! Buffers events from the stream in the two backlogs of a target (a webhook endpoint), within the memory limits. One
//! backlog has new events, and the other has repeats (resent events).
//!
//! A full buffer is the target's backpressure: it falls behind the main reader, which follows the stream for all
//! targets, and later gets its events from scans, page by page.

use std::time::Duration;

use super::{MIN_BUFFERED_EVENTS, SharedState, TargetState};
use crate::rules::backlog::{Arrival, Backlog, Matched, Visit};
use crate::rules::{Sequence, Time};

/// The maximum total size of the bodies in memory.
const BODY_BYTES: usize = 12 << 20;
/// All targets together may buffer this many read-ahead windows of events.
const SHARED_WINDOWS: usize = 40;
/// Only a target with a success within this time may use the second half of the memory, so stuck targets cannot take
/// it.
const RECENT_SUCCESS_WINDOW: Duration = Duration::from_secs(2);
/// A target that has had no response for this long does not buffer the bodies of later events.
const HANG_THRESHOLD: Duration = Duration::from_millis(500);

/// What a target's two backlogs still do with the current scan page; `None` for a backlog that has no use for it.
#[derive(Clone, Copy, Debug)]
pub(in crate::rules) struct Visits {
    backlog: Option<Visit>,
    repeats: Option<Visit>,
}

impl<B: Clone> TargetState<B> {
    fn has_recent_success(&self, now: Time) -> bool {
        self.health.last_success_at.is_some_and(|at| now.since(at) <= RECENT_SUCCESS_WINDOW)
    }

    /// Returns how many events of the target's backlogs are in memory.
    pub(in crate::rules) fn ahead(&self) -> usize {
        self.backlog.ahead.len() + self.repeats.backlog.ahead.len()
    }

    /// Returns how many events of one backlog the target may currently have in memory.
    pub(in crate::rules) fn capacity(&self, shared: &SharedState) -> usize {
        if self.is_paused() {
            // During a long pause, events pass through the buffer one by one, to be parked (kept without their bodies
            // until the pause ends). During a short pause, nothing is buffered.
            return usize::from(self.parks_all(shared));
        }
        let window = shared.limits.window;
        let usable_windows = if self.has_recent_success(shared.now) { SHARED_WINDOWS } else { SHARED_WINDOWS / 2 };
        let is_memory_full = shared.ahead >= window * usable_windows;
        if self.health.is_unhealthy() || is_memory_full { MIN_BUFFERED_EVENTS.min(window) } else { window }
    }

    /// Returns whether a backlog's buffer is less than a quarter full.
    pub(in crate::rules) fn is_low(&self, backlog: &Backlog<B>, shared: &SharedState) -> bool {
        backlog.ahead.len() < self.capacity(shared).div_ceil(4)
    }

    /// Returns the sequence after which the target needs a scan. Repeats have the lower priority.
    pub(in crate::rules) fn next_scan(&self, shared: &SharedState) -> Option<Sequence> {
        [&self.backlog, &self.repeats.backlog].into_iter().find_map(|backlog| {
            let behind = backlog.behind?;
            // Filling the buffer can take a long scan, so a target without a recent success is refilled only when its
            // buffer is empty. If no refill is needed, a scan may still be needed to count the waiting events.
            let needs_refill =
                self.is_low(backlog, shared) && (backlog.ahead.is_empty() || self.has_recent_success(shared.now));
            if needs_refill { Some(behind.after) } else { behind.counted_to }
        })
    }

    /// Buffers an event. Its body is kept only if the target is responsive, and `memory`, the size of all bodies in
    /// memory, is below the limit.
    pub(in crate::rules) fn push(&mut self, arrival: &Arrival<B>, memory: usize, shared: &SharedState) {
        let is_sent_soon = self.has_recent_success(shared.now) || self.backlog.ahead.is_empty();
        let hangs =
            !is_sent_soon && self.in_flight > 0 && shared.now.since(self.rate_limiter.last_start()) >= HANG_THRESHOLD;
        let memory_limit = if is_sent_soon { BODY_BYTES } else { BODY_BYTES / 2 };
        let keeps_body = !hangs && !self.health.is_unhealthy() && memory < memory_limit;
        self.backlog.ahead.push_back(if keeps_body { arrival.clone() } else { arrival.without_body() });
    }

    /// Begins a page that has all messages in `after + 1..=to`. Returns `None` if the page is of no use to the target.
    pub(in crate::rules) fn begin_page(&self, after: Sequence, to: Sequence) -> Option<Visits> {
        let backlog = self.backlog.begin_page(after, to);
        let repeats = self.repeats.backlog.begin_page(after, to.min(self.repeats.until));
        backlog.or(repeats).map(|_| Visits { backlog, repeats })
    }

    /// Offers one event of a page to both backlogs.
    pub(in crate::rules) fn offer_event<F: FnOnce() -> Arrival<B>>(
        &mut self,
        visits: &mut Visits,
        message: &Matched<B, F>,
        shared: &SharedState,
    ) {
        let (position, capacity) = ((message.sequence, message.stored_at), self.capacity(shared));
        if let Some(visit) = &mut visits.backlog
            && self.backlog.offer_event(visit, position, capacity)
        {
            self.push(&message.arrival, message.memory, shared);
        }
        if let Some(visit) = &mut visits.repeats
            && message.sequence <= self.repeats.until
            && self.repeats.backlog.offer_event(visit, position, capacity)
        {
            let keeps_body = !self.repeats.is_failing() && message.memory < BODY_BYTES / 2;
            let arrival: &Arrival<B> = &message.arrival;
            self.repeats.backlog.ahead.push_back(if keeps_body { arrival.clone() } else { arrival.without_body() });
        }
    }

    /// Ends a page that reached sequence `to`, while the main reader is at `head`. A repeat that was removed from the
    /// stream does not count as expired, because it was delivered before.
    pub(in crate::rules) fn end_page(
        &mut self,
        visits: Visits,
        to: Sequence,
        head: Sequence,
        shared: &mut SharedState,
    ) {
        if let Some(visit) = visits.repeats {
            self.repeats.backlog.end_page(visit, to.min(self.repeats.until), self.repeats.until);
        }
        if let Some(visit) = visits.backlog {
            let missing = self.backlog.end_page(visit, to, head);
            self.expire(missing, shared);
        }
    }
}
