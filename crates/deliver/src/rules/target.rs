//! The scheduling state of one target (a webhook endpoint): which of its events is sent next, and when.
//!
//! An event is *admitted* from the backlog (events not started yet) to its lane (the FIFO queue of its aggregate), and
//! is sent from there. It is *parked*, without its body, if it has failed or waits behind a failed event.
//!
//! The scheduler asks `next_start` when the target could send, and calls `start_next_request` once the target has a
//! permit (one of the concurrent requests that all targets share). While the target's circuit breaker is open, it gets
//! only events that were never tried, and *probes*: single retries that test whether it has recovered.
//!
//! `read_ahead` buffers the events, `results` handles the results of requests, `pause` moves events to the database
//! during a long pause, and `resending` schedules *repeats* (events that are sent again on request).

mod pause;
mod read_ahead;
mod resending;
mod results;

use std::collections::BTreeSet;
use std::time::Duration;

use serde::{Deserialize, Serialize};

pub(super) use self::read_ahead::Visits;
use super::backlog::Backlog;
use super::circuit_breaker::{CircuitBreaker, CircuitState};
use super::concurrency::ConcurrencyLimiter;
use super::lanes::{EventRecord, Lanes, ReadyFilter, Stage};
use super::outcome::Notice;
use super::permits::{Class, Permit, PermitQueue, SLOW_LATENCY_THRESHOLD, SMALL};
use super::policy::{AfterDeadLetter, DeliveryLimits, Policy};
use super::rate_limiter::{AdaptiveRateLimiter, RequestStart};
use super::repeats::{BacklogPosition, Repeats};
use super::{Sequence, TargetId, Time};

/// The lanes of all targets together may hold this many read-ahead windows of events, not counting parked events.
const SHARED_LANES: usize = 8;
/// A target whose last request has taken this long gets none of the reserved permits.
const QUICK_LATENCY_THRESHOLD: Duration = Duration::from_millis(250);
/// The number of events that each target may have in memory, regardless of the others.
const MIN_BUFFERED_EVENTS: usize = 8;
/// A target may exceed its equal share of the requests: it gets one request for each of this many waiting events.
const EVENTS_PER_EXTRA_REQUEST: usize = 8;
/// Requests may start this much earlier than their rate allows, since timers are not exact.
const EARLY_START_WINDOW: Duration = Duration::from_millis(50);
/// The interval between two untried events while the circuit breaker is open.
const UNHEALTHY_REQUEST_INTERVAL: Duration = Duration::from_millis(100);
/// The assumed size of an event whose row does not state one. It is the default `max_payload` of NATS.
const UNKNOWN_BYTES: u32 = 1 << 20;

/// An event that has to be sent.
#[derive(Debug)]
pub(crate) struct ScheduledRequest<B> {
    pub(crate) target: TargetId,
    pub(crate) sequence: Sequence,
    pub(crate) stored_at: Time,
    /// The body; `None` if the event must be read again.
    pub(crate) body: Option<B>,
    /// The memory that the body needs. The sender sets this when it reads the event again.
    pub(crate) bytes: Option<u32>,
    /// The attempt number, starting at 1.
    pub(crate) attempt: u32,
    /// Whether the event has been a dead letter, so that the database may have an edited copy.
    pub(crate) was_dead: bool,
    /// Whether the target had finished the event before.
    pub(super) is_repeat: bool,
    /// Whether the event was being sent during the last crash.
    pub(super) is_suspect: bool,
    /// Whether the event's last attempt got 429 or 503, and so may have exceeded the target's rate.
    was_rejected: bool,
    pub(super) permit: Permit,
    start: RequestStart,
    /// How many other requests to its target were in flight at its start.
    others: u32,
}

/// The row with the state of a target.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TargetRecord {
    pub(crate) target: TargetId,
    /// Where the backlog begins in the stream.
    pub(super) behind: Option<BacklogPosition>,
    /// The hash of the conditions with which the backlog was selected.
    pub(super) filter: i64,
    pub(super) expired: u64,
    /// Whether the target accepts no more events, because too many have failed, or because it
    /// [overflows](TargetState::overflows).
    blocked: bool,
    passed_over_tenants: bool,
    #[serde(flatten)]
    pub(super) health: CircuitBreaker,
}

/// The clock, limits and totals that all targets share.
#[derive(Debug)]
pub(super) struct SharedState {
    pub(super) now: Time,
    pub(super) limits: DeliveryLimits,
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
pub(super) struct TargetState<B> {
    id: TargetId,
    pub(super) policy: Policy,
    pub(super) backlog: Backlog<B>,
    pub(super) lanes: Lanes<B>,
    pub(super) repeats: Repeats<B>,
    /// The ids of events to skip when they come from the stream. They had failed or were discarded before a restore
    /// gave them new sequences, and still have their rows from then.
    pub(super) displaced: BTreeSet<Box<str>>,
    pub(super) health: CircuitBreaker,
    /// The number of the target's events that were removed from the stream before they were delivered.
    expired: u64,
    /// Whether the target has missed an event only because it has no tenant. This is kept only to be reported.
    pub(super) passed_over_tenants: bool,
    in_flight: u32,
    concurrency: ConcurrencyLimiter,
    rate_limiter: AdaptiveRateLimiter,
    /// When the next request is due according to the configured rate, `Policy::interval`.
    rate_at: Time,
    /// The event of the last probe.
    probed: Sequence,
    /// How long the last request has taken.
    latency: Duration,
    /// The highest serial number of a request that the endpoint has accepted or refused.
    last_responded: u64,
    /// Since when the target has been neither paused nor unhealthy.
    pub(super) up_since: Time,
    /// Whether the next event is large, and is waiting for memory.
    needs_bytes: bool,
}

impl<B: Clone> TargetState<B> {
    pub(super) fn new(id: TargetId, policy: Policy, record: Option<&TargetRecord>) -> Self {
        let position = record.and_then(|record| record.behind);
        Self {
            id,
            policy,
            backlog: Backlog::new(position.and_then(BacklogPosition::of_others)),
            lanes: Lanes::new(policy.ordering),
            repeats: Repeats::new(policy.ordering, position),
            displaced: BTreeSet::new(),
            health: record.map(|record| record.health.restored()).unwrap_or_default(),
            expired: record.map_or(0, |record| record.expired),
            passed_over_tenants: record.is_some_and(|record| record.passed_over_tenants),
            in_flight: 0,
            concurrency: ConcurrencyLimiter::new(),
            rate_limiter: AdaptiveRateLimiter::new(),
            rate_at: Time::default(),
            probed: Sequence::MIN,
            latency: Duration::ZERO,
            last_responded: 0,
            up_since: Time::default(),
            needs_bytes: false,
        }
    }

    pub(super) fn record(&self, shared: &SharedState) -> TargetRecord {
        TargetRecord {
            target: self.id,
            behind: self.repeats.position(self.backlog.position()),
            filter: self.policy.filter,
            expired: self.expired,
            blocked: self.is_blocked(shared) || self.overflows(shared),
            passed_over_tenants: self.passed_over_tenants,
            health: self.health.to_save(),
        }
    }

    /// Collects the event rows that the next save must write, and the rows that it must delete.
    pub(super) fn take_changes(&mut self, written: &mut Vec<EventRecord>, deleted: &mut Vec<(TargetId, Sequence)>) {
        let (mut repeats, mut finished) = (Vec::new(), Vec::new());
        self.lanes.take_changes((self.id, &self.backlog.tail), written, &mut finished);
        self.repeats.lanes.take_changes((self.id, &self.repeats.backlog.tail), &mut repeats, &mut finished);
        written.extend(repeats.into_iter().map(EventRecord::into_repeat));
        // An event that was resent right after it finished is in a lane again. Its row is reused, not deleted.
        deleted.extend(finished.into_iter().filter(|(_, sequence)| !self.lanes_of(*sequence).contains(*sequence)));
        for Backlog { ahead, .. } in [&mut self.backlog, &mut self.repeats.backlog] {
            ahead.shrink_to(2 * ahead.len());
        }
    }

    pub(super) fn is_paused(&self) -> bool {
        self.policy.paused || self.health.pause_cause.is_some()
    }

    fn is_slow(&self) -> bool {
        self.latency >= SLOW_LATENCY_THRESHOLD || self.health.is_silent()
    }

    pub(super) fn is_busy(&self) -> bool {
        self.in_flight > 0 && !self.is_slow()
    }

    /// Parks the events that would wait behind a failed one, so that the backlog begins with an event that can be sent.
    pub(super) fn park_blocked(&mut self, shared: &SharedState) {
        while self.backlog.ahead.front().is_some_and(|next| self.lanes.is_blocked(&next.summary.key))
            && self.admit(shared)
        {}
    }

    /// Returns whether the target has reached its limit of parked events.
    pub(super) fn is_blocked(&self, shared: &SharedState) -> bool {
        let limit = shared.limits.failed_events;
        // Once all targets together have twice the limit, each may have only 1 % of it.
        let own_limit = if shared.parked >= 2 * limit { limit.div_ceil(100) } else { limit };
        self.lanes.parked() >= own_limit
    }

    /// Returns whether the backlog has a next event, and the lanes have capacity for it.
    fn can_admit(&self, shared: &SharedState) -> bool {
        let Some(next) = self.backlog.ahead.front().filter(|_| !self.is_blocked(shared)) else { return false };
        let DeliveryLimits { window, failed_events, .. } = shared.limits;
        if self.health.condition() == CircuitState::Down && self.lanes.is_blocked(&next.summary.key) {
            // This event would only be parked. A target that is down does that just to reach an event of another key to
            // probe with. So it gets a tenth of the limit, or a thousandth if memory is short for working targets.
            let divisor = if shared.parked >= failed_events { 1000 } else { 10 };
            return self.lanes.parked() < failed_events.div_ceil(divisor);
        }
        // A target may normally fill a whole window. If the lanes of all targets are crowded, it gets only a little
        // more than it can send at once.
        let is_crowded = shared.in_lanes.saturating_sub(shared.parked) >= window * SHARED_LANES;
        let limit = if is_crowded { MIN_BUFFERED_EVENTS + self.concurrency.allowed() as usize } else { window };
        self.lanes.len() - self.lanes.parked() < limit
    }

    /// Moves the next event from the backlog to its lane. Returns false if that is not possible.
    fn admit(&mut self, shared: &SharedState) -> bool {
        let next = if self.can_admit(shared) { self.backlog.ahead.pop_front() } else { None };
        let Some(arrival) = next else { return false };
        // A displaced event already has a row from before a restore, so it is dropped here.
        if self.displaced.remove(&arrival.summary.event_id) {
            return true;
        }
        let position = arrival.summary.position();
        // `add` returns whether the event can go without a row for now, which puts it in the tail. If it needs a row,
        // the saved position moves past it, so the earlier events of the tail need rows too.
        if self.lanes.add(arrival) {
            self.backlog.tail.push(position);
        } else {
            self.backlog.tail.clear();
        }
        true
    }

    /// Returns when the target's next request can start, and in which queue it waits. Returns `None` if something else
    /// must happen first.
    pub(super) fn next_start(&self, shared: &SharedState) -> Option<(Time, PermitQueue)> {
        if self.is_paused() || self.in_flight >= self.policy.concurrency {
            return None;
        }
        let repeat_at = self.next_repeat_at(shared);
        let ready_at = if self.health.is_unhealthy() {
            // A repeat is a poor probe: it may fail although the target works again.
            self.next_unhealthy_start(shared).or(repeat_at)?
        } else {
            self.next_healthy_start(shared).into_iter().chain(repeat_at).min()?
        };
        let at = ready_at
            .max(self.health.not_before)
            .max(self.rate_at.before(EARLY_START_WINDOW))
            .max(self.rate_limiter.next_start());
        let class = match self.in_flight {
            _ if self.is_slow() => Class::Slow,
            0 if self.latency < QUICK_LATENCY_THRESHOLD => Class::First,
            _ => Class::Further,
        };
        Some((at, PermitQueue { class, is_large: self.needs_bytes }))
    }

    /// Returns when the next request may start while the circuit breaker is closed.
    fn next_healthy_start(&self, shared: &SharedState) -> Option<Time> {
        let is_ready = self.lanes.has_ready() || self.can_admit(shared);
        let due = if is_ready { Time::default() } else { self.lanes.next_retry()? };
        if self.in_flight < self.concurrency_limit(shared) {
            return Some(due);
        }
        // The limit is reached. If only one request is in flight, it may hang because of its event, so a second one may
        // start after a delay.
        let may_add = self.in_flight == 1 && self.health.failures_in_a_row == 0;
        may_add.then(|| due.max(self.rate_limiter.last_start() + self.concurrency.second_request_after()))
    }

    fn concurrency_limit(&self, shared: &SharedState) -> u32 {
        self.concurrency.allowed().min(self.fair_share(shared))
    }

    /// Returns the target's share of the requests while many targets are busy: an equal part, or more for a long
    /// backlog.
    ///
    /// Each request needs a connection. If each of a thousand targets opened some for every small burst, they could not
    /// all be kept, and the next burst would need new handshakes.
    fn fair_share(&self, shared: &SharedState) -> u32 {
        let equal = shared.limits.requests / shared.busy.max(1);
        let waiting = self.ahead() + self.lanes.len();
        equal.max(waiting.div_ceil(EVENTS_PER_EXTRA_REQUEST)).max(1) as u32
    }

    /// Returns when the next request may start while the circuit breaker is open: an untried event, or a half-open
    /// probe.
    fn next_unhealthy_start(&self, shared: &SharedState) -> Option<Time> {
        let has_untried = self.lanes.has_untried() || self.can_admit(shared);
        let has_capacity = self.in_flight == 0 || self.health.condition() == CircuitState::Refusing;
        if has_untried && has_capacity && self.health.takes_untried() {
            return Some(self.rate_limiter.last_start() + UNHEALTHY_REQUEST_INTERVAL);
        }
        let has_event = has_untried || self.lanes.has_ready() || self.lanes.next_retry().is_some();
        (has_event && self.in_flight == 0).then_some(self.health.probe_at())
    }

    /// Starts the target's next event, unless the event is large and no memory is available.
    pub(super) fn start_next_request(
        &mut self,
        class: Class,
        has_bytes: bool,
        shared: &SharedState,
    ) -> Option<ScheduledRequest<B>> {
        let sequence = self.next_event(shared).or_else(|| self.next_repeat(shared))?;
        self.needs_bytes = !has_bytes && large_bytes(self.lanes_of(sequence).get_mut(sequence)?.bytes) > 0;
        if self.needs_bytes {
            self.lanes_of(sequence).mark_ready(sequence);
            return None;
        }
        self.begin_request(sequence, class, shared.now)
    }

    /// Starts this event before all others, if it can be sent now.
    pub(super) fn start_event(&mut self, sequence: Sequence, shared: &SharedState) -> Option<ScheduledRequest<B>> {
        let (at, PermitQueue { class, .. }) = self.next_start(shared)?;
        let can_start = at <= shared.now && self.lanes_of(sequence).can_start(sequence);
        if can_start { self.begin_request(sequence, class, shared.now) } else { None }
    }

    /// Marks an event as being sent, counts it against the rate and the concurrency, and builds its request.
    fn begin_request(&mut self, sequence: Sequence, class: Class, now: Time) -> Option<ScheduledRequest<B>> {
        let is_repeat = self.repeats.lanes.contains(sequence);
        let lanes = if is_repeat { &mut self.repeats.lanes } else { &mut self.lanes };
        let entry = lanes.set_stage(sequence, Stage::Sending)?;
        self.in_flight += 1;
        self.rate_at = self.rate_at.max(now) + self.policy.interval;
        Some(ScheduledRequest {
            target: self.id,
            sequence,
            stored_at: entry.stored_at,
            body: entry.body.take(),
            bytes: entry.bytes,
            attempt: entry.retry_state.attempts.saturating_add(1),
            was_dead: entry.retry_state.was_dead,
            is_repeat,
            is_suspect: entry.retry_state.suspect,
            was_rejected: entry.retry_state.was_rejected(),
            permit: Permit { class, bytes: large_bytes(entry.bytes) },
            start: self.rate_limiter.start(now),
            others: self.in_flight - 1,
        })
    }

    /// Chooses the next event, normally the oldest. After a failure, an event that has not failed is preferred, because
    /// only that shows who is at fault. Otherwise, a few events that always fail would open the circuit breaker of a
    /// working target, and keep it open.
    fn next_event(&mut self, shared: &SharedState) -> Option<Sequence> {
        if self.rate_limiter.wants_retry()
            && let Some(rejected) = self.lanes.pop_ready(ReadyFilter::Failed, shared.now)
        {
            return Some(rejected);
        }
        let among = if self.health.failures_in_a_row > 0 { ReadyFilter::Untried } else { ReadyFilter::All };
        loop {
            if let Some(next) = self.lanes.pop_ready(among, shared.now) {
                return Some(next);
            }
            if !self.admit(shared) {
                break;
            }
        }
        if !self.health.is_unhealthy() {
            return self.lanes.pop_ready(ReadyFilter::All, shared.now);
        }
        let is_probe_due = self.in_flight == 0 && shared.now >= self.health.probe_at();
        if is_probe_due { self.next_probe() } else { None }
    }

    /// Chooses the event for a half-open probe, round-robin among the keys that have failed.
    fn next_probe(&mut self) -> Option<Sequence> {
        let next = self.lanes.next_key(self.probed).or_else(|| self.lanes.next_key(Sequence::MIN));
        // If no event can be sent, `ready` may still have outdated entries. `pop_ready` removes them, or the target
        // would keep asking for a permit.
        self.probed = next.or_else(|| self.lanes.pop_ready(ReadyFilter::All, Time(i64::MAX)))?;
        Some(self.probed)
    }

    /// Makes an event a dead letter. A repeat that is a dead letter never blocks other events.
    pub(super) fn make_dead_letter(&mut self, sequence: Sequence, limits: &DeliveryLimits) {
        self.lanes.make_dead_letter(sequence, limits.after_dead_letter);
        self.repeats.lanes.make_dead_letter(sequence, AfterDeadLetter::Pass);
    }

    /// Drops all bodies, and all but the first `keep` buffered events of each backlog.
    fn free_memory(&mut self, keep: usize) {
        self.backlog.free_memory(keep);
        self.lanes.drop_bodies();
        self.repeats.backlog.free_memory(keep);
        self.repeats.lanes.drop_bodies();
    }

    /// Resets the circuit breaker and the learned limits, after a pause or a change of the URL.
    pub(super) fn resume(&mut self) {
        self.health.reset();
        self.concurrency = ConcurrencyLimiter::new();
        self.rate_limiter.reset();
        self.latency = Duration::ZERO;
        self.lanes.release_if(|_| true);
        self.repeats.forget_failures();
        self.repeats.lanes.release_if(|_| true);
    }

    /// Applies new settings. A new filter makes the target select its events again, up to `head`, the last one read.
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

    /// Counts and reports events that were removed from the stream before they were delivered.
    pub(super) fn expire(&mut self, events: u64, shared: &mut SharedState) {
        if events > 0 {
            self.expired += events;
            shared.notices.push((self.id, Notice::Expired(events)));
        }
    }
}

/// Returns how many bytes a request uses from the budget for large requests.
fn large_bytes(bytes: Option<u32>) -> usize {
    let bytes = bytes.unwrap_or(UNKNOWN_BYTES) as usize;
    if bytes > SMALL { bytes } else { 0 }
}
