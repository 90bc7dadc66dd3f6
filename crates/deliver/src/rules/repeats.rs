//! Queues for *repeats*: events that are resent to a target (a webhook endpoint) that has finished them before.
//!
//! No new event may wait for a repeat, because many receivers reject an id that they already know, or fail on it. So
//! repeats have their own backlog (events not started yet) and lanes (per-aggregate queues), and a lower priority than
//! the target's other events. The head is the last sequence that the deliverer has read:
//!
//! ```text
//! stream     finished | to be repeated          | not finished yet | not read yet
//!                     ^ position of the repeats ^ until            ^ head
//! ```
//!
//! Some repeats may never have been delivered: they were discarded, or did not match the target at the time. So the
//! repeats of one aggregate are sent in order, except that none waits for a dead letter. Failed repeats never open the
//! target's circuit breaker, because that would stop its new events too. Instead, only the repeats back off.

use serde::{Deserialize, Serialize};

use super::backlog::{Backlog, Behind};
use super::lanes::{EventRecord, Lanes, ReadyFilter};
use super::policy::{AfterDeadLetter, DeliveryLimits, Ordering};
use super::{Sequence, Time};

/// After this many failures in a row, repeats are sent singly, with growing pauses.
const PAUSE_AFTER: u32 = 5;
/// The lanes hold this many repeats for each request that may be in flight. With fewer, they could all belong to one
/// aggregate, and only one could be sent at a time.
const LANE_EVENTS_PER_REQUEST: usize = 8;

/// The column `behind` of `waljet.target_state`: where a target's backlogs begin in the stream. Their events have no
/// rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BacklogPosition {
    /// Both backlogs merged. The `waljet.target_status` view reads only this.
    #[serde(flatten)]
    both: Behind,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    resend: Option<Resend>,
}

/// The two backlogs during a resend.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Resend {
    repeats: Behind,
    /// The last sequence to repeat.
    until: Sequence,
    /// The backlog of the events that are not repeats.
    others: Option<Behind>,
}

impl BacklogPosition {
    /// Returns the position of the events that are not repeats.
    pub(super) fn of_others(self) -> Option<Behind> {
        self.resend.map_or(Some(self.both), |resend| resend.others)
    }
}

#[derive(Debug)]
pub(super) struct Repeats<B> {
    pub(super) backlog: Backlog<B>,
    /// The last sequence that belongs to the backlog.
    pub(super) until: Sequence,
    pub(super) lanes: Lanes<B>,
    failures_in_a_row: u32,
    /// The number of backoffs that these failures have caused, and the end of the last one.
    pauses: u32,
    not_before: Time,
}

impl<B> Repeats<B> {
    pub(super) fn new(ordering: Ordering, position: Option<BacklogPosition>) -> Self {
        let resend = position.and_then(|position| position.resend);
        Self {
            backlog: Backlog::new(resend.map(|resend| resend.repeats)),
            until: resend.map_or(0, |resend| resend.until),
            lanes: Lanes::new(ordering),
            failures_in_a_row: 0,
            pauses: 0,
            not_before: Time::default(),
        }
    }

    /// Returns what is saved of these repeats, together with the position of the target's other events.
    pub(super) fn position(&self, others: Option<Behind>) -> Option<BacklogPosition> {
        let Some(repeats) = self.backlog.position() else {
            return others.map(|both| BacklogPosition { both, resend: None });
        };
        let both = others.map_or(repeats, |others| repeats.followed_by(others));
        Some(BacklogPosition { both, resend: Some(Resend { repeats, until: self.until, others }) })
    }

    /// Adds a repeat from its row.
    pub(super) fn restore(&mut self, record: &EventRecord) {
        self.lanes.restore(record, AfterDeadLetter::Pass);
    }

    /// Adds the events in `after + 1..=until`. A resend that is under way continues, too.
    pub(super) fn add_range(&mut self, after: Sequence, until: Sequence) {
        if after < until {
            self.until = until;
            self.backlog.rewind(after, until);
            self.forget_failures();
        }
    }

    /// Restarts the scans that select and count the backlog's events, after the target's filter has changed. `until` is
    /// capped at `head`, because a stream that was replaced may be shorter than the old one.
    pub(super) fn select_again(&mut self, head: Sequence) {
        self.until = self.until.min(head);
        self.backlog.rewind(self.until, self.until);
        self.lanes.drop_bodies();
    }

    pub(super) fn is_failing(&self) -> bool {
        self.failures_in_a_row > 0
    }

    /// Returns whether the next event of the backlog can move to its lane. `requests` is the concurrency limit.
    pub(super) fn can_admit(&self, requests: u32, limits: &DeliveryLimits) -> bool {
        // Parked repeats have failed or wait behind a failed one, so they do not keep the requests busy.
        let in_lanes = self.lanes.len();
        !self.backlog.ahead.is_empty()
            && in_lanes < limits.window
            && in_lanes - self.lanes.parked() < LANE_EVENTS_PER_REQUEST * requests as usize
    }

    /// Returns when the next repeat in a lane is due.
    pub(super) fn next_due(&self) -> Option<Time> {
        if self.lanes.has_ready() { Some(Time::default()) } else { self.lanes.next_retry() }
    }

    /// Returns the time from which a repeat may start, given the target's concurrency limit and its requests in flight.
    pub(super) fn allowed_from(&self, allowed: u32, in_flight: u32) -> Option<Time> {
        // One request stays free, so that a new event does not wait for the response to a repeat.
        let limit = if self.failures_in_a_row >= PAUSE_AFTER { 1 } else { allowed.saturating_sub(1).max(1) };
        (in_flight < limit).then_some(self.not_before)
    }

    /// Returns which repeats are chosen first. After a failure, these are the untried ones. Otherwise a few that always
    /// fail would keep extending the backoff of all repeats.
    pub(super) fn preferred(&self) -> ReadyFilter {
        if self.is_failing() { ReadyFilter::Untried } else { ReadyFilter::All }
    }

    /// Counts a failure that may affect all repeats, and starts a backoff after several in a row.
    pub(super) fn failed(&mut self, now: Time, limits: &DeliveryLimits, random: &mut fastrand::Rng) {
        self.failures_in_a_row = self.failures_in_a_row.saturating_add(1);
        // Requests that were in flight together cause one pause.
        if self.failures_in_a_row >= PAUSE_AFTER && now >= self.not_before {
            self.not_before = now + limits.backoff(2, self.pauses, random);
            self.pauses = self.pauses.saturating_add(1);
        }
    }

    pub(super) fn forget_failures(&mut self) {
        self.failures_in_a_row = 0;
        self.pauses = 0;
        self.not_before = Time::default();
    }
}
