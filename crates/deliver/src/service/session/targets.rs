//! Keeps the targets (webhook endpoints) in memory in sync with the database and the configuration: loads them at a
//! takeover, and then applies changes.

use std::sync::Arc;

use tokio::sync::watch;
use waljet_fault::hint::command;
use waljet_fault::{Fault, hint, shell_operand};

use super::OwnerSession;
use crate::error::{PUBLIC_TYPES_HINT, SETTINGS};
use crate::registry::{PreparedSettings, Registry};
use crate::rules::Instruction;
use crate::store::{DeliveryLease, TargetChange, TargetRow, WebhookDatabase};

impl OwnerSession {
    /// Reads all targets and their events, page by page. This may take long, so the lease is renewed after each page.
    pub(super) async fn restore(&mut self, database: &WebhookDatabase, lease: &DeliveryLease) -> Result<(), Fault> {
        // Keyset pagination: `after` stays `None` after an empty page, which ends the loop.
        let mut after = Some(-1);
        while let Some(id) = after.take() {
            self.advance();
            for (row, record) in database.targets_after(id).await? {
                after = Some(row.id);
                self.warn_of_empty_list(&row);
                match record {
                    Some(record) => self.scheduler.restore_target(self.registry.set(row), &record),
                    None => self.set_target(row),
                }
            }
            lease.renew(database).await?;
        }
        let mut after = Some((-1, 0));
        while let Some(last) = after.take() {
            self.advance();
            for record in database.events_after(last).await? {
                after = Some((record.target, record.sequence));
                self.scheduler.restore_event(&record);
            }
            lease.renew(database).await?;
        }
        // Displaced events have rows from before a restore changed their sequences, and are recognized by id.
        for (target, event_id) in database.displaced().await? {
            self.scheduler.restore_displaced(target, event_id);
        }
        self.scheduler.restored();
        self.warn_of_unknown_targets();
        Ok(())
    }

    fn set_target(&mut self, row: TargetRow) {
        let (id, start_after) = (row.id, row.start_after.max(self.began_after));
        self.warn_of_empty_list(&row);
        // Other types may be the operator's answer to that report.
        if self
            .registry
            .get(id)
            .is_some_and(|before| !row.configured && before.row.options.events != row.options.events)
        {
            self.scheduler.set_passed_over_tenants(id, false);
        }
        self.scheduler.set_target(id, self.registry.set(row), start_after);
    }

    /// Gives the current public event types to each target that is limited to them.
    fn set_public_types(&mut self, patterns: &Arc<[String]>) {
        let is_outdated = |row: &&TargetRow| row.public_types.as_ref().is_some_and(|before| before != patterns);
        let outdated: Vec<_> = self.registry.rows().filter(is_outdated).cloned().collect();
        for row in outdated {
            self.set_target(TargetRow { public_types: Some(Arc::clone(patterns)), ..row });
        }
        self.has_logged_empty_list &= patterns.is_empty();
    }

    fn warn_of_empty_list(&mut self, row: &TargetRow) {
        if row.awaits_public_types() && !std::mem::replace(&mut self.has_logged_empty_list, true) {
            tracing::warn!(hint = PUBLIC_TYPES_HINT, "webhooks wait, because waljet.public_event_type is empty");
        }
    }

    /// Applies a row of `waljet.target_change`: updates or removes the target, and carries out any instruction.
    pub(super) fn apply(&mut self, mut change: TargetChange) {
        let event = change.take_event();
        let (id, instruction) = (change.target, change.instruction());
        self.applied.push(change.number);
        if let Some(patterns) = &change.public_types {
            return self.set_public_types(patterns);
        }
        let Some(row) = change.current else {
            self.scheduler.remove_target(id);
            self.take_notices();
            self.registry.remove(id);
            self.recent.forget(id);
            // The target was deleted. If the configuration still has it, the maintenance task gives it a new row.
            return self.maintenance.wake();
        };
        self.set_target(row);
        if let Some(instruction) = instruction {
            self.scheduler.instruct(id, instruction);
        }
        if let Some(event) = event {
            self.scheduler.resend_event(id, event);
        }
    }

    /// Prepares all targets again if the configuration or one of its files has changed. Returns false, and changes
    /// nothing, if the master key is another one.
    pub(super) fn follow_settings(&mut self, settings: &mut watch::Receiver<Arc<PreparedSettings>>) -> bool {
        if !settings.has_changed().unwrap_or(false) {
            return true;
        }
        let prepared = settings.borrow_and_update().clone();
        if prepared.key_fingerprint() != self.key_fingerprint {
            return false;
        }
        let before = std::mem::replace(&mut self.registry, Registry::new(prepared));
        for row in before.rows() {
            self.set_target(row.clone());
            // A new URL gets a fresh start, without the failures of the old one.
            if !row.paused
                && self.registry.get(row.id).is_some_and(|current| current.row.options.url != row.options.url)
            {
                self.scheduler.instruct(row.id, Instruction::Resume);
            }
        }
        self.warn_of_unknown_targets();
        self.maintenance.wake();
        true
    }

    fn warn_of_unknown_targets(&self) {
        for TargetRow { name, .. } in self.registry.rows().filter(|row| row.options.url.is_none()) {
            let hint = hint!(
                "add the target to the configuration again, or drop its events: {}",
                command(format!("targets remove {}", shell_operand(name)))
            );
            tracing::warn!(
                code = %SETTINGS,
                name,
                hint = %hint.printed(),
                "a target is not in [[targets]] any more; its events wait"
            );
        }
    }
}
