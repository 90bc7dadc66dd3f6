//! The messages and hints of *gaps*, situations in which events may be missing from the stream. `incidents.rs` decides
//! which one applies. The usual remedy is a *catch-up*, which publishes the missing events from the outbox tables.

use waljet_event::{History, Lsn, Position, headers};
use waljet_fault::Remedy::{AcceptGap, CatchUp, ConfirmOriginal, StartRelay};
use waljet_fault::hint::command;
use waljet_fault::{Action, Fault, Hint, hint};

use super::{Settings, stream_went_back};
use crate::error::{
    CHECKPOINT_MISSING, DATABASE_CHANGED, GAP_PENDING, OTHER_CLUSTER, POLL_START, PUBLICATION_CHANGED, SLOT_MISSING,
    SLOT_MOVED, STREAM_AHEAD, WAL_BEHIND, other_databases_stream, own_stream,
};
use crate::{Checkpoint, Confirmed, Identity};

/// Appends the time of the last checkpoint to a gap's message, since events may be missing from then on.
pub(crate) fn add_time(fault: &mut Fault, stored: &Checkpoint) {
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
pub(super) fn slot_moved(slot: &str, found: Lsn, confirmed: Lsn) -> Fault {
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

/// Creates the fault for a server whose WAL lacks a confirmed position.
pub(super) fn wal_behind(confirmed: Confirmed, server: &Identity) -> Fault {
    let Confirmed { history, lsn } = confirmed;
    let Identity { history: History { timeline, .. }, wal_end, .. } = server;
    let message = format!(
        "{lsn} was confirmed on timeline {}, but the server is on timeline {timeline} with WAL up to {wal_end}: it was \
         restored, or lost WAL in a failover",
        history.timeline
    );
    Fault::new(WAL_BEHIND, message)
        .hint(hint!("run {} to publish the events that the database has and the stream lacks", CatchUp))
        .asking_for(CatchUp)
}

/// Creates the fault for a database that lost published transactions.
#[must_use]
pub fn database_went_back(what: &str) -> Fault {
    let message = format!("the database went back to an earlier time: {what}");
    Fault::new(DATABASE_CHANGED, message)
        .hint(hint!(
            "run {} to publish the events that are in the database but not in the stream; events that the database \
             lost stay in the stream",
            CatchUp
        ))
        .asking_for(CatchUp)
}

/// Creates the fault for a stream whose last event is not part of the server's history.
pub(super) fn stream_ahead(stream: &str, tail: Position, Identity { history, wal_end, .. }: &Identity) -> Fault {
    let what = format!(
        "the last event in stream {stream:?} is at {tail}, which is not part of the database's history {history}"
    );
    if tail.history.system_id == history.system_id {
        let hint = hint!("run {} to publish the events that are in this database but not in the stream", CatchUp);
        // A command does not read where the WAL of a standby ends.
        let what = if *wal_end == Lsn(u64::MAX) { what } else { format!("{what} up to {wal_end}") };
        return Fault::new(STREAM_AHEAD, what).hint(hint).asking_for(CatchUp);
    }
    let what = format!("{what}: it comes from another PostgreSQL cluster");
    Fault::new(STREAM_AHEAD, what).hint(other_databases_stream()).asking_for(AcceptGap)
}

/// Appends the subjects on which another cluster's events are, since its relay may share the stream on other subjects.
pub(super) fn add_subjects(fault: &mut Fault, Settings { subjects, .. }: &Settings) {
    fault.message.push_str(&format!(", and is on this relay's subjects {subjects}"));
}

/// Gives the fault of a slot that can no longer be read the hint to replace it.
#[must_use]
pub fn with_new_slot(fault: Fault) -> Fault {
    fault.hint(hint!("{} replaces the slot, and publishes what is missing from the table", CatchUp)).asking_for(CatchUp)
}

/// Adds the advice to use a separate stream, which is the only advice if its events are from a foreign cluster.
pub(super) fn with_own_stream(mut fault: Fault, is_foreign: bool) -> Fault {
    let repair = fault.advice.take().unwrap_or_default();
    let either = || hint!("{}; but if these events are another database's, {}", repair, own_stream());
    fault.hint(if is_foreign { other_databases_stream() } else { either() })
}

pub(super) fn wrong_slot(Settings { slot, stream, .. }: &Settings, other: &str) -> Fault {
    let what = format!("no relay has used slot {slot:?}: the relay of stream {stream:?} uses slot {other:?}");
    Fault::acting(SLOT_MISSING, Action::Gap, what).hint(format!("repeat the command with --slot {other}"))
}

pub(super) fn lost_checkpoint(Settings { slot, stream, .. }: &Settings, last: Position) -> Fault {
    let what = format!(
        "there is no checkpoint {slot:?}, so the relay does not know where to begin polling; stream {stream:?} already \
         has events, the last one at {last}"
    );
    Fault::acting(CHECKPOINT_MISSING, Action::Gap, what)
        .hint(hint!("{} publishes the rows that the stream lacks", command("init --backfill")))
}

pub(super) fn lost_dead_letters(stream: &str) -> Fault {
    stream_went_back(format!("the dead letters of stream {stream:?} went back"))
}

pub(crate) fn lost_commit(tail: Position) -> Fault {
    database_went_back(&format!("the last event in the stream is at {tail}, and the database no longer has its commit"))
}

pub(super) fn not_polled() -> Fault {
    let what = "the checkpoint was not stored by a polling relay, and does not show exactly which rows are published";
    Fault::new(POLL_START, what).hint(compare_ids()).asking_for(CatchUp)
}

pub(super) fn other_timeline(before: History, now: History) -> Fault {
    let what = format!(
        "expected timeline {}, found {}: after a failover or a restore, the database may have lost transactions whose \
         events were published",
        before.timeline, now.timeline
    );
    Fault::new(DATABASE_CHANGED, what).hint(compare_ids()).asking_for(CatchUp)
}

fn compare_ids() -> Hint {
    hint!("run {} to compare the ids in the outbox table with the stream, and publish the missing events", CatchUp)
}

/// Copies a fault that a server has reported as a fact.
#[must_use]
pub fn copy(fault: &Fault) -> Fault {
    Fault::acting(fault.code, fault.action, fault.summary()).with_advice(fault.advice.clone()).asking_for(fault.remedy)
}
