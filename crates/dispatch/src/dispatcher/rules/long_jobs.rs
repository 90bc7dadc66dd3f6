//! Tasks that keep running when their *owner* (the dispatcher that serves the consumer) stops, so that a deployment
//! need not wait for them.
//!
//! A *long job* is a task with a long timeout. Its events are rows in the database, and its *claim* (the statement with
//! which the worker marks them as done) deletes them. So it cannot take effect twice or out of order, whoever the owner
//! is. A mistake in this module can only repeat a call.
//!
//! 1. An owner that stops records its long jobs in the database, where `waljet.claim` finds their tickets.
//! 2. It releases the consumer when nothing else runs. It then only [reports](RunningJobs::take_reports) what their
//!    workers say, because the next owner may use another NATS server.
//! 3. The next owner marks their events as running, and counts them against `max_running`.
//! 4. When it learns that a job has ended, it revokes the ticket, and decides the outcome as for its own tasks.
//!
//! A job's *ticket* is the fencing token that its claim needs. It survives further takeovers, but not a rewind, nor a
//! restart, failover, restore or copy of the database. It is revoked after `max_silence` without a heartbeat, or after
//! 6 s with the built-in NATS server. The event then runs again, which does not count as an attempt. Neither does a
//! failure that no dispatcher learns of.
//!
//! An owner without support for long jobs (a service that uses `waljet-consumer` directly) stands by while the old
//! dispatcher still reports one.
//!
//! This file writes the table of jobs, for steps 1 and 4. A *sync* is one round trip that writes the pending changes
//! and reads the table back. One is due at each *tick* (about one second) while there are jobs.

mod running;

use std::collections::BTreeSet;
use std::mem::take;

use waljet_engine::database::{JobChanges, JobTable, NewJob, TicketId};

pub(crate) use self::running::RunningJobs;
pub(super) use self::running::{EndedJob, LongJobOptions};
use super::clock::Tick;

/// Keeps the table `waljet.consumer_job` up to date.
#[derive(Debug, Default)]
pub(super) struct JobWriter {
    /// The random number that identifies this owner in its tickets.
    owner_lock: i64,
    /// The open tasks of this owner that the table has, or gets with the next change.
    recorded: BTreeSet<u64>,
    /// What the next sync writes.
    changes: JobChanges,
    /// Whether the next sync must not wait for a tick.
    is_urgent: bool,
    synced_at: Tick,
    /// Whether the last sync showed that a takeover would not terminate any transaction.
    is_takeover_harmless: bool,
}

impl JobWriter {
    pub(super) fn new(owner_lock: i64) -> Self {
        Self { owner_lock, ..Self::default() }
    }

    pub(super) fn ticket(&self, task: u64) -> TicketId {
        TicketId { owner_lock: self.owner_lock, task }
    }

    /// Schedules adding a task to the table. `events` are the numbers of its rows.
    pub(super) fn record(&mut self, task: u64, events: Vec<i64>, options: &LongJobOptions) {
        let job = NewJob { ticket: self.ticket(task), events, terms: serde_json::json!(options).to_string() };
        self.changes.added.push(job);
        self.recorded.insert(task);
        self.is_urgent = true;
    }

    /// Schedules removing a job from the table, after which its ticket can no longer be claimed.
    pub(super) fn revoke(&mut self, ticket: TicketId) {
        self.changes.added.retain(|job| job.ticket != ticket);
        self.changes.revoked.push(ticket);
        self.is_urgent = true;
    }

    /// Records that a task of this owner has ended, and revokes it if it is a long job. While jobs are recorded, any
    /// end triggers a sync: the task's transaction may have been the last one that delayed the release.
    pub(super) fn note_end(&mut self, task: u64) {
        self.is_urgent |= !self.recorded.is_empty();
        if self.recorded.remove(&task) {
            self.revoke(self.ticket(task));
        }
    }

    /// Returns the changes, if it is time for a sync.
    pub(super) fn begin_sync(&mut self, tick: Tick, inherited: &RunningJobs) -> Option<JobChanges> {
        let has_jobs = !self.recorded.is_empty() || !inherited.is_empty();
        let is_due = self.is_urgent || (has_jobs && self.synced_at < tick);
        if !is_due {
            return None;
        }
        // A worker's claim sees these changes only after they are committed. So a second sync has to follow, to check
        // which transactions are open by then.
        self.is_urgent = !self.changes.added.is_empty() || !self.changes.revoked.is_empty();
        self.is_takeover_harmless = false;
        self.synced_at = tick;
        Some(take(&mut self.changes))
    }

    /// Applies the table as it is after a sync. `None` means that it is unusable, so nothing is recorded.
    pub(super) fn finish_sync(&mut self, table: Option<&JobTable>) {
        match table {
            Some(table) => self.is_takeover_harmless = !table.has_fenced_transaction,
            None => *self = Self::new(self.owner_lock),
        }
    }

    /// Returns whether the owner can release the consumer while `tasks` tasks have no outcome yet. All of them must be
    /// recorded as long jobs, and a takeover must not terminate any of their transactions.
    pub(super) fn can_release(&self, tasks: usize) -> bool {
        !self.is_urgent && (tasks == 0 || (tasks == self.recorded.len() && self.is_takeover_harmless))
    }
}
