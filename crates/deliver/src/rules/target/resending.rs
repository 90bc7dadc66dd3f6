//! When a target gets a [repeat](crate::rules::repeats), and what follows from the result.

use std::time::Duration;

use super::{Request, Shared, Target};
use crate::rules::backlog::Arrival;
use crate::rules::lanes::{Among, Lanes};
use crate::rules::outcome::{Failure, Notice, PauseCause};
use crate::rules::pace::Cause;
use crate::rules::tries::{Blame, Circumstances};
use crate::rules::{Sequence, Time};

impl<B: Clone> Target<B> {
    /// Returns the lanes that have this event. No event is in both.
    pub(in crate::rules) fn lanes_of(&mut self, sequence: Sequence) -> &mut Lanes<B> {
        if self.repeats.lanes.contains(sequence) { &mut self.repeats.lanes } else { &mut self.lanes }
    }

    /// Sends the finished events after a sequence again.
    pub(in crate::rules) fn resend(&mut self, after: Sequence, head: Sequence) {
        self.repeats.add_range(after, self.reached(head));
    }

    /// Sends one event again. One that the target has not reached yet keeps its place, so first arrivals stay in order.
    pub(in crate::rules) fn resend_event(&mut self, arrival: Arrival<B>, head: Sequence, shared: &Shared) {
        if arrival.summary.sequence <= self.reached(head) {
            self.repeats.forget_failures();
            self.add_repeat(arrival, shared);
        }
    }

    /// Returns up to where each of its events is finished or in a lane.
    fn reached(&self, head: Sequence) -> Sequence {
        self.backlog.position().map_or(head, |behind| behind.after)
    }

    fn add_repeat(&mut self, arrival: Arrival<B>, shared: &Shared) {
        let (sequence, key) = (arrival.summary.sequence, &arrival.summary.key);
        if self.lanes.contains(sequence) || self.repeats.lanes.contains(sequence) {
            return;
        }
        // An event that is held back cannot have arrived. It was discarded, or the target did not want it then.
        let is_held_back = self.lanes.has_held_back(key, sequence, shared.limits.after_dead_letter);
        let lanes = if is_held_back { &mut self.lanes } else { &mut self.repeats.lanes };
        lanes.add(arrival);
    }

    /// Returns when a repeat can start, if no other event does.
    pub(super) fn next_repeat_at(&self, shared: &Shared) -> Option<Time> {
        let due = if self.can_admit_repeat(shared) { Time::default() } else { self.repeats.next_due()? };
        Some(due.max(self.repeats.allowed_from(self.most_requests(shared), self.in_flight)?))
    }

    /// A blocked target takes nothing from this backlog either, since the next event may turn out to be no repeat.
    fn can_admit_repeat(&self, shared: &Shared) -> bool {
        self.repeats.can_admit(self.concurrency.allowed(), &shared.limits) && !self.is_blocked(shared)
    }

    pub(super) fn next_repeat(&mut self, shared: &Shared) -> Option<Sequence> {
        self.next_repeat_at(shared).filter(|at| *at <= shared.now)?;
        let among = if self.pace.is_overloaded() { Among::All } else { self.repeats.preferred() };
        loop {
            if let Some(next) = self.repeats.lanes.pop_ready(among, shared.now) {
                return Some(next);
            }
            let next = if self.can_admit_repeat(shared) { self.repeats.backlog.ahead.pop_front() } else { None };
            let Some(arrival) = next else { break };
            self.add_repeat(arrival, shared);
        }
        self.repeats.lanes.pop_ready(Among::All, shared.now)
    }

    /// Only what the endpoint says about itself counts for the target: 410, 429 and `Retry-After`.
    pub(super) fn repeat_failed(&mut self, request: &Request<B>, failure: Failure, shared: &mut Shared) {
        self.health.note(failure, shared.now);
        if failure.is_gone() {
            self.pause(PauseCause::Gone, shared);
        }
        if self.blame_for_repeat(failure) == Blame::Final {
            self.answered(request, shared);
            self.repeats.forget_failures();
        }
        // After any other answer the event may be missing, since a resend also has events that never arrived.
        if failure.is_conflict() {
            return self.repeats.lanes.remove(request.sequence);
        }
        let tries = self.repeats.lanes.get_mut(request.sequence).map(|entry| entry.tries).unwrap_or_default();
        let cause = if failure.is_throttled() { self.cause_of(request, failure, &tries, shared) } else { Cause::Other };
        if cause == Cause::Outage {
            self.pace.reset();
        }
        if failure.reason.is_slow() {
            self.timed_out(request, failure, shared);
        }
        self.judge_repeat(request, (failure, cause), shared);
    }

    /// One refusal is enough, because an endpoint that refuses known ids would give the same answer to each try.
    fn blame_for_repeat(&self, failure: Failure) -> Blame {
        if failure.is_gone() || failure.is_throttled() {
            Blame::Target
        } else if failure.is_refusal() || self.is_final(failure) {
            Blame::Final
        } else {
            Blame::Event
        }
    }

    /// Makes the repeat a dead letter, or sets the time of its next try.
    fn judge_repeat(&mut self, request: &Request<B>, (failure, cause): (Failure, Cause), shared: &mut Shared) {
        let (Shared { now, limits, random, notices, .. }, sequence) = (shared, request.sequence);
        let blame = self.blame_for_repeat(failure);
        // An operator may have discarded it meanwhile.
        let Some(entry) = self.repeats.lanes.get_mut(sequence) else { return };
        entry.bytes = request.bytes;
        let circumstances =
            Circumstances { blame, delivered: self.health.delivered, up_since: self.up_since, now: *now };
        let is_dead = entry.tries.fail(failure, circumstances, limits);
        // The pace decides when a rejected repeat is sent again.
        let pause = if cause == Cause::Rate { Duration::ZERO } else { entry.tries.pause(limits, random) };
        if cause != Cause::Rate && blame != Blame::Final {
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
