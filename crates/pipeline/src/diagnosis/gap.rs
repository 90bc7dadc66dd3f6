//! Detects *gaps*, situations in which events may be missing from the stream, and creates their faults.
//!
//! The relay saves its position in a *checkpoint* before it confirms that position to the slot. So a slot that is ahead
//! of the checkpoint was moved by somebody else. A changed publication or another cluster is a gap, too. The usual
//! remedy is a *catch-up*, which publishes the missing events from the outbox tables.

use waljet_event::{History, Lsn, headers};
use waljet_fault::Remedy::{CatchUp, ConfirmOriginal, StartRelay};
use waljet_fault::{Fault, hint};

use crate::error::{GAP_PENDING, OTHER_CLUSTER, PUBLICATION_CHANGED, SLOT_MOVED};
use crate::{Checkpoint, pending_gap};

/// The relay's slot, as a query shows it.
#[derive(Clone, Copy, Debug)]
pub struct SlotView<'a> {
    /// The name of the slot.
    pub name: &'a str,
    /// The cluster and timeline of its server.
    pub history: History,
    /// The slot's confirmed position, if the slot exists. Read it before the checkpoint, which a relay advances first.
    pub confirmed: Option<Lsn>,
    /// The current settings of the publication, if they are known.
    pub publication: Option<&'a str>,
}

/// Looks for a gap without streaming from the slot. The slot may be ahead of the checkpoint by `own_wal` bytes, the WAL
/// that [saving the checkpoint](crate::Checkpoints::own_wal) writes itself.
#[must_use]
pub fn at_slot(stored: &Checkpoint, own_wal: u64, slot: SlotView<'_>) -> Option<Fault> {
    let (saved_history, confirmed) = (stored.confirmed.history, stored.confirmed.lsn);
    if slot.history.system_id != saved_history.system_id {
        return Some(other_cluster(saved_history.system_id, slot.history.system_id));
    }
    // Compare positions only on the same timeline. After a promotion, a comparison would need the timeline's history
    // file, which only a starting relay reads.
    let moved = slot.confirmed.filter(|lsn| slot.history == saved_history && lsn.bytes_since(confirmed) > own_wal);
    let Some(moved) = moved else { return in_checkpoint(stored, slot.publication) };
    let mut fault = slot_moved(slot.name, moved, confirmed);
    add_time(&mut fault, stored);
    Some(fault)
}

/// Returns the gap that the checkpoint records, or a new one if the publication's settings differ from the saved ones.
pub(crate) fn in_checkpoint(stored: &Checkpoint, publication: Option<&str>) -> Option<Fault> {
    let has_changed = stored.publication.as_deref().zip(publication).is_some_and(|(before, now)| before != now);
    stored.gap.as_deref().map(pending_gap).or_else(|| has_changed.then(|| publication_changed(stored.confirmed.lsn)))
}

/// Appends the time of the last checkpoint to a gap's message, since events may be missing from then on.
pub fn add_time(fault: &mut Fault, stored: &Checkpoint) {
    // Append nothing to a stored gap: its code is parsed from the end of the message.
    if let Some(at) = headers::commit_time(stored.at).filter(|_| fault.code != GAP_PENDING) {
        fault.message.push_str(&format!("; the last checkpoint is from {at}"));
    }
}

/// Creates the fault of a server that may have skipped rows past a position because the publication was changed.
pub(crate) fn publication_changed(confirmed: Lsn) -> Fault {
    let what = format!(
        "the publication was changed: rows that were committed after {confirmed} may have been skipped by the server"
    );
    Fault::new(PUBLICATION_CHANGED, what)
        .hint(hint!("{} publishes the missing events from the outbox table, and so does {}", StartRelay, CatchUp))
        .asking_for(CatchUp)
}

/// Creates the fault for a slot whose position is after the one that its relay confirmed.
#[must_use]
pub fn slot_moved(slot: &str, found: Lsn, confirmed: Lsn) -> Fault {
    let message = format!(
        "slot {slot:?} is at {found}, but its relay confirmed only {confirmed}: another program read or moved the \
         slot, or it was created again; events between these positions may not be published"
    );
    Fault::new(SLOT_MOVED, message).hint(hint!(
        "unless you have dropped the slot yourself, make sure that no other program uses it, and that checkpoint.store \
         is unchanged; then publish the missing events from the table: {}",
        CatchUp
    )).asking_for(CatchUp)
}

/// Creates the fault for an address that now leads to another cluster.
#[must_use]
pub fn other_cluster(before: u64, now: u64) -> Fault {
    let message = format!(
        "connected to a different PostgreSQL cluster: expected the cluster of system identifier {before}, found {now}"
    );
    Fault::new(OTHER_CLUSTER, message)
        .hint(hint!(
            "correct postgres.url; if the database was restored or moved, publish the events that the stream lacks: \
             {}",
            ConfirmOriginal
        ))
        .asking_for(ConfirmOriginal)
}
