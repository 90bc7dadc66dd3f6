//! Collects the scheduler's changes for the next *save* (the periodic write of its state to the database), and restores
//! that state when this process takes over from the last owner, the deliverer that held the lease.
//!
//! A save calls `take_changes`, writes the result, and then calls `saved`. It stores one row for each changed target
//! (webhook endpoint), and one for each event that a target has started on and not finished. Requests normally do not
//! wait for a save. Just after a crash they do, so that an event which crashes the process can be identified.

use std::mem::take;

use super::Scheduler;
use super::crashes::Interruption;
use crate::rules::lanes::{EventRecord, Stage};
use crate::rules::policy::Policy;
use crate::rules::target::{ScheduledRequest, TargetRecord, TargetState};
use crate::rules::{Sequence, TargetId};

/// With this many new rows, the next save begins at once, and reading slows down until then.
const LARGE_SAVE: usize = 4000;

/// What has changed since the last save. It is saved together with the position of the main reader, or not at all.
#[derive(Debug, Default)]
pub(crate) struct UnsavedChanges {
    pub(crate) targets: Vec<TargetRecord>,
    pub(crate) events: Vec<EventRecord>,
    /// The events whose rows are deleted.
    pub(crate) finished: Vec<(TargetId, Sequence)>,
    pub(crate) removed: Vec<TargetId>,
    /// Targets that the rules have paused, and whose rows do not say so yet.
    pub(crate) paused: Vec<TargetId>,
}

#[derive(Debug)]
pub(super) struct Saving<B> {
    /// How many events had rows at the last save.
    rows: usize,
    /// The targets (webhook endpoints) that have changed, and those that were removed, since the last save.
    pub(super) changed: Vec<TargetId>,
    pub(super) removed: Vec<TargetId>,
    /// The requests that wait for the next save, and those that wait for the save in progress.
    pub(super) unsaved: Vec<ScheduledRequest<B>>,
    being_saved: Vec<ScheduledRequest<B>>,
}

impl<B> Saving<B> {
    pub(super) fn new() -> Self {
        Self { rows: 0, changed: Vec::new(), removed: Vec::new(), unsaved: Vec::new(), being_saved: Vec::new() }
    }
}

impl<B: Clone> Scheduler<B> {
    /// Adds a target as the last owner has saved it.
    pub(crate) fn restore_target(&mut self, policy: Policy, record: &TargetRecord) {
        let (id, head) = (record.target, self.readers.head);
        // Begin with the saved filter, so that `set_policy` notices a changed one and selects the events again.
        self.insert(id, TargetState::new(id, Policy { filter: record.filter, ..policy }, Some(record)));
        self.update(id, |target, _| target.set_policy(policy, head));
        // `update` has marked the target as changed. Undo that if its row is still accurate, or the first save would
        // write every target.
        let is_row_accurate = policy.filter == record.filter && record.health.pause_cause.is_none();
        if is_row_accurate && let Some(slot) = self.targets.get_mut(&id) {
            slot.is_changed = false;
            self.saving.changed.pop();
        }
    }

    /// Adds an event as the last owner has saved it. [`restored`](Self::restored) has to follow the last one.
    pub(crate) fn restore_event(&mut self, record: &EventRecord) {
        let EventRecord { target, sequence, retry_state, .. } = *record;
        if record.state == Stage::Sending {
            self.crashes.interruptions.push(Interruption { target, sequence, retry_state });
        }
        self.update(target, |target, shared| {
            if record.is_repeat {
                target.repeats.restore(record);
            } else {
                target.lanes.restore(record, shared.limits.after_dead_letter);
            }
        });
    }

    /// Makes a target skip an event when it comes from the stream. A restore of the database has given the event a new
    /// sequence, and the target still has a row for it from before.
    pub(crate) fn restore_displaced(&mut self, id: TargetId, event_id: Box<str>) {
        self.update(id, |target, _| target.displaced.insert(event_id));
    }

    /// Returns whether requests or readers wait for the next save.
    pub(crate) fn needs_save(&self) -> bool {
        !self.saving.unsaved.is_empty() || self.has_large_save()
    }

    pub(super) fn has_large_save(&self) -> bool {
        self.shared.in_lanes.saturating_sub(self.saving.rows) >= LARGE_SAVE
    }

    /// Begins a save. It has to succeed before the next one begins.
    pub(crate) fn take_changes(&mut self) -> UnsavedChanges {
        let mut changes = UnsavedChanges { removed: take(&mut self.saving.removed), ..UnsavedChanges::default() };
        // After a crash, every request in flight needs a row. If the process crashes again, the rows then show whether
        // a suspect (an event that was in flight at the last crash) was the only one being sent.
        let needs_all_rows = !self.saving.unsaved.is_empty() || self.has_suspects();
        for id in take(&mut self.saving.changed) {
            let Some(slot) = self.targets.get_mut(&id).filter(|slot| slot.is_changed) else { continue };
            let target = &mut slot.target;
            // The tail holds the most recently started events, which get no rows because they will probably finish
            // soon. Clearing the tail gives each of them a row.
            if needs_all_rows {
                target.backlog.tail.clear();
            }
            target.backlog.tail.begin_save();
            changes.targets.push(target.record(&self.shared));
            target.take_changes(&mut changes.events, &mut changes.finished);
            // A save may fail to mark the target as paused, because its row is locked. So each save asks for that
            // again, until the policy that is read from the row says `paused`.
            let must_pause = target.is_paused() && !target.policy.paused;
            changes.paused.extend(must_pause.then_some(id));
            slot.is_changed = must_pause || target.backlog.tail.first().is_some();
            if slot.is_changed {
                self.saving.changed.push(id);
            }
        }
        self.saving.rows = self.shared.in_lanes;
        self.saving.being_saved.append(&mut self.saving.unsaved);
        changes
    }

    /// Records that the last changes are saved, and releases the requests that waited for them.
    pub(crate) fn saved(&mut self) {
        self.released.extend(self.saving.being_saved.drain(..));
    }
}
