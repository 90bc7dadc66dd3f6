//! Recovery from a *gap* (events may be missing from the stream), also called a *catch-up*: events that the slot no
//! longer sends are published from the outbox tables, and then the relay continues with the slot.
//!
//! ```text
//!  read ── plan ──┬─ nothing is missing
//!                 ├─ the slot contains all of it: the relay continues at its position
//!                 └─ the tables contain it ── checkpoint "not finished" ── slot, with a snapshot ── publish ── checkpoint
//! ```
//!
//! [`Recovery::prepare`] decides among these cases and takes the snapshot. [`Recovery::run`] then publishes in up to
//! three *passes*, each of which reads either the tables or the slot's WAL. A slot is *kept* if the relay continues
//! with it; otherwise a new slot replaces it.
//!
//! Before a slot is dropped, created or moved, the stored checkpoint (the relay's saved position) is marked as
//! "recovery not finished". The mark stays until every event is stored. After a crash, the next start therefore detects
//! a gap and repeats the recovery; events that are already stored are found by their ids, in the stream or in the
//! journal (the index of published events). All I/O goes through [`RecoveryBackend`], [`Rows`] and [`Passes`]. These
//! traits contain no logic, so that all rules can run in the simulation.

mod loss;
mod missing;
mod operator;
mod options;
mod pass_store;
mod preparation;
mod retained_range;
mod rows;
mod settled;

use std::future::Future;

use tracing::{info, warn};
use waljet_event::{Lsn, Timestamp};
use waljet_fault::Fault;

pub use self::missing::Forecast;
pub use self::operator::{after_advance, after_lost_checkpoint, after_new_slot};
pub use self::options::{Compare, InDoubt, RecoveryOptions};
pub use self::pass_store::PassStore;
pub use self::rows::{KnownId, Missing, RetainedEvents, RetainedRange, RowAge, RowId, Rows};
use crate::diagnosis::BrokerComparison;
pub use crate::diagnosis::catch_up::{KeptSlot, Policy, ServerState, SlotPosition};
use crate::error::CATCH_UP;
use crate::journal::Recorder;
use crate::poll::POLLED;
use crate::{BrokerView, Checkpoint, Checkpoints, Confirmed, DeadLetters, KnownRows, LastCommit, Replace, Visible};

/// The rows that are read from the tables: those that are visible in one snapshot.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableSnapshot {
    /// Everything that was committed before this position is in the snapshot. A slot that continues from here sends the
    /// rest.
    pub at: Confirmed,
    /// The snapshot.
    pub visible: Visible,
    /// How many rows must be checked.
    pub rows: u64,
}

/// One pass over events that may be missing in the stream. Events that the stream contains are skipped, by their ids.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pass {
    /// The slot's WAL up to a position, for tables that are no longer in the publication.
    FormerTables(KeptSlot, Lsn),
    /// The rows of the snapshot.
    Tables,
    /// The slot's WAL up to a position.
    Slot(KeptSlot, Lsn),
}

/// The result of a pass.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Passed {
    /// Everything is in the stream.
    All,
    /// The slot contains WAL that no server can decode; everything before it is in the stream.
    Blocked,
    /// The pass was asked to stop before it finished.
    Stopped,
}

/// The result of a recovery.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovered {
    /// The stream contains every event up to the position where the relay continues with the slot.
    Done,
    /// The recovery was asked to stop before it finished; the next start repeats it.
    Stopped,
}

/// The operations on PostgreSQL and NATS that preparing a recovery needs. Only one recovery of a slot runs at a time.
pub trait RecoveryBackend: Rows {
    /// The store of the checkpoint.
    type Store: Checkpoints;

    /// Returns the store of the checkpoint.
    fn store(&self) -> &Self::Store;

    /// Connects a new recorder, if the settings allow a journal.
    fn recorder(&self) -> impl Future<Output = Result<Option<Recorder>, Fault>>;

    /// Reads the clock, for the stored checkpoint.
    fn now(&self) -> Timestamp;

    /// Returns whether two [fingerprints](crate::Identity::publication) of the publication describe the same tables.
    fn same_tables(&self, before: Option<&str>, now: Option<&str>) -> bool;

    /// Returns whether a relay may have withheld rows of a new table, which the slot then has before the checkpoint.
    fn may_have_withheld_rows(&self) -> bool {
        false
    }

    /// Restricts all later queries to the tables whose entries differ between two fingerprints, if there are any.
    fn leave_out_unchanged_tables(&mut self, _before: &str, _now: &str) {}

    /// Reads the state of the server and the slot.
    fn read_server(&mut self) -> impl Future<Output = Result<ServerState, Fault>>;

    /// Returns an error if another recovery of this slot has begun.
    fn check_alone(&self) -> impl Future<Output = Result<(), Fault>>;

    /// Drops the relay's slot, if it exists.
    fn drop_slot(&mut self) -> impl Future<Output = Result<(), Fault>>;

    /// Takes a snapshot of the rows that are not visible in `stored`, by creating a slot. If the existing slot is
    /// `kept`, the new one is temporary; otherwise it becomes the relay's own.
    fn snapshot(&mut self, kept: bool, stored: Option<&Visible>) -> impl Future<Output = Result<TableSnapshot, Fault>>;
}

/// The operations that the passes of a recovery need.
pub trait Passes {
    /// Why a pass failed.
    type Error: From<Fault>;

    /// Publishes the events that are missing, for one pass.
    fn publish(&mut self, pass: Pass) -> impl Future<Output = Result<Passed, Self::Error>>;

    /// Moves the relay's slot.
    fn advance(&mut self, to: Lsn) -> impl Future<Output = Result<(), Fault>>;
}

/// A recovery whose snapshot was taken.
#[derive(Debug)]
pub struct Recovery {
    snapshot: TableSnapshot,
    /// The existing slot, if the relay continues with it.
    kept: Option<KeptSlot>,
    /// The stored checkpoint, which says that the recovery is not finished.
    pending: Checkpoint,
    /// The in-memory checkpoint of the passes.
    pass_store: PassStore,
    /// The current settings of the publication.
    publication: Option<String>,
    /// Which rows the pass over the tables skips, and which are dead letters.
    rows: KnownRows,
    /// The warning about events whose order is uncertain, if any.
    uncertainty: Option<String>,
    /// How many of the messages that the stream has lost are known not to come back, because they have no row.
    pub without_row: u64,
}

impl Recovery {
    /// Returns a warning if the recovery publishes some events in an [uncertain order](Missing::uncertainty).
    #[must_use]
    pub fn uncertainty(&self) -> Option<&str> {
        self.uncertainty.as_deref()
    }

    /// Takes what the pass over the tables has to know about its rows.
    pub fn take_rows(&mut self) -> KnownRows {
        std::mem::take(&mut self.rows)
    }

    /// Returns the rows that are read from the tables.
    #[must_use]
    pub fn snapshot(&self) -> &TableSnapshot {
        &self.snapshot
    }

    /// Returns up to which position everything was stored before the gap, and when.
    #[must_use]
    pub fn since(&self) -> (Lsn, Timestamp) {
        (self.pending.confirmed.lsn, self.pending.at)
    }

    /// Returns the checkpoint store for the passes. Its position is zero, so that no event is skipped by its position:
    /// events in the stream are identified by their ids alone.
    #[must_use]
    pub fn pass_store(&self) -> PassStore {
        self.pass_store.clone()
    }

    /// Publishes the missing events, and lets the relay continue with the slot after them.
    ///
    /// # Errors
    ///
    /// Any fault of a pass or of the backend; the recovery must then be prepared again.
    pub async fn run<S: RecoveryBackend, P: Passes>(self, backend: &S, passes: &mut P) -> Result<Recovered, P::Error> {
        let Self { snapshot, kept, pending, pass_store, publication, .. } = self;
        let end = snapshot.at.lsn;
        let next = if publication.as_deref() == Some(POLLED) { "polling" } else { "the slot" };
        let former_tables_pass = kept.filter(|kept| kept.other_tables).map(|kept| Pass::FormerTables(kept, end));
        let order = [former_tables_pass, Some(Pass::Tables), kept.map(|kept| Pass::Slot(kept, end))];
        let mut blocked = false;
        for pass in order.into_iter().flatten() {
            match passes.publish(pass).await? {
                Passed::All => {}
                Passed::Blocked => blocked = true,
                Passed::Stopped => return Ok(Recovered::Stopped),
            }
        }
        if blocked {
            warn!(up_to = %end, "the slot is moved past WAL that cannot be decoded: events in it whose rows were deleted are lost");
        }
        backend.check_alone().await?;
        let broker = backend.broker();
        let BrokerComparison { now: stream, loss, .. } =
            BrokerComparison::of(&broker, pass_store.stream().as_ref()).await?;
        if loss.is_some() {
            let what = format!("stream {:?} lost messages during the catch-up", stream.stream);
            return Err(Fault::new(CATCH_UP, what).into());
        }
        if let Some(recorder) = backend.recorder().await? {
            Box::pin(recorder.finish_catch_up(pass_store.stream().as_ref(), &stream)).await?;
        }
        // The dead-letter store has its own copy of the stream's state. Update that copy only now that the lost dead
        // letters are published again: the old copy lets a new start detect the loss, even without a checkpoint.
        let dead_letters = broker.dead_letters();
        if dead_letters.published().await?.is_some() {
            dead_letters.set_published(&stream).await?;
        }
        // A kept slot can fall back to an earlier position, for example when the server crashes. It would then resend
        // events that were just published from the tables, under other positions. `last_commit` makes the relay skip
        // everything before `end`, but nothing after it, since the database may be restored to that point. A new slot
        // never falls back before its creation, so it needs no such protection.
        let last_commit = if kept.is_none() { LastCommit::NONE } else { LastCommit::before(end) };
        let final_checkpoint = Checkpoint {
            confirmed: snapshot.at,
            last_commit: Some(last_commit),
            visible: Some(snapshot.visible),
            publication,
            stream: Some(stream),
            at: backend.now(),
            ..pending
        };
        if kept.is_some() {
            // Move the slot past the WAL that lacks the omitted events. First save the new position with the gap still
            // set, so that a crash in between repeats the recovery. Leave out the last commit: with it, a slot that is
            // not yet at `end` would look like a restored database.
            backend
                .store()
                .save(&Checkpoint { last_commit: None, ..final_checkpoint.clone() }, Replace::Anything)
                .await?;
            passes.advance(end).await?;
        }
        backend.store().save(&Checkpoint { gap: None, ..final_checkpoint }, Replace::Anything).await?;
        info!(up_to = %end, "caught up; continuing with {next}");
        Ok(Recovered::Done)
    }
}
