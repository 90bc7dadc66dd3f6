//! Plans the catch-up step of a repair, without I/O: decides from slot, checkpoint (the relay's saved position) and
//! stream whether events are missing, and whether the slot or the outbox tables have them. `Recovery::prepare` reads
//! the inputs under the recovery lock, and carries out the plan.
//!
//! Four things can have gone wrong: the database has lost transactions, for example by a restore (`history_lost`); the
//! stream has lost messages (`stream_lost`); the slot is gone or was moved; or the publication was changed, so that the
//! slot has omitted rows. The slot alone is enough only if nothing but the first has happened.
//!
//! A *gap* in the checkpoint records that an earlier run found one of these problems. The checkpoint's `visible` field
//! is a PostgreSQL snapshot whose rows are all published. A *history* is a cluster and timeline, and the *tail* is the
//! WAL position of the stream's last event.

use waljet_event::{Lsn, Position};
use waljet_fault::Fault;

use super::incidents::is_moved;
use super::{Cause, StoredGap, gap, stream_went_back};
use crate::error::CATCH_UP;
use crate::{Checkpoint, Confirmed, Identity, LastCommit, StreamMark};

/// Which gaps a recovery may close.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Policy {
    /// All gaps that a recovery can close.
    Any,
    /// Only gaps of the publication, for which no slot is dropped. An operator who repairs the publication has
    /// confirmed that its rows must be published.
    Publication,
}

/// What a recovery finds at its start.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerState {
    /// The identity of the server. Its publication sends the tables' rows.
    pub server: Identity,
    /// The relay's slot, if it exists.
    pub slot: Option<SlotPosition>,
    /// Whether the server is a standby. A standby does not know which transactions are still open on its primary.
    pub standby: bool,
    /// Whether the rows of all tables contain the transaction that wrote them.
    pub rows_have_xid: bool,
}

/// The existing slot, if the relay continues with it. It has all events except those that the publication has omitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeptSlot {
    /// The position to read from.
    pub from: Lsn,
    /// Whether the publication contained other tables at the time of the stored checkpoint.
    pub other_tables: bool,
    /// Whether the slot may be moved past WAL that cannot be decoded. Events whose rows were deleted are then lost.
    pub goes_past: bool,
}

/// The state of the relay's slot.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SlotPosition {
    /// The confirmed position.
    pub confirmed: Lsn,
    /// Whether the WAL from there on still exists.
    pub usable: bool,
}

/// The stored checkpoint, and what is known about its store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StoredCheckpoint<'a> {
    pub(crate) checkpoint: &'a Checkpoint,
    /// How many bytes the slot may be past the stored position without counting as moved, because saving a checkpoint
    /// writes WAL itself: see [`Checkpoints::own_wal`](crate::Checkpoints::own_wal).
    pub(crate) own_wal: u64,
    /// Whether it is restored together with the database: see
    /// [`Checkpoints::in_database`](crate::Checkpoints::in_database).
    pub(crate) in_database: bool,
    /// Whether the publication contains the same tables as at the time of the checkpoint.
    pub(crate) same_tables: bool,
}

/// What the recovery must do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum RecoveryPlan {
    /// Nothing is missing.
    Nothing,
    /// The slot contains all missing events. The relay continues with it and with this checkpoint.
    Slot(Box<Checkpoint>),
    /// The tables contain the missing events.
    Tables {
        /// The part of the stored checkpoint that is still valid.
        still_valid: Option<Box<Checkpoint>>,
        /// The existing slot, if the relay continues with it.
        kept: Option<KeptSlot>,
        /// Whether checking the rows may still show that no event is missing, so that nothing has to be published.
        may_be_nothing: bool,
        /// What is known about the database's history.
        history: DatabaseHistory,
    },
}

/// What is known about the history of a database.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum DatabaseHistory {
    /// The database has lost nothing.
    Whole,
    /// The database has lost transactions whose events are in the stream.
    Lost,
    /// The database may have lost transactions: neither the slot nor the checkpoint proves that it has all streamed
    /// events.
    Unknown,
}

/// Decides what the recovery must do. `stream` is the stream's current state, or `None` if NATS does not respond.
/// `stream_lost` says that it has lost messages since the checkpoint.
///
/// `policy` is what the operator allows. [`Policy::Any`] permits closing every gap that a recovery can close, and
/// [`Policy::Publication`] only a gap that a changed publication has caused.
///
/// The steps are:
///
/// 1. Reject a stream or a checkpoint from another cluster. Without a checkpoint, publish from the tables.
/// 2. Find out whether the database or the stream has lost anything, and fail if that cannot be repaired now.
/// 3. Reduce the slot and the checkpoint to what is still valid after those losses.
/// 4. Return early if the tables are not needed: either the slot has the missing events, or none are missing.
/// 5. Otherwise publish from the tables, and decide whether to keep the slot.
/// 6. Decide whether checking the rows may still show that nothing is missing.
/// 7. Classify the database's history as whole, lost or unknown.
///
/// # Errors
///
/// The server or the stream belongs to another cluster, so that it is unknown what is missing.
pub(crate) fn plan(
    server_state: &ServerState,
    stream: Option<&StreamMark>,
    stream_lost: bool,
    stored: Option<StoredCheckpoint<'_>>,
    policy: Policy,
) -> Result<RecoveryPlan, Fault> {
    let server = &server_state.server;
    // Step 1: check that the stream and the checkpoint belong to this cluster.
    let tail = stream.and_then(|stream| stream.event).map(|event| event.position);
    if let Some(tail) = tail.filter(|tail| tail.history.system_id != server.history.system_id) {
        return Err(gap::stream_ahead(stream.map_or("", |stream| &stream.stream), tail, server));
    }
    let Some(StoredCheckpoint { checkpoint, own_wal, in_database, same_tables }) = stored else {
        let history = if tail.is_some() { DatabaseHistory::Unknown } else { DatabaseHistory::Whole };
        return Ok(RecoveryPlan::Tables { still_valid: None, kept: None, may_be_nothing: false, history });
    };
    let checkpoint_system_id = checkpoint.confirmed.history.system_id;
    if checkpoint_system_id != server.history.system_id {
        return Err(gap::other_cluster(checkpoint_system_id, server.history.system_id));
    }
    // Step 2: find the losses, including those that an earlier run has recorded as a gap.
    let history_lost = has_lost_transactions(server_state, checkpoint, tail);
    let stream_lost = stream_lost || checkpoint.has_gap(Cause::StreamWentBack);
    if (history_lost || stream_lost) && stream.is_none() {
        let what = "cannot tell which events are missing without reading the stream, and NATS does not respond";
        return Err(Fault::new(CATCH_UP, what));
    }
    // `Policy::Publication` does not permit repairing a loss in the stream. The rows of some lost events may be
    // deleted, so the operator must decide.
    if let Some(StreamMark { stream, .. }) = stream.filter(|_| stream_lost && policy == Policy::Publication) {
        return Err(stream_went_back(format!("stream {stream:?} was recreated, or has lost messages")));
    }
    // Step 3: reduce the slot and the checkpoint to what is still valid. A checkpoint that was restored together with
    // the database, and whose position is in the server's history (`includes`), still describes that database
    // correctly.
    let mut slot = server_state.slot.filter(|slot| slot.usable).map(|slot| slot.confirmed);
    let mut still_valid = checkpoint.clone();
    if history_lost && !(in_database && server.includes(checkpoint.confirmed)) {
        slot = slot.filter(|position| may_have_confirmed(*position, checkpoint, server, own_wal));
        // New transactions may have reused the ids of the lost ones, so the snapshot is invalid. Everything up to the
        // slot's position is stored regardless.
        still_valid.confirmed = Confirmed { history: server.history, lsn: slot.unwrap_or(Lsn::ZERO) };
        still_valid.visible = None;
    }
    // The snapshot also shows the rows of the lost messages, so it no longer proves that a row is in the stream.
    if stream_lost {
        still_valid.visible = None;
    }
    // Step 4: if the slot, the publication and the stream are intact, and no earlier recovery is unfinished, the tables
    // are not needed.
    let unmoved_slot = slot.filter(|position| !is_moved(*position, (still_valid.confirmed, own_wal), server, true));
    let same_publication = still_valid.publication.is_none() || still_valid.publication == server.publication;
    let cause = checkpoint.gap.as_ref().map(StoredGap::cause);
    let is_unfinished = matches!(cause, Some(Cause::UnfinishedCatchUp { .. }));
    if let Some(position) = unmoved_slot.filter(|_| same_publication && !stream_lost && !is_unfinished) {
        // Only the database has lost transactions. Restart from the slot's position in the server's present history,
        // and forget the last commit, which may be among the lost ones. A slot that skips transactions looks intact.
        if history_lost && policy == Policy::Any && cause != Some(Cause::SlotLost) {
            let confirmed = Confirmed { history: server.history, lsn: position };
            let (stream, publication) = (stream.cloned(), server.publication.clone());
            return Ok(RecoveryPlan::Slot(Box::new(Checkpoint {
                confirmed,
                last_commit: Some(LastCommit::NONE),
                stream,
                publication,
                gap: None,
                ..still_valid
            })));
        }
        if still_valid.gap.is_none() {
            return Ok(RecoveryPlan::Nothing);
        }
    }
    // Step 5: publish from the tables. Keep an unmoved slot, unless the recorded gap requires a new one.
    let can_keep_slot = !matches!(
        cause,
        Some(Cause::SlotLost | Cause::PositionLost | Cause::StreamAhead | Cause::OtherCluster | Cause::Other)
    );
    let kept = unmoved_slot.filter(|_| can_keep_slot).map(|position| KeptSlot {
        from: position.max(still_valid.confirmed.lsn),
        other_tables: !same_tables,
        // Whether the slot may be moved past WAL that cannot be decoded, because the publication did not exist there.
        // That loses the events whose rows were deleted, so it requires `Policy::Any`.
        goes_past: policy == Policy::Any,
    });
    // Step 6: a changed publication need not have omitted any row. Checking that takes the slot, a valid snapshot, rows
    // that record their transaction id, and a primary, because only a primary knows which transactions are still open.
    let may_be_nothing = kept.is_some()
        && !history_lost
        && still_valid.visible.is_some()
        && server_state.rows_have_xid
        && !server_state.standby
        // The events of an unfinished catch-up have other positions than the slot's, and WAL without a publication
        // cannot be decoded.
        && !is_unfinished
        && cause != Some(Cause::PublicationMissing);
    // Step 7: classify the history. A checkpoint in the database is restored together with it. So if the stream has no
    // event past that checkpoint, the database has lost nothing that was published.
    let is_history_proven =
        in_database && stream.is_some() && tail.is_none_or(|tail| tail.commit_lsn < checkpoint.confirmed.lsn);
    let history = if history_lost || matches!(cause, Some(Cause::UnfinishedCatchUp { follows_loss: true, .. })) {
        DatabaseHistory::Lost
    } else if kept.is_some() || is_history_proven {
        DatabaseHistory::Whole
    } else {
        DatabaseHistory::Unknown
    };
    Ok(RecoveryPlan::Tables { still_valid: Some(Box::new(still_valid)), kept, may_be_nothing, history })
}

/// Returns whether the database seems to lack transactions that the checkpoint or the stream has, as after a restore.
fn has_lost_transactions(server_state: &ServerState, checkpoint: &Checkpoint, tail: Option<Position>) -> bool {
    let server = &server_state.server;
    // A restore rewinds the slot together with the database. So a slot past the last known commit shows that the server
    // still has that transaction, which is what `is_verified_by` tests. Any other slot suggests a restore.
    let is_last_commit_unverified =
        checkpoint.last_commit.zip(server_state.slot).is_some_and(|(last, slot)| !last.is_verified_by(slot.confirmed));
    // `includes` and `covers` both test whether a position is in the server's history. `includes` takes a confirmed
    // position, which stands for the WAL before it, and so may be exactly where its timeline ended. `covers` takes an
    // event's position, where its commit record starts, which must be before the end of an earlier timeline.
    is_last_commit_unverified
        || !server.includes(checkpoint.confirmed)
        || tail.is_some_and(|tail| !server.covers(&tail))
        || checkpoint.has_gap(Cause::DatabaseWentBack)
}

/// Returns whether the relay itself can have moved the slot to `position` before the database was restored. If not, the
/// slot was created or moved by somebody else.
fn may_have_confirmed(position: Lsn, stored: &Checkpoint, server: &Identity, own_wal: u64) -> bool {
    let Confirmed { history, lsn } = stored.confirmed;
    // The slot must not be past the checkpoint by more than `own_wal`, and must be in the part of the checkpoint's
    // history that the server has. Also, no earlier run may have found the slot missing, invalidated or moved.
    position.bytes_since(lsn) <= own_wal
        && server.includes(Confirmed { history, lsn: position })
        && !stored.has_gap(Cause::SlotLost)
}

#[cfg(test)]
mod tests {
    use waljet_event::{History, Timestamp};

    use waljet_fault::Code;

    use super::*;
    use crate::error::{DATABASE_CHANGED, SLOT_MISSING, STREAM_WENT_BACK};
    use crate::{StoredEvent, Visible};

    fn history(timeline: u32) -> History {
        History { system_id: 1, timeline }
    }

    fn mark(last_sequence: u64) -> StreamMark {
        StreamMark { stream: "S".into(), created: "then".into(), last_sequence, event: None }
    }

    fn server_state(timeline: u32, slot: Option<u64>) -> ServerState {
        let server = Identity {
            history: history(timeline),
            wal_end: Lsn(9000),
            switch_points: if timeline == 1 { Vec::new() } else { vec![(1, Lsn(3000))] },
            slot_confirmed: Lsn::ZERO,
            handed_over: false,
            publication: Some("16384:a".into()),
            skipped: false,
        };
        let slot = slot.map(|lsn| SlotPosition { confirmed: Lsn(lsn), usable: true });
        ServerState { server, slot, standby: false, rows_have_xid: true }
    }

    fn checkpoint(lsn: u64, gap: Option<Code>) -> Checkpoint {
        Checkpoint {
            confirmed: Confirmed { history: history(1), lsn: Lsn(lsn) },
            last_commit: None,
            stream: Some(mark(5)),
            low_watermark: None,
            visible: Some(Visible { snapshot: "7:9:".into(), after: Lsn(3) }),
            publication: Some("16384:a".into()),
            gap: gap.map(|code| StoredGap::new("why", code)),
            at: Timestamp(0),
        }
    }

    fn stored(checkpoint: &Checkpoint, in_database: bool) -> Option<StoredCheckpoint<'_>> {
        Some(StoredCheckpoint { checkpoint, own_wal: 384, in_database, same_tables: true })
    }

    /// What is planned, in short.
    fn planned(server_state: &ServerState, checkpoint: &Checkpoint, in_database: bool) -> String {
        planned_with(&mark(7), server_state, checkpoint, in_database)
    }

    fn planned_with(
        stream: &StreamMark,
        server_state: &ServerState,
        checkpoint: &Checkpoint,
        in_database: bool,
    ) -> String {
        match plan(server_state, Some(stream), false, stored(checkpoint, in_database), Policy::Any) {
            Ok(RecoveryPlan::Nothing) => "nothing".into(),
            Ok(RecoveryPlan::Slot(next)) => {
                format!("slot from {}, rows known: {}", next.confirmed.lsn, next.visible.is_some())
            }
            Ok(RecoveryPlan::Tables { still_valid, kept, .. }) => {
                let kept = kept.map_or_else(|| "a new slot".into(), |kept| format!("the slot from {}", kept.from));
                format!(
                    "tables and {kept}, rows known: {}",
                    still_valid.is_some_and(|still_valid| still_valid.visible.is_some())
                )
            }
            Err(fault) => fault.code.to_string(),
        }
    }

    #[test]
    fn an_unmoved_slot_needs_no_recovery() {
        assert_eq!(planned(&server_state(1, Some(900)), &checkpoint(1000, None), true), "nothing");
        assert_eq!(planned(&server_state(1, Some(1300)), &checkpoint(1000, None), true), "nothing");
        // The standby's copy of the slot may be newer than that of the checkpoint, up to the promotion.
        assert_eq!(planned(&server_state(2, Some(2000)), &checkpoint(1000, None), true), "nothing");
    }

    #[test]
    fn a_lost_or_moved_slot_is_created_again_after_the_tables() {
        for (timeline, slot) in [(1, None), (1, Some(2000)), (2, Some(4000))] {
            let planned = planned(&server_state(timeline, slot), &checkpoint(1000, None), true);
            assert_eq!(planned, "tables and a new slot, rows known: true", "{timeline} {slot:?}");
        }
        let mut lost = server_state(1, Some(1000));
        lost.slot = Some(SlotPosition { confirmed: Lsn(1000), usable: false });
        assert_eq!(planned(&lost, &checkpoint(1000, None), true), "tables and a new slot, rows known: true");
    }

    #[test]
    fn a_database_that_went_back_sends_again_from_the_position_of_its_slot() {
        let gap = checkpoint(5000, Some(DATABASE_CHANGED));
        // Transactions that were lost have left their numbers to others: a snapshot that is kept elsewhere says
        // nothing.
        assert_eq!(planned(&server_state(1, Some(800)), &gap, false), "slot from 0/320, rows known: false");
        let gap = checkpoint(1000, Some(DATABASE_CHANGED));
        assert_eq!(planned(&server_state(1, Some(1000)), &gap, true), "slot from 0/3E8, rows known: true");
        // Without a slot, all rows are compared.
        let gap = checkpoint(5000, Some(DATABASE_CHANGED));
        assert_eq!(planned(&server_state(1, None), &gap, false), "tables and a new slot, rows known: false");
    }

    #[test]
    fn a_repeated_recovery_still_knows_that_the_database_went_back() {
        let gap = Some(StoredGap::unfinished_catch_up(false, true));
        let unfinished = Checkpoint { gap, ..checkpoint(1000, None) };
        let plan = plan(&server_state(1, Some(1000)), Some(&mark(7)), false, stored(&unfinished, true), Policy::Any);
        assert!(matches!(plan, Ok(RecoveryPlan::Tables { history: DatabaseHistory::Lost, .. })));
    }

    #[test]
    fn a_promoted_server_without_the_last_events_continues_with_its_own() {
        let lost = Position { history: history(1), commit_lsn: Lsn(3500), ordinal: 0 };
        let stream = StreamMark { event: Some(StoredEvent { sequence: 7, position: lost }), ..mark(7) };
        let planned = |slot, checkpoint: &Checkpoint, in_database| {
            planned_with(&stream, &server_state(2, slot), checkpoint, in_database)
        };
        assert_eq!(planned(None, &checkpoint(2900, None), true), "tables and a new slot, rows known: true");
        assert_eq!(planned(Some(2900), &checkpoint(2900, None), true), "slot from 0/B54, rows known: true");
        // The checkpoint is past the position where the timelines split.
        assert_eq!(planned(Some(2900), &checkpoint(3600, None), false), "slot from 0/B54, rows known: false");
    }

    #[test]
    fn a_slot_that_is_newer_than_the_lost_history_lacks_events() {
        let gap = checkpoint(5000, Some(DATABASE_CHANGED));
        // Past the checkpoint; before it, but past the promotion.
        for (timeline, slot) in [(1, 6000), (2, 4000)] {
            assert_eq!(
                planned(&server_state(timeline, Some(slot)), &gap, false),
                "tables and a new slot, rows known: false"
            );
        }
        // The slot was known to be missing; the checkpoint's timeline is no ancestor of the server's.
        let missing = checkpoint(10_000, Some(SLOT_MISSING));
        let sibling = Checkpoint { confirmed: Confirmed { history: history(2), lsn: Lsn(5000) }, ..gap };
        for (timeline, checkpoint) in [(1, missing), (3, sibling)] {
            assert_eq!(
                planned(&server_state(timeline, Some(4000)), &checkpoint, false),
                "tables and a new slot, rows known: false"
            );
        }
    }

    #[test]
    fn known_ids_do_not_show_that_nothing_is_missing_after_the_database_went_back() {
        let changed = Checkpoint { publication: Some("16384:b".into()), ..checkpoint(1000, Some(DATABASE_CHANGED)) };
        let plan = plan(&server_state(1, Some(1000)), Some(&mark(7)), false, stored(&changed, true), Policy::Any);
        assert!(matches!(plan, Ok(RecoveryPlan::Tables { may_be_nothing: false, history: DatabaseHistory::Lost, .. })));
    }

    #[test]
    fn a_stream_that_lost_events_gets_them_from_the_tables() {
        let gap = checkpoint(1000, Some(STREAM_WENT_BACK));
        let expected = "tables and the slot from 0/3E8, rows known: false";
        assert_eq!(planned(&server_state(1, Some(1000)), &gap, true), expected);
        // Detected without an earlier run.
        let (server_state, unnoted) = (server_state(1, Some(1000)), checkpoint(1000, None));
        let plan = plan(&server_state, Some(&mark(7)), true, stored(&unnoted, true), Policy::Any);
        assert!(matches!(plan, Ok(RecoveryPlan::Tables { still_valid: Some(valid), .. }) if valid.visible.is_none()));
    }

    #[test]
    fn what_belongs_to_another_cluster_is_left_to_the_operator() {
        let other = History { system_id: 2, timeline: 1 };
        let mut elsewhere = checkpoint(1000, None);
        elsewhere.confirmed.history = other;
        assert_eq!(planned(&server_state(1, Some(1000)), &elsewhere, true), "other-cluster");
        let position = Position { history: other, commit_lsn: Lsn(1), ordinal: 0 };
        let stream = StreamMark { event: Some(StoredEvent { sequence: 7, position }), ..mark(7) };
        assert_eq!(
            planned_with(&stream, &server_state(1, Some(1000)), &checkpoint(1000, None), true),
            "stream-not-of-this-database"
        );
    }
}
