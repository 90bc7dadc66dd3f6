//! One target: which of its events is next, and when. `intake` gives it events, `answers` decides what follows from
//! the result, `pause` gives rows to what waits for long, and `resending` adds what it gets again.

mod answers;
mod intake;
mod pause;
mod resending;

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(super) use self::intake::Visits;
use super::backlog::Backlog;
use super::concurrency::Concurrency;
use super::health::{Condition, Health};
use super::lanes::{Among, EventRecord, Lanes, Stage};
use super::outcome::Notice;
use super::pace::{Pace, Start};
use super::permits::{Class, Permit, Queue, SLOW, SMALL};
use super::policy::{AfterDeadLetter, Limits, Policy};
use super::repeats::{Place, Repeats};
use super::{Sequence, TargetId, Time};

/// All targets together have as many events in lanes, besides the parked ones, as this many targets may.
const SHARED_LANES: usize = 8;
/// A target whose last request has taken this long gets none of the reserved permits.
const QUICK: Duration = Duration::from_millis(250);
/// What each target may have in memory, however much the others have.
const LEAST: usize = 8;
/// Beyond its equal part of the requests, a target gets one for so many of its events.
const WAITING_FOR_EACH: usize = 8;
/// Requests may start this much earlier than their rate allows, since timers are not exact.
const BURST: Duration = Duration::from_millis(50);
/// The time between two untried events of an unhealthy target.
const WHILE_UNHEALTHY: Duration = Duration::from_millis(100);
/// The size of an event whose row does not state one. It is the broker's usual limit.
const UNKNOWN_BYTES: u32 = 1 << 20;

/// An event that has to be sent.
#[derive(Debug)]
pub(crate) struct Request<B> {
    pub(crate) target: TargetId,
    pub(crate) sequence: Sequence,
    pub(crate) stored_at: Time,
    /// `None` if it has to be read again.
    pub(crate) body: Option<B>,
    /// The memory of the body. Who reads it again sets this.
    pub(crate) bytes: Option<u32>,
    /// The number of this try, from 1.
    pub(crate) attempt: u32,
    /// Whether the database may have an edited copy.
    pub(crate) was_dead: bool,
    /// Whether the target had finished it before.
    pub(super) is_repeat: bool,
    /// Whether it was being sent at the last crash.
    pub(super) is_suspect: bool,
    /// Whether its last try may have come too fast.
    was_rejected: bool,
    pub(super) permit: Permit,
    start: Start,
    /// How many other requests to its target were in flight at its start.
    others: u32,
}

/// The row with the state of a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TargetRecord {
    pub(crate) target: TargetId,
    pub(super) behind: Option<Place>,
    pub(super) filter: i64,
    pub(super) expired: u64,
    /// Whether it takes no more events, because too many have failed, or because it [overflows](Target::overflows).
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
    /// The targets that have a request in flight, and are not slow.
    pub(super) busy: usize,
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
    pub(super) repeats: Repeats<B>,
    /// The ids of the events that had failed or were discarded before a restore gave them other sequences.
    pub(super) displaced: BTreeSet<Box<str>>,
    pub(super) health: Health,
    /// How many of its events have left the stream before they were delivered.
    expired: u64,
    in_flight: u32,
    concurrency: Concurrency,
    pace: Pace,
    /// When the next request is due according to the rate.
    rate_at: Time,
    /// The event of the last probe.
    probed: Sequence,
    /// How long the last request has taken.
    latency: Duration,
    /// The highest number of a request that the endpoint has accepted or refused.
    last_answered: u64,
    /// Since when it is neither paused nor unhealthy.
    pub(super) up_since: Time,
    /// Whether its next event is large, and has found no room.
    needs_bytes: bool,
}

impl<B: Clone> Target<B> {
    pub(super) fn new(id: TargetId, policy: Policy, record: Option<&TargetRecord>) -> Self {
        let place = record.and_then(|record| record.behind);
        Self {
            id,
            policy,
            backlog: Backlog::new(place.and_then(Place::of_others)),
            lanes: Lanes::new(policy.ordering),
            repeats: Repeats::new(policy.ordering, place),
            displaced: BTreeSet::new(),
            health: record.map(|record| record.health.restored()).unwrap_or_default(),
            expired: record.map_or(0, |record| record.expired),
            in_flight: 0,
            concurrency: Concurrency::new(),
            pace: Pace::new(),
            rate_at: Time::default(),
            probed: Sequence::MIN,
            latency: Duration::ZERO,
            last_answered: 0,
            up_since: Time::default(),
            needs_bytes: false,
        }
    }

    pub(super) fn record(&self, shared: &Shared) -> TargetRecord {
        TargetRecord {
            target: self.id,
            behind: self.repeats.place(self.backlog.position()),
            filter: self.policy.filter,
            expired: self.expired,
            blocked: self.is_blocked(shared) || self.overflows(shared),
            health: self.health.to_save(),
        }
    }

    /// Collects the rows of its events to write, and those to delete.
    pub(super) fn take_changes(&mut self, written: &mut Vec<EventRecord>, deleted: &mut Vec<(TargetId, Sequence)>) {
        let (mut repeats, mut finished) = (Vec::new(), Vec::new());
        self.lanes.take_changes((self.id, &self.backlog.tail), written, &mut finished);
        self.repeats.lanes.take_changes((self.id, &self.repeats.backlog.tail), &mut repeats, &mut finished);
        written.extend(repeats.into_iter().map(EventRecord::into_repeat));
        // An event that is sent again right after its end takes over its own row.
        deleted.extend(finished.into_iter().filter(|(_, sequence)| !self.lanes_of(*sequence).contains(*sequence)));
        for Backlog { ahead, .. } in [&mut self.backlog, &mut self.repeats.backlog] {
            ahead.shrink_to(2 * ahead.len());
        }
    }

    pub(super) fn is_paused(&self) -> bool {
        self.policy.paused || self.health.pause_cause.is_some()
    }

    fn is_slow(&self) -> bool {
        self.latency >= SLOW || self.health.is_silent()
    }

    pub(super) fn is_busy(&self) -> bool {
        self.in_flight > 0 && !self.is_slow()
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
        if self.health.condition() == Condition::Down && self.lanes.is_blocked(&next.summary.key) {
            // It only looks for another key to probe with. Targets that work need the memory more.
            return self.lanes.parked()
                < failed_events.div_ceil(if shared.parked >= failed_events { 1000 } else { 10 });
        }
        let is_crowded = shared.in_lanes.saturating_sub(shared.parked) >= window * SHARED_LANES;
        let most = if is_crowded { LEAST + self.concurrency.allowed() as usize } else { window };
        self.lanes.len() - self.lanes.parked() < most
    }

    /// Moves the next event from the backlog to its lane. Returns false if that is not possible.
    fn admit(&mut self, shared: &Shared) -> bool {
        let next = if self.can_admit(shared) { self.backlog.ahead.pop_front() } else { None };
        let Some(arrival) = next else { return false };
        if self.displaced.remove(&arrival.summary.event_id) {
            return true;
        }
        let position = arrival.summary.position();
        if self.lanes.add(arrival) {
            self.backlog.tail.push(position);
        } else {
            self.backlog.tail.clear();
        }
        true
    }

    /// Returns when its next request can start, unless something else has to happen first.
    pub(super) fn next_start(&self, shared: &Shared) -> Option<(Time, Queue)> {
        if self.is_paused() || self.in_flight >= self.policy.concurrency {
            return None;
        }
        let repeat_at = self.next_repeat_at(shared);
        let ready_at = if self.health.is_unhealthy() {
            // A repeat is a poor probe: it may fail although the target works again.
            self.next_test(shared).or(repeat_at)?
        } else {
            self.next_turn(shared).into_iter().chain(repeat_at).min()?
        };
        let at = ready_at.max(self.health.not_before).max(self.rate_at.before(BURST)).max(self.pace.next_start());
        let class = match self.in_flight {
            _ if self.is_slow() => Class::Slow,
            0 if self.latency < QUICK => Class::First,
            _ => Class::Further,
        };
        Some((at, Queue { class, is_large: self.needs_bytes }))
    }

    /// Returns when a target that is up has an event, and may have another request in flight.
    fn next_turn(&self, shared: &Shared) -> Option<Time> {
        let is_ready = self.lanes.has_ready() || self.can_admit(shared);
        let due = if is_ready { Time::default() } else { self.lanes.next_retry()? };
        if self.in_flight < self.most_requests(shared) {
            return Some(due);
        }
        let may_add = self.in_flight == 1 && self.health.failures_in_a_row == 0;
        may_add.then(|| due.max(self.pace.last_start() + self.concurrency.second_request_after()))
    }

    fn most_requests(&self, shared: &Shared) -> u32 {
        self.concurrency.allowed().min(self.share(shared))
    }

    /// Returns how many requests it gets while many targets are busy: an equal part, or more for a long backlog.
    ///
    /// Each request needs a connection. If each of a thousand targets opened some for every small burst, they could not
    /// all be kept, and the next burst would need new handshakes.
    fn share(&self, shared: &Shared) -> u32 {
        let (equal, waiting) = (shared.limits.requests / shared.busy.max(1), self.ahead() + self.lanes.len());
        equal.max(waiting.div_ceil(WAITING_FOR_EACH)).max(1) as u32
    }

    /// Returns when an unhealthy target gets an untried event, or a probe.
    fn next_test(&self, shared: &Shared) -> Option<Time> {
        let has_untried = self.lanes.has_untried() || self.can_admit(shared);
        let has_room = self.in_flight == 0 || self.health.condition() == Condition::Refusing;
        if has_untried && has_room && self.health.takes_untried() {
            return Some(self.pace.last_start() + WHILE_UNHEALTHY);
        }
        let has_event = has_untried || self.lanes.has_ready() || self.lanes.next_retry().is_some();
        (has_event && self.in_flight == 0).then_some(self.health.probe_at())
    }

    /// Starts its next event, unless that is large and there is no room for it.
    pub(super) fn start(&mut self, class: Class, has_bytes: bool, shared: &Shared) -> Option<Request<B>> {
        let sequence = self.next_event(shared).or_else(|| self.next_repeat(shared))?;
        self.needs_bytes = !has_bytes && large_bytes(self.lanes_of(sequence).get_mut(sequence)?.bytes) > 0;
        if self.needs_bytes {
            self.lanes_of(sequence).mark_ready(sequence);
            return None;
        }
        self.request(sequence, class, shared.now)
    }

    /// Starts this event before all others, if it can be sent now.
    pub(super) fn start_event(&mut self, sequence: Sequence, shared: &Shared) -> Option<Request<B>> {
        let (at, Queue { class, .. }) = self.next_start(shared)?;
        let can_start = at <= shared.now && self.lanes_of(sequence).can_start(sequence);
        can_start.then(|| self.request(sequence, class, shared.now))?
    }

    fn request(&mut self, sequence: Sequence, class: Class, now: Time) -> Option<Request<B>> {
        let is_repeat = self.repeats.lanes.contains(sequence);
        let lanes = if is_repeat { &mut self.repeats.lanes } else { &mut self.lanes };
        let entry = lanes.set_stage(sequence, Stage::Sending)?;
        self.in_flight += 1;
        self.rate_at = self.rate_at.max(now) + self.policy.interval;
        Some(Request {
            target: self.id,
            sequence,
            stored_at: entry.stored_at,
            body: entry.body.take(),
            bytes: entry.bytes,
            attempt: entry.tries.attempts.saturating_add(1),
            was_dead: entry.tries.was_dead,
            is_repeat,
            is_suspect: entry.tries.suspect,
            was_rejected: entry.tries.was_rejected(),
            permit: Permit { class, bytes: large_bytes(entry.bytes) },
            start: self.pace.start(now),
            others: self.in_flight - 1,
        })
    }

    /// The oldest event comes first. But after a failure, one that has not failed is preferred: only that shows who is
    /// at fault. Otherwise a few events that always fail would make a working target unhealthy, and keep it so.
    fn next_event(&mut self, shared: &Shared) -> Option<Sequence> {
        if self.pace.wants_retry()
            && let Some(rejected) = self.lanes.pop_ready(Among::Failed, shared.now)
        {
            return Some(rejected);
        }
        let among = if self.health.failures_in_a_row > 0 { Among::Untried } else { Among::All };
        loop {
            if let Some(next) = self.lanes.pop_ready(among, shared.now) {
                return Some(next);
            }
            if !self.admit(shared) {
                break;
            }
        }
        if !self.health.is_unhealthy() {
            return self.lanes.pop_ready(Among::All, shared.now);
        }
        (self.in_flight == 0 && shared.now >= self.health.probe_at()).then(|| self.next_probe())?
    }

    /// Takes turns among the keys that have failed.
    fn next_probe(&mut self) -> Option<Sequence> {
        let next = self.lanes.next_key(self.probed).or_else(|| self.lanes.next_key(Sequence::MIN));
        // If nothing can be sent, the last call removes what only seems to be ready.
        self.probed = next.or_else(|| self.lanes.pop_ready(Among::All, Time(i64::MAX)))?;
        Some(self.probed)
    }

    /// Nothing waits for a dead letter that is a repeat.
    pub(super) fn make_dead_letter(&mut self, sequence: Sequence, limits: &Limits) {
        self.lanes.make_dead_letter(sequence, limits.after_dead_letter);
        self.repeats.lanes.make_dead_letter(sequence, AfterDeadLetter::Pass);
    }

    fn free_memory(&mut self, keep: usize) {
        self.backlog.free_memory(keep);
        self.lanes.drop_bodies();
        self.repeats.backlog.free_memory(keep);
        self.repeats.lanes.drop_bodies();
    }

    /// Begins anew, after a pause or with another URL.
    pub(super) fn resume(&mut self) {
        self.health.reset();
        self.concurrency = Concurrency::new();
        self.pace.reset();
        self.latency = Duration::ZERO;
        self.lanes.release_if(|_| true);
        self.repeats.forget_failures();
        self.repeats.lanes.release_if(|_| true);
    }

    pub(super) fn set_policy(&mut self, policy: Policy, head: Sequence) {
        let before = std::mem::replace(&mut self.policy, policy);
        self.lanes.set_ordering(policy.ordering);
        self.repeats.lanes.set_ordering(policy.ordering);
        if policy.interval != before.interval {
            self.rate_at = Time::default();
        }
        if policy.filter != before.filter {
            self.backlog.rewind(head, head);
            // An event that is read again is compared with the filter again.
            self.lanes.drop_bodies();
            self.repeats.select_again(head);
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

/// Returns how many bytes a request takes from those for large ones.
fn large_bytes(bytes: Option<u32>) -> usize {
    Some(bytes.unwrap_or(UNKNOWN_BYTES) as usize).filter(|bytes| *bytes > SMALL).unwrap_or(0)
}
