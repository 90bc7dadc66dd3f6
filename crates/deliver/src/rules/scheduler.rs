//! The scheduler for all targets (webhook endpoints): it decides which request starts next. It does no I/O. Its caller
//! sets the time with `advance`, sends what `start_next_request` returns, and reports each result to `finish_request`.
//!
//! Each target decides for itself when it could send. Until then it has a timer, and from then on it waits in a queue
//! for a *permit*, one of the limited number of concurrent requests. A target's events are in its *backlog* until it
//! starts on them, and then in *lanes*, one FIFO queue per aggregate. Those that have failed, or wait behind a failed
//! event, are *parked*.
//!
//! `readers` feeds the scheduler with events, `saving` persists its state for the next process (a *save*), and
//! `crashes` isolates a *suspect*: an event that may have crashed the previous process.

mod crashes;
mod readers;
mod saving;

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::sync::Arc;

use self::crashes::Crashes;
pub(crate) use self::crashes::Handover;
use self::readers::{Demand, ReaderState};
use self::saving::Saving;
pub(crate) use self::saving::UnsavedChanges;
use super::backlog::{Arrival, Summary};
use super::lanes::Stage;
use super::outcome::{Notice, RequestOutcome};
use super::permits::{Permits, QueueEntry};
use super::policy::{DeliveryLimits, Policy};
use super::target::{ScheduledRequest, SharedState, TargetState};
use super::{Sequence, TargetId, Time};

/// What an operator wants of a target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Instruction {
    /// Forget the target's failures, and send now.
    Resume,
    /// Resend the target's events after this sequence.
    Resend(Sequence),
    /// Try this dead letter again.
    Retry(Sequence),
    /// Drop this event.
    Discard(Sequence),
}

/// Decides about all requests. `B` is the body of a request.
#[derive(Debug)]
pub(crate) struct Scheduler<B> {
    targets: HashMap<TargetId, Box<Slot<B>>>,
    shared: SharedState,
    permits: Permits,
    /// When each target must be looked at again, earliest first.
    timers: BTreeSet<(Time, TargetId)>,
    readers: ReaderState,
    saving: Saving<B>,
    crashes: Crashes,
    /// Requests that had to wait for a save, and may start now.
    released: VecDeque<ScheduledRequest<B>>,
}

/// A target, and what it waits for.
#[derive(Debug)]
struct Slot<B> {
    target: TargetState<B>,
    /// The target's entry in a permit queue, while it has a request that could start.
    queue_entry: Option<QueueEntry>,
    /// The time of the target's entry in `timers`.
    timer: Option<Time>,
    /// What the target needs from the stream.
    demand: Demand,
    /// Whether the next save must write the target.
    is_changed: bool,
}

impl<B: Clone> Scheduler<B> {
    /// Begins without targets. The main reader, which follows the stream for all targets, continues after `head`.
    pub(crate) fn new(limits: DeliveryLimits, head: Sequence, handover: Handover, seed: u64) -> Self {
        let random = fastrand::Rng::with_seed(seed);
        Self {
            targets: HashMap::new(),
            shared: SharedState {
                now: Time::default(),
                limits,
                random,
                busy: 0,
                ahead: 0,
                in_lanes: 0,
                parked: 0,
                notices: Vec::new(),
            },
            permits: Permits::new(limits.requests),
            timers: BTreeSet::new(),
            readers: ReaderState::new(head),
            saving: Saving::new(),
            crashes: Crashes::new(handover),
            released: VecDeque::new(),
        }
    }

    /// Sets the time for the next calls, and requeues the targets whose timers are due.
    pub(crate) fn advance(&mut self, now: Time) {
        self.shared.now = now;
        while let Some((_, id)) = self.timers.first().copied().filter(|(at, _)| *at <= now) {
            self.update(id, |_, _| ());
        }
    }

    /// Returns the time of the next timer, at which the scheduler must be advanced even if nothing happens.
    pub(crate) fn wake_at(&self) -> Option<Time> {
        let now = self.shared.now;
        let times = [
            self.timers.first().map(|(at, _)| *at),
            self.crashes.alone_until(now),
            self.permits.wake_at(now),
            self.reader_waits_until(),
            self.scans_wait_until(),
        ];
        times.into_iter().flatten().min()
    }

    /// Changes a target, or adds one whose events are after `start_after`.
    pub(crate) fn set_target(&mut self, id: TargetId, policy: Policy, start_after: Sequence) {
        let head = self.readers.head;
        if self.update(id, |target, _| target.set_policy(policy, head)).is_none() {
            self.insert(id, TargetState::new(id, policy, None));
            self.update(id, |target, _| target.backlog.rewind(start_after, head));
        }
    }

    fn insert(&mut self, id: TargetId, target: TargetState<B>) {
        let slot = Slot { target, queue_entry: None, timer: None, demand: Demand::default(), is_changed: false };
        self.targets.insert(id, Box::new(slot));
    }

    /// Records whether a target has missed events because it has no tenant.
    pub(crate) fn set_passed_over_tenants(&mut self, id: TargetId, has_missed: bool) {
        self.update(id, |target, _| target.passed_over_tenants = has_missed);
    }

    /// Removes a target with its events.
    pub(crate) fn remove_target(&mut self, id: TargetId) {
        // First make the target empty and paused, which removes it from all queues and totals.
        self.update(id, |target, shared| {
            shared.notices.push((id, Notice::Removed(target.backlog.len() + target.lanes.len() as u64)));
            *target = TargetState::new(id, Policy { paused: true, ..target.policy }, None);
        });
        self.targets.remove(&id);
        self.saving.removed.push(id);
    }

    pub(crate) fn instruct(&mut self, id: TargetId, instruction: Instruction) {
        let head = self.readers.head;
        self.update(id, |target, _| match instruction {
            Instruction::Resume => target.resume(),
            Instruction::Resend(after) => target.resend(after, head),
            Instruction::Discard(sequence) => {
                target.backlog.tail.cut_after(sequence);
                target.lanes_of(sequence).remove(sequence);
            }
            Instruction::Retry(sequence) => {
                let lanes = target.lanes_of(sequence);
                if let Some(entry) = lanes.get_mut(sequence).filter(|entry| entry.stage != Stage::Sending) {
                    entry.retry_state.crashes = 0;
                    lanes.release(sequence);
                    target.repeats.forget_failures();
                    target.health.probe_now();
                }
            }
        });
    }

    /// Sends one event now, whether it is finished or has failed.
    pub(crate) fn resend_event(&mut self, id: TargetId, summary: Arc<Summary>) {
        let (head, sequence) = (self.readers.head, summary.sequence);
        self.instruct(id, Instruction::Retry(sequence));
        self.update(id, |target, shared| target.resend_event(Arrival { summary, body: None }, head, shared));
    }

    /// Starts the next request. Its result must be passed to [`Self::finish_request`].
    pub(crate) fn start_next_request(&mut self) -> Option<ScheduledRequest<B>> {
        if let Some(request) = self.released.pop_front() {
            return Some(request);
        }
        loop {
            let request = self.start_suspect().or_else(|| self.next_queued_request())?;
            self.permits.occupy(request.permit, self.shared.now);
            if !self.crashes.needs_save(&request, self.shared.now) {
                return Some(request);
            }
            // Just after a crash, a request is saved before it is sent, in case it crashes the process again.
            self.saving.unsaved.push(request);
        }
    }

    /// Starts a request of the target that has waited longest, unless a crash suspect is being sent alone.
    fn next_queued_request(&mut self) -> Option<ScheduledRequest<B>> {
        while self.crashes.alone_until(self.shared.now).is_none() {
            let (id, class) = self.permits.dequeue_next(self.shared.now)?;
            self.targets.get_mut(&id)?.queue_entry = None;
            let has_bytes = self.permits.has_bytes(class);
            if let Some(request) =
                self.update(id, |target, shared| target.start_next_request(class, has_bytes, shared))?
            {
                return Some(request);
            }
        }
        None
    }

    pub(crate) fn finish_request(&mut self, request: &ScheduledRequest<B>, outcome: RequestOutcome) {
        self.permits.free(request.permit);
        self.crashes.request_ended();
        self.update(request.target, |target, shared| target.finish_request(request, outcome, shared));
    }

    /// Returns how many events a target has accepted.
    pub(crate) fn delivered(&self, id: TargetId) -> Option<u64> {
        self.targets.get(&id).map(|slot| slot.target.health.delivered)
    }

    pub(crate) fn take_notices(&mut self) -> Vec<(TargetId, Notice)> {
        std::mem::take(&mut self.shared.notices)
    }

    /// Changes a target, and then updates the totals, queues and timers that depend on it. Every change to a target
    /// must go through this method. Returns `None` if there is no such target.
    fn update<T>(
        &mut self,
        id: TargetId,
        change: impl FnOnce(&mut TargetState<B>, &mut SharedState) -> T,
    ) -> Option<T> {
        let Slot { target, queue_entry, timer, demand, is_changed } = &mut **self.targets.get_mut(&id)?;
        let shared = &mut self.shared;
        // The target's share of the totals before the change. The totals are adjusted by the difference below.
        let ahead = target.ahead();
        let in_lanes = target.lanes.len();
        let parked = target.lanes.parked();
        let was_busy = target.is_busy();
        // `up_since` follows the clock while the target is not up, and so stops at the moment when it recovers.
        if target.is_paused() || target.health.is_unhealthy() {
            target.up_since = shared.now;
        }
        let result = change(target, shared);
        target.park_in_pause(shared);
        target.park_blocked(shared);
        shared.busy = shared.busy + usize::from(target.is_busy()) - usize::from(was_busy);
        shared.ahead = shared.ahead + target.ahead() - ahead;
        shared.in_lanes = shared.in_lanes + target.lanes.len() - in_lanes;
        shared.parked = shared.parked + target.lanes.parked() - parked;

        // The target now waits in a permit queue if it could start a request, and otherwise perhaps for a timer.
        let (queue, wake) = match target.next_start(shared) {
            Some((at, queue)) if at <= shared.now => (Some(queue), None),
            Some((at, _)) => (None, Some(at)),
            // Check again later, because other targets may free memory.
            None if target.is_blocked(shared) => (None, Some(shared.now + shared.limits.first_pause)),
            None => (None, target.next_parking_check(shared)),
        };
        // A target that stays in the same queue keeps its position there.
        if let Some(outdated) = queue_entry.take_if(|entry| Some(entry.queue) != queue) {
            self.permits.remove_entry(outdated);
        }
        *queue_entry = queue_entry.or_else(|| queue.map(|queue| self.permits.enqueue(id, queue)));
        if *timer != wake {
            if let Some(outdated) = std::mem::replace(timer, wake) {
                self.timers.remove(&(outdated, id));
            }
            self.timers.extend(wake.map(|at| (at, id)));
        }
        self.readers.update(id, (demand, ahead), (Demand::of(target, shared), target.ahead()));
        if !std::mem::replace(is_changed, true) {
            self.saving.changed.push(id);
        }
        Some(result)
    }
}
