//! Decides which outbox rows cleanup may delete: those that are visible in the PostgreSQL snapshot of a checkpoint (the
//! relay's saved progress). All such rows are stored in the stream.
//!
//! The snapshot must belong to the database's current history (cluster and timeline), since a restored or promoted
//! server reuses transaction ids. And NATS must still have the events that the checkpoint covers. If it has lost some,
//! the rows are the only copy, and a catch-up (which republishes them from the table) needs them. So NATS is checked
//! before each cleanup: nobody may have noticed the loss yet.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use waljet_event::{History, Lsn};
use waljet_fault::Remedy::StartRelay;
use waljet_fault::{Fault, hint};

use crate::diagnosis::BrokerComparison;
use crate::error::RETENTION;
use crate::poll::POLLED;
use crate::{BrokerView, Checkpoint, DeadLetters, StreamMark, Visible};

/// The maximum number of snapshots to keep. Old ones are needed to tell the age of rows that have no timestamp.
const MAX_SNAPSHOTS: usize = 1000;

/// The snapshots of the checkpoints so far, all of one history.
#[derive(Debug, Default)]
pub struct Snapshots {
    history: Option<History>,
    /// The first snapshot that was seen on a timeline after the first. It is not used, because the checkpoint may have
    /// carried it over from the old timeline.
    suspect_snapshot: Option<String>,
    /// The snapshots with the time at which each was added, oldest first.
    usable: VecDeque<(Instant, Visible)>,
}

impl Snapshots {
    /// Begins with a history to which the next snapshot is known to belong.
    #[must_use]
    pub fn of(history: History) -> Self {
        Self { history: Some(history), ..Self::default() }
    }

    /// Adds the snapshot of a checkpoint, and returns whether rows may be deleted. They may not while the checkpoint
    /// records a gap (events may be missing from the stream).
    pub fn add(&mut self, checkpoint: &Checkpoint, now: Instant) -> bool {
        let Some(visible) = checkpoint.visible.as_ref().filter(|_| checkpoint.gap.is_none()) else { return false };
        let (history, snapshot) = (checkpoint.confirmed.history, &visible.snapshot);
        if self.history != Some(history) {
            // The snapshot may be from before a failover, except for a polling relay, which saves both together.
            let may_predate_failover = history.timeline > 1 && checkpoint.publication.as_deref() != Some(POLLED);
            *self = Self { suspect_snapshot: may_predate_failover.then(|| snapshot.clone()), ..Self::of(history) };
        }
        if self.suspect_snapshot.as_ref() != Some(snapshot)
            && self.latest().is_none_or(|last| last.snapshot != *snapshot)
        {
            self.suspect_snapshot = None;
            self.usable.push_back((now, visible.clone()));
            if self.usable.len() > MAX_SNAPSHOTS {
                // Keep every second snapshot, so that the list still reaches as far back.
                self.usable = self.usable.drain(..).step_by(2).collect();
            }
        }
        !self.usable.is_empty()
    }

    /// Returns the last snapshot.
    #[must_use]
    pub fn latest(&self) -> Option<&Visible> {
        self.usable.back().map(|(_, visible)| visible)
    }

    /// Returns the latest snapshot of at least this age. Its rows are at least as old, even if they have no timestamp.
    #[must_use]
    pub fn older_than(&self, age: Duration, now: Instant) -> Option<&Visible> {
        self.usable.iter().rev().find(|(at, _)| now.duration_since(*at) >= age).map(|(_, visible)| visible)
    }
}

/// What a cleanup that runs outside the relay has read from the server, to rule out a restore or a failover.
#[derive(Clone, Copy, Debug)]
pub struct ServerHistory {
    /// Whether a relay reads the slot. It would have noticed a restore.
    pub is_read: bool,
    /// The position of the slot, if it exists.
    pub slot: Option<Lsn>,
    /// Where the current timeline begins.
    pub timeline_start: Lsn,
}

/// Checks that a checkpoint's snapshot belongs to the database's current history. A checkpoint in the database always
/// does.
///
/// # Errors
///
/// [`RETENTION`]: the database may have been restored or promoted since.
pub fn check_history(checkpoint: &Checkpoint, server: ServerHistory) -> Result<(), Fault> {
    let matches_checkpoint = |slot: Lsn| {
        slot <= checkpoint.confirmed.lsn && checkpoint.last_commit.is_none_or(|last| last.is_verified_by(slot))
    };
    if !server.is_read && !server.slot.is_some_and(matches_checkpoint) {
        let what = "cannot clean up the outbox: no relay is reading the slot, and the slot is not at the stored \
                    checkpoint, so the database may have been restored from a backup";
        let hint = "start the relay, which checks for a restore, and repeat this command while the relay runs; if \
                    replay.window is set, this error is expected without a relay, because the slot stays behind";
        return Err(Fault::new(RETENTION, what).hint(hint));
    }
    if checkpoint.visible.as_ref().is_some_and(|visible| visible.after < server.timeline_start) {
        let what = "cannot clean up the outbox: the snapshot of the stored checkpoint may be from before the last \
                    failover, so it may count unpublished rows as published";
        return Err(Fault::new(RETENTION, what).hint("let the relay publish events for a minute, then try again"));
    }
    Ok(())
}

/// Checks that NATS has lost nothing since a checkpoint of this stream. It must be asked after the checkpoint and
/// the open dead letters were read.
///
/// # Errors
///
/// No row may be deleted: NATS does not respond, or [went back](crate::error::STREAM_WENT_BACK).
pub async fn check_broker(broker: &impl BrokerView, stream: &str, checkpoint: &Checkpoint) -> Result<(), Fault> {
    let Some(seen) = checkpoint.stream.as_ref().filter(|seen| seen.stream == stream) else {
        let what = format!(
            "cannot clean up the outbox: the stored checkpoint does not show which rows are in stream {stream:?}"
        );
        return Err(Fault::new(RETENTION, what).hint(hint!(
            "let the relay run for a few seconds, so that it records this in the checkpoint, then try again: {}",
            StartRelay
        )));
    };
    let seen = StreamMark::latest(Some(seen), broker.dead_letters().published().await?.as_ref());
    let Some(loss) = BrokerComparison::of(broker, seen.as_ref()).await?.loss else { return Ok(()) };
    Err(Fault { message: format!("no row is deleted: {}", loss.message), ..loss })
}

#[cfg(test)]
mod tests {
    use waljet_event::Timestamp;

    use super::*;
    use crate::Confirmed;

    fn checkpoint(timeline: u32, snapshot: &str) -> Checkpoint {
        let confirmed = Confirmed { history: History { system_id: 1, timeline }, lsn: Lsn(9) };
        let visible = Some(Visible { snapshot: snapshot.to_owned(), after: Lsn(5) });
        Checkpoint { visible, ..Checkpoint::new(confirmed, Timestamp(0)) }
    }

    #[test]
    fn a_snapshot_from_before_a_failover_is_not_used() {
        let (mut snapshots, now) = (Snapshots::default(), Instant::now());
        assert!(snapshots.add(&checkpoint(1, "1:1:"), now));
        assert!(!snapshots.add(&checkpoint(2, "1:1:"), now) && !snapshots.add(&checkpoint(2, "1:1:"), now));
        assert!(snapshots.add(&checkpoint(2, "2:2:"), now));
        assert_eq!(snapshots.latest().unwrap().snapshot, "2:2:");
        assert!(!snapshots.add(&Checkpoint { gap: Some("x".into()), ..checkpoint(2, "3:3:") }, now));
        let promoted_at = |lsn| ServerHistory { is_read: true, slot: None, timeline_start: Lsn(lsn) };
        assert_eq!([5, 6].map(|lsn| check_history(&checkpoint(2, "2:2:"), promoted_at(lsn)).is_ok()), [true, false]);
    }

    #[test]
    fn a_table_without_a_time_column_uses_an_old_snapshot() {
        let (mut snapshots, began) = (Snapshots::default(), Instant::now());
        let at = |seconds| began + Duration::from_secs(seconds);
        for second in 0..2000 {
            snapshots.add(&checkpoint(1, &second.to_string()), at(second));
        }
        assert!(snapshots.usable.len() <= MAX_SNAPSHOTS);
        assert_eq!(snapshots.latest().unwrap().snapshot, "1999");
        let old = |seconds| snapshots.older_than(Duration::from_secs(seconds), at(2000));
        assert!((990..=1000).contains(&old(1000).unwrap().snapshot.parse::<u64>().unwrap()));
        assert_eq!(old(2001), None);
    }
}
