//! Keeps the stored checkpoint (the relay's saved position) consistent with the replication slot when an operator
//! creates or advances the slot, or when the checkpoint was lost. The functions do no I/O: each returns the checkpoint
//! to save, or `None` if the stored one can stay.
//!
//! A *gap* in a checkpoint records that events may be missing from the stream. A *catch-up* closes the gap by
//! publishing from the outbox tables, and skips the rows that are visible in the checkpoint's snapshot (`visible`). A
//! *history* is a cluster and timeline.

use waljet_event::{Lsn, Timestamp};

use crate::diagnosis::StoredGap;
use crate::error::STREAM_WENT_BACK;
use crate::poll::POLLED;
use crate::{Checkpoint, Confirmed, LastCommit};

/// Records a gap if a newly created slot reveals that the database was restored.
///
/// A new slot starts at the end of the WAL, so it is past the checkpoint unless the WAL went back. The gap must be
/// recorded now: a relay could not tell this slot from the old one, and would miss the rows that were written between
/// the restore and the creation of the slot.
///
/// Only a checkpoint outside the database needs this. A checkpoint in the database is restored together with it.
#[must_use]
pub fn after_new_slot(stored: Checkpoint, slot: Confirmed) -> Option<Checkpoint> {
    let went_back = slot.history == stored.confirmed.history && slot.lsn <= stored.confirmed.lsn;
    went_back.then(|| Checkpoint {
        confirmed: Confirmed { lsn: Lsn::ZERO, ..slot },
        last_commit: None,
        visible: None,
        gap: Some(StoredGap::new_slot_after_loss()),
        ..stored
    })
}

/// Returns a substitute for a checkpoint that NATS has lost together with all events. Use it if NATS has neither
/// although a relay has read from the slot. Its gap makes the relay get earlier events from the tables, and then resume
/// at the slot.
#[must_use]
pub fn after_lost_checkpoint(slot: Confirmed, at: Timestamp) -> Checkpoint {
    let what = "events were read from the slot, but NATS has neither a checkpoint nor one of these events";
    let gap = Some(StoredGap::new(what, STREAM_WENT_BACK));
    Checkpoint { last_commit: Some(LastCommit::NONE), gap, ..Checkpoint::new(slot, at) }
}

/// Handles a slot that was advanced on purpose. The next start does not treat the move as a gap, and ignores any gap
/// that was found earlier.
#[must_use]
pub fn after_advance(stored: Checkpoint, to: Confirmed) -> Option<Checkpoint> {
    // A polling relay does not read the slot.
    let is_polled = stored.publication.as_deref() == Some(POLLED);
    if is_polled || (stored.confirmed.lsn >= to.lsn && stored.gap.is_none()) {
        return None;
    }
    let before = stored.confirmed.history;
    let was_promoted = before.system_id == to.history.system_id && before.timeline < to.history.timeline;
    // After a promotion, continue on the new timeline. Otherwise keep the history, and never move the position back.
    let moved = if was_promoted {
        Checkpoint { confirmed: to, last_commit: None, ..stored }
    } else {
        Checkpoint { confirmed: Confirmed { lsn: to.lsn.max(stored.confirmed.lsn), history: before }, ..stored }
    };
    // Drop the snapshot. With it, a later catch-up would publish the deliberately skipped events from the table.
    Some(Checkpoint { visible: None, publication: None, gap: None, ..moved })
}

#[cfg(test)]
mod tests {
    use waljet_event::History;

    use super::*;
    use crate::Visible;

    fn at(timeline: u32, lsn: u64) -> Confirmed {
        Confirmed { history: History { system_id: 7, timeline }, lsn: Lsn(lsn) }
    }

    fn stored() -> Checkpoint {
        Checkpoint {
            confirmed: at(1, 100),
            last_commit: Some(LastCommit { lsn: Lsn(90), at: Timestamp(1) }),
            stream: None,
            low_watermark: None,
            visible: Some(Visible { snapshot: "5:5:".to_owned(), after: Lsn::ZERO }),
            publication: Some("outbox".to_owned()),
            gap: None,
            at: Timestamp(2),
        }
    }

    #[test]
    fn a_new_slot_is_a_gap_only_before_the_checkpoint_of_its_own_timeline() {
        let gap = after_new_slot(stored(), at(1, 100)).unwrap();
        assert!(gap.gap.is_some_and(|gap| gap.ends_with("[database-changed]")));
        assert_eq!((gap.confirmed, gap.last_commit, gap.visible), (at(1, 0), None, None));
        assert_eq!(after_new_slot(stored(), at(1, 101)), None);
        assert_eq!(after_new_slot(stored(), at(2, 50)), None);
    }

    #[test]
    fn a_moved_slot_accepts_a_gap_and_never_moves_the_checkpoint_back() {
        let accepted = Checkpoint { visible: None, publication: None, ..stored() };
        let with_gap = Checkpoint { gap: Some("a gap".into()), ..stored() };
        assert_eq!(after_advance(stored(), at(1, 100)), None);
        assert_eq!(after_advance(with_gap, at(1, 50)), Some(accepted.clone()));
        assert_eq!(after_advance(stored(), at(1, 200)), Some(Checkpoint { confirmed: at(1, 200), ..accepted.clone() }));
        let promoted = Checkpoint { confirmed: at(2, 200), last_commit: None, ..accepted };
        assert_eq!(after_advance(stored(), at(2, 200)), Some(promoted));
        assert_eq!(after_advance(Checkpoint { publication: Some(POLLED.to_owned()), ..stored() }, at(1, 200)), None);
    }
}
