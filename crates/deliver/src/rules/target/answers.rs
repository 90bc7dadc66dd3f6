//! What follows from the result of a request, for its event and for its target.

use std::time::Duration;

use super::{LEAST, Request, Shared, Target};
use crate::rules::Sequence;
use crate::rules::concurrency::{Concurrency, Sample};
use crate::rules::health::{Condition, FailedTry};
use crate::rules::outcome::{Failure, Notice, Outcome, PauseCause, Reason};
use crate::rules::pace::{Cause, Rejection};
use crate::rules::tries::{Blame, Circumstances, Tries};

/// The pause after an event could not be read.
const READ_AGAIN: Duration = Duration::from_secs(1);

impl<B: Clone> Target<B> {
    pub(in crate::rules) fn finished(&mut self, request: &Request<B>, outcome: Outcome, shared: &mut Shared) {
        let sequence = request.sequence;
        self.latency = shared.now.since(request.start.at);
        self.in_flight = self.in_flight.saturating_sub(1);
        // Later events may now wait for one that has failed, and their rows show that.
        self.backlog.tail.cut_after(if outcome == Outcome::Delivered { sequence } else { Sequence::MAX });
        match outcome {
            Outcome::Delivered => self.delivered(request, shared),
            Outcome::Failed(failure) if request.is_repeat => self.repeat_failed(request, failure, shared),
            Outcome::Failed(failure) => self.failed(request, failure, shared),
            Outcome::NotSent => {
                // Later than the others, since this event alone may be unreadable.
                self.lanes_of(sequence).retry_at(sequence, shared.now + 2 * READ_AGAIN);
                self.health.wait_until(shared.now + READ_AGAIN);
            }
            Outcome::Unwanted => self.lanes_of(sequence).remove(sequence),
            Outcome::Expired => {
                self.lanes_of(sequence).remove(sequence);
                self.expire((!request.is_repeat).into(), shared);
            }
        }
    }

    fn delivered(&mut self, request: &Request<B>, shared: &mut Shared) {
        self.lanes_of(request.sequence).remove(request.sequence);
        if request.is_repeat || self.health.is_unhealthy() {
            self.repeats.forget_failures();
        }
        if self.health.is_unhealthy() {
            shared.notices.push((self.id, Notice::Healthy));
            // These may have failed only because of the target.
            self.lanes.release_if(|tries| tries.counted == 0 || tries.was_refused());
        }
        self.health.succeeded(shared.now);
        self.answered(request, shared);
    }

    /// The endpoint has dealt with a request: it has accepted or refused the event.
    pub(super) fn answered(&mut self, request: &Request<B>, shared: &Shared) {
        self.last_answered = self.last_answered.max(request.start.number);
        self.pace.accepted(request.start, request.was_rejected, shared.now);
        let sample = Sample { latency: self.latency, before: request.others, after: self.in_flight };
        self.concurrency.answered(sample, &self.policy);
    }

    fn failed(&mut self, request: &Request<B>, failure: Failure, shared: &mut Shared) {
        let sequence = request.sequence;
        // An operator may have discarded it meanwhile.
        let tries = self.lanes.get_mut(sequence).map(|entry| entry.tries).unwrap_or_default();
        if failure.is_refusal() {
            self.answered(request, shared);
        }
        let is_final = self.is_final(failure);
        let cause = if is_final { Cause::Other } else { self.cause_of(request, failure, &tries, shared) };
        let is_queued = failure.reason.is_slow() && self.timed_out(request, failure, shared);
        let is_about_target = failure.is_gone() || failure.is_throttled() || is_queued || cause != Cause::Other;
        let blame = match is_final {
            _ if is_about_target || self.health.is_unhealthy() => Blame::Target,
            true => Blame::Final,
            false => Blame::Event,
        };
        let others_arrive = tries.others_have_arrived(self.health.delivered);
        let failed = FailedTry { failure, cause, sequence, is_first: tries.attempts == 0, others_arrive };
        self.judge_event(failed, blame, shared);
        self.judge_target(failed, shared);
        if let Some(entry) = self.lanes.get_mut(sequence) {
            entry.bytes = request.bytes;
        }
    }

    pub(super) fn is_final(&self, failure: Failure) -> bool {
        failure.status.is_some_and(|status| self.policy.final_statuses.contains(status))
    }

    /// Asks the pace about a failure.
    pub(super) fn cause_of(&mut self, request: &Request<B>, failure: Failure, tries: &Tries, shared: &Shared) -> Cause {
        if !failure.may_be_overload() || self.health.is_unhealthy() {
            return Cause::Other;
        }
        let (was_overloaded, overtaken) = (self.pace.is_overloaded(), tries.overtaken(self.health.delivered));
        let rejection = Rejection { failure, start: request.start, sequence: request.sequence, overtaken };
        let cause = self.pace.rejected(rejection, shared.now, &shared.limits);
        if cause == Cause::Rate && !was_overloaded {
            self.concurrency.halve();
        }
        cause
    }

    /// Lowers the concurrency after a timeout. Returns whether the request has probably waited behind others.
    pub(super) fn timed_out(&mut self, request: &Request<B>, failure: Failure, shared: &Shared) -> bool {
        // A queue does not let later requests pass.
        if self.last_answered > request.start.number {
            return false;
        }
        self.concurrency.halve();
        let is_queued = failure.reason == Reason::Timeout && request.others > 0;
        if is_queued {
            self.health.wait_until(shared.now + self.concurrency.overflowed(request.others, &self.policy));
        }
        is_queued
    }

    /// Makes the event a dead letter, or sets the time of its next try.
    fn judge_event(
        &mut self,
        FailedTry { failure, cause, sequence, .. }: FailedTry,
        blame: Blame,
        shared: &mut Shared,
    ) {
        let Shared { now, limits, random, notices, .. } = shared;
        let Some(entry) = self.lanes.get_mut(sequence) else { return };
        let (delivered, up_since) = (self.health.delivered, self.up_since);
        if entry.tries.fail(failure, Circumstances { blame, delivered, up_since, now: *now }, limits) {
            self.lanes.make_dead_letter(sequence, limits.after_dead_letter);
            notices.push((self.id, Notice::DeadLetter(sequence, failure)));
        } else {
            // The pace decides when a rejected event is sent again.
            let pause = if cause == Cause::Rate { Duration::ZERO } else { entry.tries.pause(limits, random) };
            self.lanes.retry_at(sequence, *now + pause);
        }
    }

    pub(super) fn pause(&mut self, cause: PauseCause, shared: &mut Shared) {
        if !self.is_paused() {
            self.health.pause_cause = Some(cause);
            shared.notices.push((self.id, Notice::Paused(cause)));
            self.free_memory(0);
        }
    }

    fn judge_target(&mut self, failed: FailedTry, shared: &mut Shared) {
        let before = self.health.condition();
        if let Some(cause) = self.health.fail(failed, shared.now, &shared.limits) {
            self.pause(cause, shared);
        }
        match (before, self.health.condition()) {
            (Condition::Up, Condition::Up) => return,
            (_, Condition::Up) => return shared.notices.push((self.id, Notice::Healthy)),
            (Condition::Up, _) => {
                shared.notices.push((self.id, Notice::Unhealthy(failed.failure)));
                self.concurrency = Concurrency::new();
                self.pace.reset();
                self.free_memory(LEAST);
            }
            _ => {}
        }
        // Requests that were in flight together are one failure of the target, not several probes.
        if self.in_flight == 0 {
            self.health.plan_probe(shared.now, &shared.limits, &mut shared.random);
        }
    }
}
