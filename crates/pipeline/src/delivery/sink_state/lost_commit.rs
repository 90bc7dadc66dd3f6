//! Detects a database that was restored together with its slot and its checkpoint, as from a disk snapshot.
//!
//! Nothing in such a database shows the restore, and it soon has as much WAL as before. But the stream's last event
//! (the *tail*) is then after the checkpoint. After a crash of the relay, the slot sends that transaction again, even if
//! its rows were deleted. After a restore, the slot passes its position without sending it.
//!
//! New events may reuse the ids of the lost ones, so nothing is published until the source has reached the tail. If the
//! window fills first, the commit times of its events show the restore. No checkpoint is saved meanwhile, because the
//! next relay could then not repeat the check.

use tokio::time::sleep;
use waljet_event::{Lsn, Position, Timestamp};
use waljet_fault::Fault;

use super::{RECHECK_INTERVAL, SinkState};
use crate::delivery::window::WindowEntry;
use crate::diagnosis::gap::lost_commit;
use crate::{Checkpoint, Opened};

/// How many transactions with dropped events are remembered before the tail is known. If it is among later ones,
/// it counts as lost, and the relay stops.
const MAX_DROPPED: usize = 1 << 17;

/// A commit takes its time before it takes its place in the WAL, so the two orders differ by up to this many
/// microseconds.
const COMMIT_TIME_TOLERANCE: i64 = 1_000_000;

/// The state of the check, since this relay took over the slot.
#[derive(Debug, Default)]
pub(super) struct CommitCheck {
    /// The slot sends all transactions from here on; `None` if there is nothing to check any more.
    from: Option<Lsn>,
    /// When the checkpoint was saved.
    saved_at: Option<Timestamp>,
    /// When the database last started, which it must have done after the tail's commit.
    started: Option<Timestamp>,
    /// The tail, with its commit time, until the source has reached it.
    expected: Option<(Position, Option<Timestamp>)>,
    /// The transactions whose events a rule has dropped. That rule may be newer than the tail.
    dropped: Vec<Lsn>,
}

impl CommitCheck {
    /// Prepares the check for a relay that resumes at a checkpoint, with a slot that is at this position.
    pub(super) fn after(checkpoint: Option<&Checkpoint>, slot: Lsn) -> Self {
        let from = checkpoint.map(|checkpoint| checkpoint.confirmed.lsn.max(slot));
        Self { from, saved_at: checkpoint.map(|checkpoint| checkpoint.at), ..Self::default() }
    }

    /// Returns whether the database may have been restored since the checkpoint, and the check has no result yet.
    pub(super) fn is_pending(&self) -> bool {
        self.expected.is_some() || self.saved_at.is_some_and(|saved_at| self.started > Some(saved_at))
    }

    pub(super) fn note_dropped(&mut self, commit_lsn: Lsn) {
        let matters = self.expected.map_or(self.dropped.len() < MAX_DROPPED, |(tail, _)| tail.commit_lsn == commit_lsn);
        if self.from.is_some() && matters && self.dropped.last() != Some(&commit_lsn) {
            self.dropped.push(commit_lsn);
        }
    }
}

impl SinkState {
    /// Notes when the database last started. A polling source compares its rounds with the stream itself.
    pub(super) fn suspect_restore(&mut self, started: Timestamp) {
        self.takeover.commits.started =
            (!self.source_checks_stream && self.identifies_by_position()).then_some(started);
    }

    /// At the first opening, waits until the source has sent the tail's transaction, if a restore may have lost it.
    /// Returns `false` if the source has ended before that.
    pub(crate) async fn wait_for_tail_commit(&mut self, opened: &Opened) -> Result<bool, Fault> {
        if self.takeover.tail_checked {
            return Ok(true);
        }
        match self.unverified_tail(opened) {
            Some(expected) => self.takeover.commits.expected = Some(expected),
            None => self.takeover.commits = CommitCheck::default(),
        }
        loop {
            self.check_tail_commit()?;
            self.publish_progress();
            // With a full window, the source gets no further before events leave it. The check then goes on meanwhile.
            if self.takeover.commits.expected.is_none() || self.is_window_full() {
                return Ok(true);
            }
            if self.deadline.is_some() {
                return Ok(false);
            }
            self.run_while_receiving(sleep(RECHECK_INTERVAL)).await?;
        }
    }

    fn is_window_full(&self) -> bool {
        self.items.is_empty() && self.budget.is_full()
    }

    /// Fails if the source has passed the tail without sending its transaction.
    pub(super) fn check_tail_commit(&mut self) -> Result<(), Fault> {
        let Some((tail, time)) = self.takeover.commits.expected else { return Ok(()) };
        let is_reached = self.window.last_mark() > tail.commit_lsn
            || self.takeover.last_admitted.is_some_and(|last| last.commit_lsn >= tail.commit_lsn);
        if !is_reached {
            // An event that precedes the tail in the WAL cannot have been committed long after it. That trusts the
            // clock, so it counts only if the relay cannot wait for better evidence.
            let cannot_wait = self.takeover.tail_checked || self.is_window_full();
            let newest = self.window.newest().map(|entry| entry.commit_time.0.saturating_sub(COMMIT_TIME_TOLERANCE));
            let is_newer = time.is_some_and(|time| newest > Some(time.0));
            return if cannot_wait && is_newer { Err(lost_commit(tail)) } else { Ok(()) };
        }
        // A new transaction can have the same LSN, but not the same time.
        let is_tail = |entry: &WindowEntry| {
            entry.position.commit_lsn == tail.commit_lsn && time.is_none_or(|time| time == entry.commit_time)
        };
        let dropped = std::mem::take(&mut self.takeover.commits).dropped;
        let mut entries = (self.window.front()..self.window.end()).filter_map(|number| self.window.get(number));
        if dropped.contains(&tail.commit_lsn) || entries.any(is_tail) { Ok(()) } else { Err(lost_commit(tail)) }
    }

    /// Returns the tail with its commit time, if the slot must send it. A tail from another timeline, or past the end
    /// of the WAL, needs no wait: `check_tail` judges it.
    fn unverified_tail(&self, opened: &Opened) -> Option<(Position, Option<Timestamp>)> {
        let CommitCheck { from, started, .. } = self.takeover.commits;
        let (tail, server, time) = (opened.tail?, self.identity.as_ref()?, opened.read_back.tail_commit_time);
        let position = tail.position;
        let is_sent_by_slot = position.history == server.history
            && (from?..server.wal_end).contains(&position.commit_lsn)
            && !position.is_from_table()
            && !position.is_polled();
        // The checkpoint knows the tail if an earlier relay has checked it, or if an operator has accepted its loss.
        let is_known = self.stream.as_ref().is_some_and(|seen| seen.includes(&opened.created, tail));
        (is_sent_by_slot && !is_known && time < Some(started?)).then_some((position, time))
    }
}
