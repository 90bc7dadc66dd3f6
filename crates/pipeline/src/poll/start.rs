//! Decides whether polling may continue at the stored checkpoint (the relay's saved position), and where it continues
//! after an operator has accepted a *gap*: events may be missing from the stream.
//!
//! A *round* has the outbox rows that became visible between two MVCC snapshots. Each round is recorded in the database
//! before it is published, and the checkpoint has the snapshot of the last completed round. Transaction ids are
//! comparable only within one *history* (cluster and timeline), so a failover or a restore is a gap.
//!
//! A `LeaseClaim` is what the relay found when it became the active one: the checkpoint, and the rounds recorded after
//! it.

use waljet_event::{Lsn, Timestamp};
use waljet_fault::Remedy::Init;
use waljet_fault::{Action, Fault};

use super::servers::{LeaseClaim, Range, Round, Tables};
use crate::diagnosis::{check_polling, polling_snapshot};
use crate::error::CHECKPOINT_MISSING;
use crate::identity::POLLED;
use crate::{Checkpoint, Confirmed, Identity, StreamMark, Visible, database_went_back};

/// Creates the fault for a relay without a checkpoint.
#[must_use]
pub fn never_started(name: &str) -> Fault {
    let what = format!("there is no checkpoint {name:?}, so the relay does not know where to begin polling");
    Fault::acting(CHECKPOINT_MISSING, Action::Halt, what).hint(Init)
}

impl LeaseClaim {
    /// Returns the server's identity. The checkpoint is in the database, so its position is part of the server's
    /// history.
    #[must_use]
    pub fn identity(&self) -> Identity {
        let Confirmed { history, lsn } = self.checkpoint.confirmed;
        let is_ancestor = history.system_id == self.history.system_id && history.timeline != self.history.timeline;
        Identity {
            switch_points: is_ancestor.then_some((history.timeline, lsn)).into_iter().collect(),
            slot_confirmed: lsn,
            publication: Some(POLLED.to_owned()),
            ..Identity::new(self.history, self.wal_end)
        }
    }

    /// Returns the stream's state `now`, without its last event if that event was published from another cluster of
    /// which this database is a copy.
    ///
    /// An event of another cluster normally counts as a gap. But if the copied checkpoint already knows this stream,
    /// the stream belongs to this database.
    #[must_use]
    pub fn own_part(&self, now: StreamMark) -> StreamMark {
        let is_same = |seen: &StreamMark| seen.created == now.created || seen.event == now.event;
        let is_own = self.checkpoint.stream.as_ref().is_some_and(is_same);
        let event = now.event.filter(|event| !is_own || event.position.history.system_id == self.history.system_id);
        StreamMark { event, ..now }
    }

    /// Represents the checkpoint as a round that precedes all others. Fails if polling cannot continue from it.
    pub(super) fn first(&self) -> Result<Round, Fault> {
        let snapshot = check_polling(&self.checkpoint, self.history)?.to_owned();
        let (end, at) = (self.checkpoint.confirmed.lsn, self.checkpoint.at);
        Ok(Round { end, at, snapshot, counts: Vec::new(), by_commit: Vec::new() })
    }

    /// Checks that the database still knows the round that ended here. Otherwise its rows would be published again.
    pub(super) fn check_round_is_recorded(&self, end: Lsn) -> Result<(), Fault> {
        if end <= self.checkpoint.confirmed.lsn || self.rounds.iter().any(|round| round.end == end) {
            return Ok(());
        }
        Err(database_went_back(&format!(
            "it has no record of the polling round at {end}, which a relay has already read"
        )))
    }

    /// Checks that the database knows the round of the stream's last event. An event of another cluster is not checked
    /// here, since the sink task reports it.
    pub(super) fn check_stream(&self, now: &StreamMark) -> Result<(), Fault> {
        let Some(tail) = now.event.filter(|tail| tail.position.history.system_id == self.history.system_id) else {
            return Ok(());
        };
        let was_seen = |seen: &StreamMark| seen.includes(&now.created, tail);
        let may_be_from_another_relay = self.shares_stream && tail.position.commit_lsn <= self.wal_end;
        if may_be_from_another_relay || self.checkpoint.stream.as_ref().is_some_and(was_seen) {
            return Ok(());
        }
        // A round ends one byte after the commit LSN of its events. The first rows of a new table are at its end.
        let commit_lsn = tail.position.commit_lsn;
        self.check_round_is_recorded(Lsn(commit_lsn.0.saturating_add(u64::from(!commit_lsn.is_from_table()))))
    }

    /// Changes checkpoint and rounds for an operator who has accepted a gap. As few rows as possible are left out.
    pub(super) async fn accept(&mut self, tables: &impl Tables, stream: StreamMark) -> Result<(), Fault> {
        // Keep the checkpoint's snapshot unless it is ahead of the server's transaction ids, since it would then hide
        // new rows. That happens after a dump and restore, but not after pg_upgrade, which keeps the ids.
        let kept_snapshot =
            polling_snapshot(&self.checkpoint).filter(|snapshot| next_xid(snapshot) <= next_xid(&self.snapshot));
        let Confirmed { history, mut lsn } = self.checkpoint.confirmed;
        if kept_snapshot.is_none() || history.system_id != self.history.system_id {
            lsn = self.wal_end;
            self.rounds.clear();
        }
        let snapshot = kept_snapshot.unwrap_or(&self.snapshot).to_owned();
        let mut after = snapshot.clone();
        for round in &mut self.rounds {
            count_again(tables, &after, round).await?;
            after.clone_from(&round.snapshot);
        }
        self.checkpoint = Checkpoint {
            confirmed: Confirmed { history: self.history, lsn },
            last_commit: None,
            stream: Some(stream),
            low_watermark: None,
            visible: Some(Visible { snapshot, after: lsn }),
            publication: Some(POLLED.to_owned()),
            gap: None,
            at: self.checkpoint.at,
        };
        Ok(())
    }
}

/// Returns the `xmax` of a snapshot (`xmin:xmax:xip_list`): the first transaction id after all that have ended.
fn next_xid(snapshot: &str) -> Option<u64> {
    snapshot.split(':').nth(1)?.parse().ok()
}

/// Updates a round's row counts to the rows that exist now.
async fn count_again(tables: &impl Tables, after: &str, round: &mut Round) -> Result<(), Fault> {
    let mut counts = Vec::new();
    for &(table, _) in &round.counts {
        let range = Range { by_commit: false, ..round.range(table, after) };
        let sections = tables.sections(range, u32::MAX.into()).await?;
        counts.push((table, sections.iter().map(|section| section.rows).sum()));
    }
    counts.retain(|(_, rows)| *rows > 0);
    if counts != round.counts {
        // Change the round's time by a microsecond. Dead letters are identified by position and time, and another event
        // may now have a dead letter's position. It must not be mistaken for that dead letter.
        round.at = Timestamp(round.at.0 + 1);
        round.counts = counts;
    }
    Ok(())
}
