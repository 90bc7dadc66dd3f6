//! Decides when a target (a webhook endpoint) gets a [repeat](crate::rules::repeats) (a resent event), and handles the
//! result. Repeats have their own backlog and lanes (per-aggregate queues), so that no new event waits for them.
//!
//! A repeat is sent only when the target has no other event to send. Many endpoints reject an id that they already
//! know, so a failed repeat does not count towards opening the target's circuit breaker, and a single *refusal* (a 4xx
//! status that is about the event) ends the attempts.

use std::time::Duration;

use super::{ScheduledRequest, SharedState, TargetState};
use crate::rules::backlog::Arrival;
use crate::rules::lanes::{Lanes, ReadyFilter};
use crate::rules::outcome::{Notice, PauseCause, RequestFailure};
use crate::rules::rate_limiter::FailureCause;
use crate::rules::retry::{FailureAttribution, FailureContext};
use crate::rules::{Sequence, Time};

impl<B: Clone> TargetState<B> {
    /// Returns the lanes that have this event. No event is in both.
    pub(in crate::rules) fn lanes_of(&mut self, sequence: Sequence) -> &mut Lanes<B> {
        if self.repeats.lanes.contains(sequence) { &mut self.repeats.lanes } else { &mut self.lanes }
    }

    /// Sends the finished events after a sequence again. `head` is the last sequence that the deliverer has read.
    pub(in crate::rules) fn resend(&mut self, after: Sequence, head: Sequence) {
        self.repeats.add_range(after, self.last_reached(head));
    }

    /// Resends one event. If the target has not reached the event yet, nothing is done: it is sent when its turn comes,
    /// so that first deliveries stay in order.
    pub(in crate::rules) fn resend_event(&mut self, arrival: Arrival<B>, head: Sequence, shared: &SharedState) {
        if arrival.summary.sequence <= self.last_reached(head) {
            self.repeats.forget_failures();
            self.add_repeat(arrival, shared);
        }
    }

    /// Returns the sequence up to which each of the target's events is finished or in a lane.
    fn last_reached(&self, head: Sequence) -> Sequence {
        self.backlog.position().map_or(head, |behind| behind.after)
    }

    /// Adds a repeat to a lane, unless the event is in one already.
    fn add_repeat(&mut self, arrival: Arrival<B>, shared: &SharedState) {
        let (sequence, key) = (arrival.summary.sequence, &arrival.summary.key);
        if self.lanes.contains(sequence) || self.repeats.lanes.contains(sequence) {
            return;
        }
        // If an earlier event has blocked this one all along, it was never delivered: it was discarded, or did not
        // match the target at the time. It is then a first delivery, and must wait in the ordinary lanes.
        let is_held_back = self.lanes.has_held_back(key, sequence, shared.limits.after_dead_letter);
        let lanes = if is_held_back { &mut self.lanes } else { &mut self.repeats.lanes };
        lanes.add(arrival);
    }

    /// Returns the earliest time at which a repeat can start. The caller gives the target's other events priority.
    pub(super) fn next_repeat_at(&self, shared: &SharedState) -> Option<Time> {
        let due = if self.can_admit_repeat(shared) { Time::default() } else { self.repeats.next_due()? };
        Some(due.max(self.repeats.allowed_from(self.concurrency_limit(shared), self.in_flight)?))
    }

    /// Returns whether a repeat can move to its lane. Not if the target is at its limit of parked events, because
    /// `add_repeat` may find that the event is a first delivery, and park it.
    fn can_admit_repeat(&self, shared: &SharedState) -> bool {
        self.repeats.can_admit(self.concurrency.allowed(), &shared.limits) && !self.is_blocked(shared)
    }

    /// Chooses the next repeat to send, and moves repeats from their backlog to the lanes until one is ready.
    pub(super) fn next_repeat(&mut self, shared: &SharedState) -> Option<Sequence> {
        if self.next_repeat_at(shared)? > shared.now {
            return None;
        }
        let among = if self.rate_limiter.is_overloaded() { ReadyFilter::All } else { self.repeats.preferred() };
        loop {
            if let Some(next) = self.repeats.lanes.pop_ready(among, shared.now) {
                return Some(next);
            }
            let next = if self.can_admit_repeat(shared) { self.repeats.backlog.ahead.pop_front() } else { None };
            let Some(arrival) = next else { break };
            self.add_repeat(arrival, shared);
        }
        self.repeats.lanes.pop_ready(ReadyFilter::All, shared.now)
    }

    /// Handles a failed repeat. Only what the endpoint says about itself affects the target: 410, 429 and
    /// `Retry-After`.
    pub(super) fn repeat_failed(
        &mut self,
        request: &ScheduledRequest<B>,
        failure: RequestFailure,
        shared: &mut SharedState,
    ) {
        self.health.note(failure, shared.now);
        if failure.is_gone() {
            self.pause(PauseCause::Gone, shared);
        }
        if self.attribute_repeat_failure(failure) == FailureAttribution::Final {
            // The endpoint has processed the request, so the rate and concurrency limits treat it like a success.
            self.on_response(request, shared);
            self.repeats.forget_failures();
        }
        // Only 409 shows that the endpoint already has the event, so only then is the repeat finished. Other failures
        // must not drop it, because a resend can include events that were never delivered.
        if failure.is_conflict() {
            return self.repeats.lanes.remove(request.sequence);
        }
        let retry_state =
            self.repeats.lanes.get_mut(request.sequence).map(|entry| entry.retry_state).unwrap_or_default();
        let cause = if failure.is_throttled() {
            self.cause_of(request, failure, &retry_state, shared)
        } else {
            FailureCause::Other
        };
        if cause == FailureCause::Outage {
            self.rate_limiter.reset();
        }
        if failure.reason.is_slow() {
            self.timed_out(request, failure, shared);
        }
        self.retry_or_dead_letter_repeat(request, (failure, cause), shared);
    }

    /// Decides who is at fault for a failed repeat. One refusal is final, because an endpoint that rejects known ids
    /// would respond the same way to each attempt.
    fn attribute_repeat_failure(&self, failure: RequestFailure) -> FailureAttribution {
        if failure.is_gone() || failure.is_throttled() {
            FailureAttribution::Target
        } else if failure.is_refusal() || self.is_final(failure) {
            FailureAttribution::Final
        } else {
            FailureAttribution::Event
        }
    }

    /// Makes the repeat a dead letter, or sets the time of its next try.
    fn retry_or_dead_letter_repeat(
        &mut self,
        request: &ScheduledRequest<B>,
        (failure, cause): (RequestFailure, FailureCause),
        shared: &mut SharedState,
    ) {
        let SharedState { now, limits, random, notices, .. } = shared;
        let sequence = request.sequence;
        let attribution = self.attribute_repeat_failure(failure);
        // An operator may have discarded it meanwhile.
        let Some(entry) = self.repeats.lanes.get_mut(sequence) else { return };
        entry.bytes = request.bytes;
        let context =
            FailureContext { attribution, delivered: self.health.delivered, up_since: self.up_since, now: *now };
        let is_dead = entry.retry_state.record_failure(failure, context, limits);
        // The rate limiter decides when a rejected repeat is sent again.
        let pause =
            if cause == FailureCause::Rate { Duration::ZERO } else { entry.retry_state.backoff(limits, random) };
        if cause != FailureCause::Rate && attribution != FailureAttribution::Final {
            self.repeats.failed(*now, limits, random);
        }
        if is_dead {
            notices.push((self.id, Notice::DeadLetter(sequence, failure)));
            self.make_dead_letter(sequence, limits);
        } else {
            self.repeats.lanes.retry_at(sequence, *now + pause);
        }
    }
}
