//! Chooses the MVCC snapshot that is saved with the checkpoint (the relay's saved position). Cleanup and recovery rely
//! on that snapshot: an outbox row that is visible in it has been published.
//!
//! The source takes snapshots from time to time, each paired with a WAL position. A snapshot is *reached*, and may be
//! saved, once the sink task has stored all events up to that position in the stream.

use waljet_event::Lsn;

use crate::{Checkpoint, SnapshotAtLsn};

/// The snapshots of the current connection.
#[derive(Debug, Default)]
pub(super) struct SnapshotTracker {
    /// The last snapshot whose position the sink task is known to have reached.
    reached: Option<SnapshotAtLsn>,
    /// The snapshot to reach next. Later ones do not replace it, or a sink task that always lags would never reach any.
    next: Option<SnapshotAtLsn>,
    /// The position of the last stored events, until a snapshot in which their rows are visible is saved.
    uncovered_events: Option<Lsn>,
}

impl SnapshotTracker {
    /// Adds a snapshot, unless the sink task has yet to reach an earlier one. `confirmed` is the sink task's position.
    pub(super) fn add(&mut self, snapshot: SnapshotAtLsn, confirmed: Option<Lsn>) {
        if let Some(next) = self.next.take_if(|next| Some(next.lsn) <= confirmed) {
            self.reached = Some(next);
        }
        self.next.get_or_insert(snapshot);
    }

    /// Discards both snapshots.
    pub(super) fn forget(&mut self) {
        (self.reached, self.next) = (None, None);
    }

    /// Returns the latest snapshot whose rows are all stored, given that everything up to `confirmed` is stored.
    pub(super) fn reached(&self, confirmed: Lsn) -> Option<&SnapshotAtLsn> {
        [&self.next, &self.reached].into_iter().flatten().find(|snapshot| snapshot.lsn <= confirmed)
    }

    /// Notes that events up to `lsn` are stored, so that a snapshot in which their rows are visible is worth saving.
    pub(super) fn has_events_up_to(&mut self, lsn: Lsn) {
        self.uncovered_events = Some(lsn);
    }

    /// Returns whether a snapshot justifies a save by itself. That is true once after the last events, because recovery
    /// and cleanup must learn that the rows of those events are stored.
    pub(super) fn is_worth_saving(&self, confirmed: Lsn) -> bool {
        self.reached(confirmed).zip(self.uncovered_events).is_some_and(|(snapshot, events)| snapshot.lsn >= events)
    }

    /// Notes that a checkpoint was saved. If its snapshot covers the last events, no further save is needed for them.
    pub(super) fn saved(&mut self, saved: &Checkpoint) {
        let is_saved = |snapshot: &&SnapshotAtLsn| {
            saved.visible.as_ref().is_some_and(|visible| visible.snapshot == snapshot.visible.snapshot)
        };
        // A checkpoint does not have its snapshot's WAL position, so look that up among the tracked snapshots.
        let saved_lsn = [&self.next, &self.reached].into_iter().flatten().find(is_saved).map(|snapshot| snapshot.lsn);
        self.uncovered_events.take_if(|events| saved_lsn >= Some(*events));
    }
}

#[cfg(test)]
mod tests {
    use waljet_event::{History, Timestamp};

    use super::*;
    use crate::{Confirmed, Visible};

    fn snapshot_at(lsn: u64) -> SnapshotAtLsn {
        SnapshotAtLsn { lsn: Lsn(lsn), visible: Visible { snapshot: format!("{lsn}:{lsn}:"), after: Lsn::ZERO } }
    }

    #[test]
    fn a_lane_that_is_always_behind_reaches_a_snapshot() {
        let mut snapshots = SnapshotTracker::default();
        for (lsn, confirmed) in [(10, 0), (20, 5), (30, 15)] {
            snapshots.add(snapshot_at(lsn), Some(Lsn(confirmed)));
        }
        let reached = [9, 29, 30].map(|confirmed| snapshots.reached(Lsn(confirmed)).map(|snapshot| snapshot.lsn.0));
        assert_eq!(reached, [None, Some(10), Some(30)]);
    }

    #[test]
    fn the_first_snapshot_after_the_last_events_is_saved_once() {
        let mut snapshots = SnapshotTracker::default();
        snapshots.has_events_up_to(Lsn(15));
        let confirmed = Confirmed { history: History { system_id: 1, timeline: 1 }, lsn: Lsn(40) };
        for (lsn, is_worth_saving) in [(10, false), (20, true), (30, false)] {
            snapshots.add(snapshot_at(lsn), Some(confirmed.lsn));
            assert_eq!(snapshots.is_worth_saving(confirmed.lsn), is_worth_saving, "{lsn}");
            let visible = Some(snapshot_at(lsn).visible);
            snapshots.saved(&Checkpoint { visible, ..Checkpoint::new(confirmed, Timestamp(0)) });
        }
    }
}
