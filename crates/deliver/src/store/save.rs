//! The *save*: one statement with which the deliverer periodically stores its stream position and all changed rows, and
//! renews its lease.
//!
//! The statement is fenced. Its first step, `mine`, updates `waljet.delivery` only if this process is still the owner
//! (has the lease), and the steps that write the other tables join `mine`.

use serde::Serialize;
use waljet_fault::Fault;
use waljet_stream::reader::Position;

use super::database::{WebhookDatabase, numbers, push_json};
use super::lease::{DeliveryLease, RELEASE, SavedProgress, renewal, set_head};
use super::losses::note_loss;
use super::recent::Delivered;
use super::rows::TargetChange;
use crate::rules::{Time, UnsavedChanges};

/// The estimated size of a row in JSON, for reserving memory. Most rows are smaller.
const ROW_BYTES: usize = 512;

/// A table, and how its rows are written.
struct UpsertTable {
    name: &'static str,
    /// The target of `ON CONFLICT`.
    conflict: &'static str,
    /// The columns that are set only on insert (`fixed`), and those that are also updated (`changing`).
    fixed: &'static str,
    changing: &'static str,
    /// Further assignments for an update.
    also: &'static str,
}

const STATE: UpsertTable = UpsertTable {
    name: "target_state",
    conflict: "(target)",
    fixed: "target",
    changing: "behind, filter, blocked, expired, delivered, failed, failures_in_a_row, probes, failing_since, \
               not_before, last_success_at, last_failure_at, last_reason, last_status, pause_cause, \
               passed_over_tenants",
    also: "",
};
const EVENT: UpsertTable = UpsertTable {
    name: "target_event",
    conflict: "(target, sequence) WHERE state <> 'discarded'",
    fixed: "target, sequence, stored_at, key, event_id, event_type",
    changing: "state, due, attempts, counted, delivered_then, crashes, reason, status, was_dead, failing_ms, \
               suspect, bytes, is_repeat",
    also: ", changed_at = now()",
};
const RECENT: UpsertTable = UpsertTable {
    name: "target_recent",
    conflict: "(target, place)",
    fixed: "target, place",
    changing: "event_id, event_type, at, attempts, status",
    also: "",
};

impl UpsertTable {
    /// Adds the step that writes these rows. They may have megabytes, so they are not copied.
    fn write(&self, rows: &[impl Serialize], sql: &mut String) {
        if rows.is_empty() {
            return;
        }
        let Self { name, conflict, fixed, changing, also } = self;
        // The new values for ON CONFLICT: the same columns, each with `excluded.` (the first gets it in `after`).
        let excluded = changing.replace(", ", ", excluded.");
        let before = format!(
            ", write_{name} AS (INSERT INTO waljet.{name} ({fixed}, {changing})
            SELECT {fixed}, {changing} FROM mine, json_populate_recordset(NULL::waljet.{name}, "
        );
        let after = format!(") ON CONFLICT {conflict} DO UPDATE SET ({changing}) = (excluded.{excluded}){also})");
        sql.push_str(&before);
        push_json(sql, rows);
        sql.push_str(&after);
    }
}

/// What the owner does after a save.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Next {
    Continue,
    Stop,
}

/// One save. It is idempotent, so it is repeated if its response is lost.
#[derive(Debug)]
pub(crate) struct Save {
    /// The number of the last save, which the database must have.
    pub(crate) before: u64,
    /// 1 for the first save of an owner.
    pub(crate) number: u64,
    /// The last stream position that was read.
    pub(crate) head: Position,
    /// The last `head` that the relay's journal (its index of published events) covers.
    pub(crate) journaled: Position,
    pub(crate) changes: UnsavedChanges,
    pub(crate) recent: Vec<Delivered>,
    /// The rows of `waljet.target_change` whose effects are in `changes`.
    pub(crate) applied: Vec<i64>,
    /// Whether the position has passed removed events that a target may have wanted.
    pub(crate) has_loss: bool,
    pub(crate) next: Next,
}

impl Save {
    /// Returns whether the save has nothing to write besides the position and the lease.
    pub(crate) fn is_empty(&self) -> bool {
        self.changes.targets.is_empty()
            && self.changes.removed.is_empty()
            && self.recent.is_empty()
            && self.applied.is_empty()
            && !self.has_loss
    }

    /// Returns the progress after this save.
    pub(crate) fn advance(&self, before: SavedProgress) -> SavedProgress {
        let applied = self.applied.iter().copied().max().max(before.applied);
        SavedProgress { head: self.head.sequence, head_stored_at: Time(self.head.stored_at), applied }
    }

    /// Saves, and reads what others have changed.
    ///
    /// Returns `None` if another process has taken over, or if the database has lost an earlier save, as in a failover.
    /// A save contains only differences, so the owner then has to begin again from what the database has.
    pub(crate) async fn run(
        &self,
        database: &WebhookDatabase,
        lease: &DeliveryLease,
    ) -> Result<Option<Vec<TargetChange>>, Fault> {
        const CONTEXT: &str = "save the state of the deliveries";
        let sql = self.statement(lease);
        let mut rows = if self.is_empty() {
            database.repeated(CONTEXT, &sql).await?
        } else {
            database.rows(CONTEXT, &sql).await?
        };
        match rows.pop() {
            None => Ok(None),
            Some(false) => Ok(Some(Vec::new())),
            Some(true) => database.changes(&[]).await.map(Some),
        }
    }

    /// Builds the SQL. It returns no row if it is fenced off, and otherwise whether changes to targets are waiting.
    fn statement(&self, lease: &DeliveryLease) -> String {
        let Self { before, number, head, journaled, .. } = self;
        let applied = self.applied.iter().max();
        let applied = applied.map(|last| format!("applied = greatest(applied, {last}),")).unwrap_or_default();
        let loss = if self.has_loss { note_loss(lease) } else { String::new() };
        // `saves` is the number of the last save. It is already `number` if this save is a repetition.
        let mut sql = format!(
            "{loss}WITH mine AS (UPDATE waljet.delivery SET saves = {number}, {set_head}, {applied} {set_lease}
                WHERE {is_mine} AND saves IN ({before}, {number}) RETURNING 1)",
            set_head = set_head(*head, *journaled),
            set_lease = if self.next == Next::Stop { RELEASE.to_owned() } else { renewal() },
            is_mine = lease.is_mine(),
        );
        let UnsavedChanges { targets, events, finished, .. } = &self.changes;
        // Reserve once instead of growing by doubling, because the allocator keeps each earlier buffer for a second.
        sql.reserve(ROW_BYTES * (targets.len() + events.len() + self.recent.len()) + 32 * finished.len());
        STATE.write(targets, &mut sql);
        EVENT.write(events, &mut sql);
        RECENT.write(&self.recent, &mut sql);
        for (index, step) in self.other_steps().into_iter().enumerate() {
            sql.extend([&format!(", step{index} AS ("), &step, ")"]);
        }
        sql + " SELECT to_json(EXISTS (SELECT FROM waljet.target_change)) FROM mine"
    }

    /// Returns the steps that delete rows and pause targets. Each joins `mine`, which has no row if the lease is lost.
    fn other_steps(&self) -> Vec<String> {
        let UnsavedChanges { finished, removed, paused, .. } = &self.changes;
        let mut steps = Vec::new();
        let applied = numbers(self.applied.iter().copied());
        if !self.applied.is_empty() {
            steps.push(format!("DELETE FROM waljet.target_change USING mine WHERE number = ANY ({applied})"));
        }
        if !finished.is_empty() {
            steps.push(format!(
                "DELETE FROM waljet.target_event e USING mine, unnest({}, {}) f (target, sequence)
                WHERE e.target = f.target AND e.sequence = f.sequence AND e.state <> 'discarded'",
                numbers(finished.iter().map(|(target, _)| *target)),
                numbers(finished.iter().map(|(_, sequence)| *sequence))
            ));
        }
        if !removed.is_empty() {
            let removed = numbers(removed.iter().copied());
            // Discarded events are skipped, because the index by target omits them. `forget_discarded` deletes them.
            for (table, only) in [(STATE, ""), (EVENT, " AND state <> 'discarded'"), (RECENT, "")] {
                steps
                    .push(format!("DELETE FROM waljet.{} USING mine WHERE target = ANY ({removed}){only}", table.name));
            }
        }
        if !paused.is_empty() {
            // Skip a target whose row the service has locked, or that has a pending resume, which this would undo.
            steps.push(format!(
                "UPDATE waljet.target SET paused = true FROM mine WHERE id IN (
                    SELECT id FROM waljet.target t WHERE id = ANY ({}) AND NOT paused
                        AND NOT EXISTS (SELECT FROM waljet.target_change WHERE target = t.id AND kind = 'resume')
                    FOR NO KEY UPDATE SKIP LOCKED)",
                numbers(paused.iter().copied())
            ));
        }
        steps
    }
}
