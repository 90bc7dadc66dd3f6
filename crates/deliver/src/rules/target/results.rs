//! Handles the result of a request to a target (a webhook endpoint): retries or dead-letters the event, and updates the
//! target's circuit breaker and limits. A *refusal* is a 4xx status about the event, and a *repeat* is a resent event.
//!
//! The main question after a failure is who is at fault. If it is the target (it is down, overloaded or gone), the
//! event only waits. Otherwise the failure may count towards making the event a dead letter. The event stays in its
//! *lane*, the FIFO queue of its aggregate, until it is finished.

use std::time::Duration;

use super::{MIN_BUFFERED_EVENTS, ScheduledRequest, SharedState, TargetState};
use crate::rules::Sequence;
use crate::rules::circuit_breaker::{CircuitState, FailedTry};
use crate::rules::concurrency::{ConcurrencyLimiter, LatencySample};
use crate::rules::outcome::{FailureReason, Notice, PauseCause, RequestFailure, RequestOutcome};
use crate::rules::rate_limiter::{FailureCause, Rejection};
use crate::rules::retry::{FailureAttribution, FailureContext, RetryState};

/// The pause after an event could not be read.
const REREAD_DELAY: Duration = Duration::from_secs(1);

impl<B: Clone> TargetState<B> {
    pub(in crate::rules) fn finish_request(
        &mut self,
        request: &ScheduledRequest<B>,
        outcome: RequestOutcome,
        shared: &mut SharedState,
    ) {
        let sequence = request.sequence;
        self.latency = shared.now.since(request.start.at);
        self.in_flight = self.in_flight.saturating_sub(1);
        // The tail (the latest events, which have no rows yet) must not contain a finished event. After a failure it is
        // emptied: later events may now wait for the failed one, and their rows must show that.
        self.backlog.tail.cut_after(if outcome == RequestOutcome::Delivered { sequence } else { Sequence::MAX });
        match outcome {
            RequestOutcome::Delivered => self.on_delivered(request, shared),
            RequestOutcome::Failed(failure) if request.is_repeat => self.repeat_failed(request, failure, shared),
            RequestOutcome::Failed(failure) => self.on_failed(request, failure, shared),
            RequestOutcome::NotSent => {
                // The whole target waits, since probably no event can be read. This event waits twice as long, so that
                // others go first in case it is the only unreadable one.
                self.lanes_of(sequence).retry_at(sequence, shared.now + 2 * REREAD_DELAY);
                self.health.wait_until(shared.now + REREAD_DELAY);
            }
            RequestOutcome::Unwanted => self.lanes_of(sequence).remove(sequence),
            RequestOutcome::Expired => {
                self.lanes_of(sequence).remove(sequence);
                // A repeat was finished before, so it does not count as lost.
                self.expire((!request.is_repeat).into(), shared);
            }
        }
    }

    fn on_delivered(&mut self, request: &ScheduledRequest<B>, shared: &mut SharedState) {
        self.lanes_of(request.sequence).remove(request.sequence);
        if request.is_repeat || self.health.is_unhealthy() {
            self.repeats.forget_failures();
        }
        if self.health.is_unhealthy() {
            shared.notices.push((self.id, Notice::Healthy));
            // Retry the events that may have failed only because of the target.
            self.lanes.release_if(|retry_state| retry_state.counted == 0 || retry_state.was_refused());
        }
        self.health.succeeded(shared.now);
        self.on_response(request, shared);
    }

    /// Updates the rate and concurrency limits after the endpoint has accepted or refused an event.
    pub(super) fn on_response(&mut self, request: &ScheduledRequest<B>, shared: &SharedState) {
        self.last_responded = self.last_responded.max(request.start.number);
        self.rate_limiter.on_accepted(request.start, request.was_rejected, shared.now);
        let sample = LatencySample { latency: self.latency, before: request.others, after: self.in_flight };
        self.concurrency.on_response(sample, &self.policy);
    }

    /// Decides whether the target or the event is at fault, and then updates the event and the circuit breaker.
    fn on_failed(&mut self, request: &ScheduledRequest<B>, failure: RequestFailure, shared: &mut SharedState) {
        let sequence = request.sequence;
        // An operator may have discarded it meanwhile.
        let retry_state = self.lanes.get_mut(sequence).map(|entry| entry.retry_state).unwrap_or_default();
        if failure.is_refusal() {
            self.on_response(request, shared);
        }
        let is_final = self.is_final(failure);
        let cause = if is_final { FailureCause::Other } else { self.cause_of(request, failure, &retry_state, shared) };
        // `timed_out` also lowers the concurrency.
        let is_queued = failure.reason.is_slow() && self.timed_out(request, failure, shared);
        let is_about_target = failure.is_gone() || failure.is_throttled() || is_queued || cause != FailureCause::Other;
        let attribution = if is_about_target || self.health.is_unhealthy() {
            FailureAttribution::Target
        } else if is_final {
            FailureAttribution::Final
        } else {
            FailureAttribution::Event
        };
        let others_arrive = retry_state.others_have_arrived(self.health.delivered);
        let failed = FailedTry { failure, cause, sequence, is_first: retry_state.attempts == 0, others_arrive };
        self.retry_or_dead_letter(failed, attribution, shared);
        self.update_circuit_breaker(failed, shared);
        if let Some(entry) = self.lanes.get_mut(sequence) {
            entry.bytes = request.bytes;
        }
    }

    pub(super) fn is_final(&self, failure: RequestFailure) -> bool {
        failure.status.is_some_and(|status| self.policy.final_statuses.contains(status))
    }

    /// Passes a 429 or 503 to the rate limiter, and returns the likely cause of the failure.
    pub(super) fn cause_of(
        &mut self,
        request: &ScheduledRequest<B>,
        failure: RequestFailure,
        retry_state: &RetryState,
        shared: &SharedState,
    ) -> FailureCause {
        if !failure.may_be_overload() || self.health.is_unhealthy() {
            return FailureCause::Other;
        }
        let was_overloaded = self.rate_limiter.is_overloaded();
        let overtaken = retry_state.overtaken(self.health.delivered);
        let rejection = Rejection { failure, start: request.start, sequence: request.sequence, overtaken };
        let cause = self.rate_limiter.on_rejected(rejection, shared.now, &shared.limits);
        if cause == FailureCause::Rate && !was_overloaded {
            self.concurrency.halve();
        }
        cause
    }

    /// Handles a timeout, and halves the concurrency unless a later request got a response. Returns whether the request
    /// has probably timed out in the endpoint's queue. The target then also pauses, so that the queue can drain.
    pub(super) fn timed_out(
        &mut self,
        request: &ScheduledRequest<B>,
        failure: RequestFailure,
        shared: &SharedState,
    ) -> bool {
        // If a later request has overtaken this one, this one was not waiting in a queue.
        if self.last_responded > request.start.number {
            return false;
        }
        self.concurrency.halve();
        let is_queued = failure.reason == FailureReason::Timeout && request.others > 0;
        if is_queued {
            self.health.wait_until(shared.now + self.concurrency.overflowed(request.others, &self.policy));
        }
        is_queued
    }

    /// Makes the event a dead letter, or sets the time of its next try.
    fn retry_or_dead_letter(
        &mut self,
        FailedTry { failure, cause, sequence, .. }: FailedTry,
        attribution: FailureAttribution,
        shared: &mut SharedState,
    ) {
        let SharedState { now, limits, random, notices, .. } = shared;
        let Some(entry) = self.lanes.get_mut(sequence) else { return };
        let context =
            FailureContext { attribution, delivered: self.health.delivered, up_since: self.up_since, now: *now };
        let is_dead = entry.retry_state.record_failure(failure, context, limits);
        if is_dead {
            self.lanes.make_dead_letter(sequence, limits.after_dead_letter);
            notices.push((self.id, Notice::DeadLetter(sequence, failure)));
        } else {
            // The rate limiter decides when a rejected event is sent again.
            let pause =
                if cause == FailureCause::Rate { Duration::ZERO } else { entry.retry_state.backoff(limits, random) };
            self.lanes.retry_at(sequence, *now + pause);
        }
    }

    /// Pauses the target on the deliverer's own decision, and frees its buffers.
    pub(super) fn pause(&mut self, cause: PauseCause, shared: &mut SharedState) {
        if !self.is_paused() {
            self.health.pause_cause = Some(cause);
            shared.notices.push((self.id, Notice::Paused(cause)));
            self.free_memory(0);
        }
    }

    /// Records a failure in the breaker, reports a change of state, and plans the next probe while the breaker is open.
    fn update_circuit_breaker(&mut self, failed: FailedTry, shared: &mut SharedState) {
        let before = self.health.condition();
        if let Some(cause) = self.health.record_failure(failed, shared.now, &shared.limits) {
            self.pause(cause, shared);
        }
        match (before, self.health.condition()) {
            (CircuitState::Up, CircuitState::Up) => return,
            (_, CircuitState::Up) => return shared.notices.push((self.id, Notice::Healthy)),
            (CircuitState::Up, _) => {
                shared.notices.push((self.id, Notice::Unhealthy(failed.failure)));
                self.concurrency = ConcurrencyLimiter::new();
                self.rate_limiter.reset();
                self.free_memory(MIN_BUFFERED_EVENTS);
            }
            _ => {}
        }
        // Plan the probe only when the last request in flight has ended. Otherwise each of several concurrent failures
        // could lengthen the backoff.
        if self.in_flight == 0 {
            self.health.plan_probe(shared.now, &shared.limits, &mut shared.random);
        }
    }
}
