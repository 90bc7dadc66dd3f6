//! What the next process has to know, and what it makes of it.
//!
//! Requests do not wait for a save, so a crash repeats those since the last one. But an event that crashes the process would never be
//! saved as being sent. So for a moment after a crash, and for each event that was being sent then, the save comes before the request.

use std::mem::take;
use std::time::Duration;

use super::Dispatcher;
use crate::rules::lanes::{EventRecord, Stage};
use crate::rules::outcome::{Notice, Reason};
use crate::rules::policy::Policy;
use crate::rules::target::{Request, Target, TargetRecord};
use crate::rules::{Sequence, TargetId, Time};

/// An event that was being sent at this many crashes in a row becomes a dead letter.
const CRASHES: u8 = 3;
/// For how long after a crash all requests wait for a save.
const CAREFUL: Duration = Duration::from_secs(1);

/// With this many new rows, the next save begins at once, and reading slows down until then.
const LARGE_SAVE: usize = 4000;

/// How the last owner has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Handover {
    /// It has given up its lease, or there was none.
    Clean,
    /// Its lease has ended.
    Crash,
}

/// What has changed since the last save. It is saved together with the position of the main reader, or not at all.
#[derive(Debug, Default)]
pub(crate) struct Changes {
    pub(crate) targets: Vec<TargetRecord>,
    pub(crate) events: Vec<EventRecord>,
    pub(crate) finished: Vec<(TargetId, Sequence)>,
    pub(crate) removed: Vec<TargetId>,
    /// Targets that the rules have paused, and whose rows do not say so yet.
    pub(crate) paused: Vec<TargetId>,
}

#[derive(Debug)]
pub(super) struct Saving<B> {
    handover: Handover,
    first_request: Option<Time>,
    /// How many events had rows at the last save.
    rows: usize,
    pub(super) changed: Vec<TargetId>,
    pub(super) removed: Vec<TargetId>,
    /// Requests that wait for the next save, and for the one that has begun.
    unsaved: Vec<Request<B>>,
    being_saved: Vec<Request<B>>,
}

impl<B> Saving<B> {
    pub(super) fn new(handover: Handover) -> Self {
        let (changed, removed, unsaved, being_saved) = Default::default();
        Self { handover, first_request: None, rows: 0, changed, removed, unsaved, being_saved }
    }

    /// Returns a request, unless it has to wait for a save.
    pub(super) fn pass(&mut self, request: Request<B>, now: Time) -> Option<Request<B>> {
        let is_early = now.since(*self.first_request.get_or_insert(now)) < CAREFUL;
        if request.is_suspect || self.handover == Handover::Crash && is_early {
            self.unsaved.push(request);
            return None;
        }
        Some(request)
    }
}

impl<B: Clone> Dispatcher<B> {
    /// Adds a target as the last owner has saved it.
    pub(crate) fn restore_target(&mut self, policy: Policy, record: &TargetRecord) {
        let (id, head) = (record.target, self.reading.head);
        self.insert(id, Target::new(id, Policy { filter: record.filter, ..policy }, Some(record)));
        self.update(id, |target, _| target.set_policy(policy, head));
        // Otherwise the first save would write every target.
        if let Some(scheduled) =
            self.targets.get_mut(&id).filter(|_| policy.filter == record.filter && record.health.pause_cause.is_none())
        {
            scheduled.is_changed = false;
            self.saving.changed.pop();
        }
    }

    /// Adds an event as the last owner has saved it.
    pub(crate) fn restore_event(&mut self, mut record: EventRecord) {
        let (id, sequence, was_sending) = (record.target, record.sequence, record.state == Stage::Sending);
        if was_sending {
            record.tries.crashes = if self.saving.handover == Handover::Crash { record.tries.crashes + 1 } else { 0 };
        }
        if record.tries.crashes >= CRASHES {
            (record.tries.reason, record.tries.status) = (Some(Reason::Crashes), None);
        }
        self.update(id, |target, shared| {
            target.lanes.restore(&record, shared.limits.after_dead_letter);
            match record.tries.crashes {
                _ if !was_sending => {}
                0 | 1 => target.lanes.release(sequence),
                // Most of them are harmless. They start at different times, so that one event does not take the others with it.
                2 => target.lanes.retry_at(sequence, shared.now + CAREFUL.mul_f64(shared.random.f64())),
                CRASHES.. => {
                    target.lanes.make_dead_letter(sequence, shared.limits.after_dead_letter);
                    shared.notices.push((id, Notice::DeadLetter(sequence, Reason::Crashes.into())));
                }
            }
        });
    }

    /// Returns whether requests or readers wait for the next save.
    pub(crate) fn needs_save(&self) -> bool {
        !self.saving.unsaved.is_empty() || self.has_large_save()
    }

    pub(super) fn has_large_save(&self) -> bool {
        self.shared.in_lanes.saturating_sub(self.saving.rows) >= LARGE_SAVE
    }

    /// Begins a save. It has to succeed before the next one begins.
    pub(crate) fn take_changes(&mut self) -> Changes {
        let mut changes = Changes { removed: take(&mut self.saving.removed), ..Changes::default() };
        for id in take(&mut self.saving.changed) {
            let Some(scheduled) = self.targets.get_mut(&id).filter(|scheduled| scheduled.is_changed) else { continue };
            let target = &mut scheduled.target;
            changes.targets.push(target.record(&self.shared));
            target.lanes.take_changes(id, &mut changes.events, &mut changes.finished);
            target.backlog.ahead.shrink_to(2 * target.backlog.ahead.len());
            // The row may be locked, so this is repeated until the row says it.
            scheduled.is_changed = target.is_paused() && !target.policy.paused;
            if scheduled.is_changed {
                changes.paused.push(id);
                self.saving.changed.push(id);
            }
        }
        self.saving.rows = self.shared.in_lanes;
        self.saving.being_saved.append(&mut self.saving.unsaved);
        changes
    }

    /// The last changes are saved.
    pub(crate) fn saved(&mut self) {
        self.released.extend(self.saving.being_saved.drain(..));
    }
}
