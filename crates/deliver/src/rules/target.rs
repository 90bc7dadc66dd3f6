//! One target: which of its events is next, and what follows from the answer.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::backlog::{Arrival, Backlog, Behind};
use super::health::Health;
use super::lanes::{Among, Lanes, Stage};
use super::outcome::{Failure, Notice, Outcome};
use super::permits::Class;
use super::policy::{Limits, Policy};
use super::{Sequence, TargetId, Time};

/// The most bytes of bodies that are kept in memory.
const BODY_BYTES: usize = 12 << 20;
/// All targets together read ahead as many events as this many targets may.
const SHARED_WINDOWS: usize = 40;
/// All targets together have as many events in lanes, besides the parked ones, as this many targets may.
const SHARED_LANES: usize = 8;
/// A target whose last request has taken this long cannot use all permits.
const SLOW: Duration = Duration::from_secs(2);
/// What each target may have in memory, however much the others have.
const LEAST: usize = 8;
/// A target whose last success is at most this old gets the second half of the memory, which stuck ones cannot take.
const RECENT: Duration = Duration::from_secs(2);
/// If the only request takes this long, a second one may start: the event may be the reason.
const SECOND_REQUEST: Duration = Duration::from_millis(500);
/// Requests may start this much earlier than their rate allows, since timers are not exact.
const BURST: Duration = Duration::from_millis(50);
/// The pause after an event could not be read.
const READ_AGAIN: Duration = Duration::from_secs(1);

/// An event that has to be sent.
#[derive(Debug)]
pub(crate) struct Request<B> {
    pub(crate) target: TargetId,
    pub(crate) sequence: Sequence,
    pub(crate) stored_at: Time,
    /// `None` if it has to be read again.
    pub(crate) body: Option<B>,
    /// The number of this try, from 1.
    pub(crate) attempt: u32,
    /// Whether the database may have an edited copy.
    pub(crate) was_dead: bool,
    /// Whether it was being sent at the last crash.
    pub(super) is_suspect: bool,
    pub(super) class: Class,
    started: Time,
}

/// The row with the state of a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TargetRecord {
    pub(crate) target: TargetId,
    pub(super) behind: Option<Behind>,
    pub(super) filter: i64,
    pub(super) expired: u64,
    /// Whether it takes no more events, because too many have failed.
    blocked: bool,
    #[serde(flatten)]
    pub(super) health: Health,
}

/// What all targets share.
#[derive(Debug)]
pub(super) struct Shared {
    pub(super) now: Time,
    pub(super) limits: Limits,
    pub(super) random: fastrand::Rng,
    /// The events in all backlogs that are in memory.
    pub(super) ahead: usize,
    /// The events in all lanes, and the parked ones among them.
    pub(super) in_lanes: usize,
    pub(super) parked: usize,
    pub(super) notices: Vec<(TargetId, Notice)>,
}

#[derive(Debug)]
pub(super) struct Target<B> {
    id: TargetId,
    pub(super) policy: Policy,
    pub(super) backlog: Backlog<B>,
    pub(super) lanes: Lanes<B>,
    pub(super) health: Health,
    /// How many of its events have left the stream before they were delivered.
    expired: u64,
    in_flight: u32,
    /// How many requests may be in flight. It begins at 1 and grows with each success, so that a target is not flooded when it comes back.
    allowed: u32,
    last_start: Time,
    /// When the next request is due according to the rate.
    rate_at: Time,
    /// The event of the last probe.
    probed: Sequence,
    was_slow: bool,
}

impl<B: Clone> Target<B> {
    pub(super) fn new(id: TargetId, policy: Policy, record: Option<&TargetRecord>) -> Self {
        Self {
            id,
            policy,
            backlog: Backlog { ahead: [].into(), behind: record.and_then(|record| record.behind) },
            lanes: Lanes::new(policy.ordering),
            health: record.map(|record| record.health).unwrap_or_default(),
            expired: record.map_or(0, |record| record.expired),
            in_flight: 0,
            allowed: 1,
            last_start: Time::default(),
            rate_at: Time::default(),
            probed: Sequence::MIN,
            was_slow: false,
        }
    }

    pub(super) fn record(&self, shared: &Shared) -> TargetRecord {
        let (behind, blocked) = (self.backlog.position(), self.is_blocked(shared));
        TargetRecord {
            target: self.id,
            behind,
            filter: self.policy.filter,
            expired: self.expired,
            blocked,
            health: self.health,
        }
    }

    pub(super) fn is_paused(&self) -> bool {
        self.policy.paused || self.health.pause_cause.is_some()
    }

    pub(super) fn is_flowing(&self, now: Time) -> bool {
        self.health.last_success_at.is_some_and(|at| now.since(at) <= RECENT)
    }

    /// Returns how many events of its backlog it may have in memory now.
    pub(super) fn room(&self, shared: &Shared) -> usize {
        if self.is_paused() {
            return 0;
        }
        let window = shared.limits.window;
        let all = window * if self.is_flowing(shared.now) { SHARED_WINDOWS } else { SHARED_WINDOWS / 2 };
        if self.health.is_unhealthy() || shared.ahead >= all { LEAST.min(window) } else { window }
    }

    /// Adds an event to those of the backlog that are in memory.
    pub(super) fn push(&mut self, arrival: &Arrival<B>, memory: usize, shared: &Shared) {
        let is_soon = self.is_flowing(shared.now) || self.backlog.ahead.is_empty();
        let hangs = !is_soon && self.in_flight > 0 && shared.now.since(self.last_start) >= SECOND_REQUEST;
        let keeps_body =
            !hangs && !self.health.is_unhealthy() && memory < if is_soon { BODY_BYTES } else { BODY_BYTES / 2 };
        let body = arrival.body.as_ref().filter(|_| keeps_body).cloned();
        self.backlog.ahead.push_back(Arrival { summary: arrival.summary.clone(), body });
    }

    /// Moves events aside that would wait for a failed one, so that the backlog begins with an event that can be sent.
    pub(super) fn park_blocked(&mut self, shared: &Shared) {
        while self.backlog.ahead.front().is_some_and(|next| self.lanes.is_blocked(&next.summary.key))
            && self.admit(shared)
        {}
    }

    /// Returns whether it has as many parked events as memory allows.
    pub(super) fn is_blocked(&self, shared: &Shared) -> bool {
        let most = shared.limits.failed_events;
        self.lanes.parked() >= if shared.parked >= 2 * most { most.div_ceil(100) } else { most }
    }

    fn can_admit(&self, shared: &Shared) -> bool {
        let Some(next) = self.backlog.ahead.front().filter(|_| !self.is_blocked(shared)) else { return false };
        let Limits { window, failed_events, .. } = shared.limits;
        if self.health.is_unhealthy() && self.lanes.is_blocked(&next.summary.key) {
            // It only looks for another key to probe with. Targets that work need the memory more.
            return self.lanes.parked()
                < failed_events.div_ceil(if shared.parked >= failed_events { 1000 } else { 10 });
        }
        let is_crowded = shared.in_lanes.saturating_sub(shared.parked) >= window * SHARED_LANES;
        self.lanes.len() - self.lanes.parked() < if is_crowded { LEAST + self.allowed as usize } else { window }
    }

    /// Moves the next event from the backlog to its lane. Returns false if that is not possible.
    fn admit(&mut self, shared: &Shared) -> bool {
        let next = if self.can_admit(shared) { self.backlog.ahead.pop_front() } else { None };
        next.map(|arrival| self.lanes.add(arrival)).is_some()
    }

    /// Returns when its next request can start, unless something else has to happen first.
    pub(super) fn next_start(&self, shared: &Shared) -> Option<(Time, Class)> {
        let is_unhealthy = self.health.is_unhealthy();
        if self.is_paused() || self.in_flight >= self.policy.concurrency || is_unhealthy && self.in_flight > 0 {
            return None;
        }
        let mut at = self.health.not_before.max(self.rate_at.before(BURST));
        if self.in_flight >= self.allowed {
            let may_add = self.in_flight == 1 && self.health.failures_in_a_row == 0;
            at = at.max(may_add.then_some(self.last_start + SECOND_REQUEST)?);
        }
        if !self.lanes.has_ready() && !self.can_admit(shared) {
            let due = self.lanes.next_retry()?;
            at = if is_unhealthy { at } else { at.max(due) };
        }
        let class = match self.in_flight {
            _ if self.health.is_silent() => Class::Slow,
            0 => Class::First,
            _ if self.was_slow => Class::Slow,
            _ => Class::Further,
        };
        Some((at, class))
    }

    pub(super) fn start(&mut self, class: Class, shared: &Shared) -> Option<Request<B>> {
        let sequence = self.next_event(shared)?;
        let entry = self.lanes.set_stage(sequence, Stage::Sending)?;
        self.in_flight += 1;
        self.last_start = shared.now;
        self.rate_at = self.rate_at.max(shared.now) + self.policy.interval;
        Some(Request {
            target: self.id,
            sequence,
            stored_at: entry.stored_at,
            body: entry.body.take(),
            attempt: entry.tries.attempts.saturating_add(1),
            was_dead: entry.tries.was_dead,
            is_suspect: entry.tries.crashes > 0,
            class,
            started: shared.now,
        })
    }

    /// The oldest event comes first. But after a failure, one that has not failed is preferred: only that shows who is at fault. Otherwise
    /// a few events that always fail would make a working target unhealthy, and keep it so.
    fn next_event(&mut self, shared: &Shared) -> Option<Sequence> {
        let among = if self.health.failures_in_a_row > 0 { Among::Untried } else { Among::All };
        loop {
            if let Some(next) = self.lanes.pop_ready(among, shared.now) {
                return Some(next);
            }
            if !self.admit(shared) {
                return if self.health.is_unhealthy() {
                    self.next_probe()
                } else {
                    self.lanes.pop_ready(Among::All, shared.now)
                };
            }
        }
    }

    /// Takes turns among the keys that have failed.
    fn next_probe(&mut self) -> Option<Sequence> {
        let next = self.lanes.next_key(self.probed).or_else(|| self.lanes.next_key(Sequence::MIN));
        // If nothing can be sent, the last call removes what only seems to be ready.
        self.probed = next.or_else(|| self.lanes.pop_ready(Among::All, Time(i64::MAX)))?;
        Some(self.probed)
    }

    pub(super) fn finished(
        &mut self,
        &Request { sequence, started, .. }: &Request<B>,
        outcome: Outcome,
        shared: &mut Shared,
    ) {
        self.was_slow = shared.now.since(started) >= SLOW;
        self.in_flight = self.in_flight.saturating_sub(1);
        match outcome {
            Outcome::Delivered => self.delivered(sequence, shared),
            Outcome::Failed(failure) => self.failed(sequence, failure, shared),
            Outcome::NotSent => {
                // Later than the others, since this event alone may be unreadable.
                self.lanes.retry_at(sequence, shared.now + 2 * READ_AGAIN);
                self.health.wait_until(shared.now + READ_AGAIN);
            }
            Outcome::Unwanted => self.lanes.remove(sequence),
            Outcome::Expired => {
                self.lanes.remove(sequence);
                self.expire(1, shared);
            }
        }
    }

    fn delivered(&mut self, sequence: Sequence, shared: &mut Shared) {
        self.lanes.remove(sequence);
        if self.health.is_unhealthy() {
            shared.notices.push((self.id, Notice::Healthy));
            // These have only failed because the target did.
            self.lanes.release_if(|tries| tries.counted == 0);
        }
        self.health.succeeded(shared.now);
        self.allowed = (self.allowed + 1).min(self.policy.concurrency);
    }

    fn failed(&mut self, sequence: Sequence, failure: Failure, shared: &mut Shared) {
        let Shared { now, limits, random, notices, .. } = shared;
        // An operator may have discarded it meanwhile.
        if let Some(entry) = self.lanes.get_mut(sequence) {
            if entry.tries.fail(failure, &self.health) {
                self.lanes.make_dead_letter(sequence, limits.after_dead_letter);
                notices.push((self.id, Notice::DeadLetter(sequence, failure)));
            } else {
                let due = *now + entry.tries.pause(limits, random);
                self.lanes.retry_at(sequence, due);
            }
        }
        if failure.is_throttled() || failure.reason.is_slow() {
            self.allowed = self.allowed.div_ceil(2);
        }
        let was_unhealthy = self.health.is_unhealthy();
        if let Some(cause) = self.health.fail(failure, *now, limits).filter(|_| !self.is_paused()) {
            self.health.pause_cause = Some(cause);
            notices.push((self.id, Notice::Paused(cause)));
            self.free_memory(0);
        }
        if self.health.is_unhealthy() && !was_unhealthy {
            notices.push((self.id, Notice::Unhealthy(failure)));
            self.allowed = 1;
            self.free_memory(LEAST);
        }
        // Requests that were in flight together are one failure of the target, not several probes.
        if self.health.is_unhealthy() && self.in_flight == 0 {
            self.health.plan_probe(*now, limits, random);
        }
    }

    fn free_memory(&mut self, keep: usize) {
        self.backlog.keep_only(keep);
        self.backlog.ahead.iter_mut().for_each(|arrival| arrival.body = None);
        self.lanes.drop_bodies();
    }

    /// Begins anew, after a pause or with another URL.
    pub(super) fn resume(&mut self) {
        self.health.reset();
        self.allowed = 1;
        self.lanes.release_if(|_| true);
    }

    pub(super) fn set_policy(&mut self, policy: Policy, head: Sequence) {
        let before = std::mem::replace(&mut self.policy, policy);
        self.lanes.set_ordering(policy.ordering);
        if policy.interval != before.interval {
            self.rate_at = Time::default();
        }
        if policy.filter != before.filter {
            self.backlog.rewind(head, head);
            // An event that is read again is compared with the filter again.
            self.lanes.drop_bodies();
        }
        if policy.paused {
            self.free_memory(0);
        }
    }

    pub(super) fn expire(&mut self, events: u64, shared: &mut Shared) {
        if events > 0 {
            self.expired += events;
            shared.notices.push((self.id, Notice::Expired(events)));
        }
    }
}
