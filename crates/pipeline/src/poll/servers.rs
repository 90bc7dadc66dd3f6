//! The traits through which a polling source accesses PostgreSQL and NATS. A lease elects one active relay, and its
//! epoch provides fencing: a relay that has lost the lease can no longer record rounds or move the checkpoint.
//!
//! A *round* has the outbox rows that became visible between two MVCC snapshots. The *checkpoint* is the relay's saved
//! position, and may record a *gap*: events may be missing from the stream.

use std::future::{Future, ready};
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep_until;
use waljet_event::{History, Lsn, Timestamp};
use waljet_fault::Fault;
use waljet_pgoutput::{Oid, Tuple};

use crate::tables::TableSet;
use crate::{Checkpoint, StreamMark, TableLayout, next_aligned_tick};

/// How long after its last renewal another relay may take a lease.
pub const LEASE: Duration = Duration::from_secs(10);

/// How often a lease is renewed: three times before it ends.
const LEASE_RENEWAL_INTERVAL: Duration = Duration::from_secs(3);

/// The transactions that ended between two snapshots.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Round {
    /// The position to confirm when its events are stored: one byte before the end of the WAL at its time.
    pub end: Lsn,
    /// When it was recorded, by the server's clock.
    pub at: Timestamp,
    /// The later snapshot, as `pg_current_snapshot` writes it.
    pub snapshot: String,
    /// The tables with rows in it, in the order of publishing, and the number of these rows.
    pub counts: Vec<(Oid, u64)>,
    /// The tables whose rows are published [by commit](Range::by_commit).
    pub by_commit: Vec<Oid>,
}

impl Round {
    /// Returns the LSN in the positions of its events: see [`is_polled`](waljet_event::Position::is_polled).
    #[must_use]
    pub fn commit_lsn(&self) -> Lsn {
        Lsn(self.end.0.saturating_sub(1))
    }

    /// Returns its rows in a table. `after` is the snapshot of the round before.
    #[must_use]
    pub fn range<'a>(&'a self, table: Oid, after: &'a str) -> Range<'a> {
        Range { table, after, up_to: &self.snapshot, by_commit: self.by_commit.contains(&table) }
    }
}

/// What a relay finds when it takes the lease.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseClaim {
    /// The cluster and its current timeline.
    pub history: History,
    /// The end of the WAL.
    pub wal_end: Lsn,
    /// The current snapshot. It is durable, like that of a round.
    pub snapshot: String,
    /// The lease's epoch (a fencing token): how often the owner has changed.
    pub epoch: u64,
    /// The stored checkpoint.
    pub checkpoint: Checkpoint,
    /// The recorded rounds after it, oldest first.
    pub rounds: Vec<Round>,
    /// Whether a relay with another checkpoint may publish to the same stream.
    pub shares_stream: bool,
}

/// The checkpoint and its rounds. Only the owner of the lease changes them.
///
/// Any call may be cancelled. One that failed or was cancelled may have taken effect nevertheless.
pub trait LeaseStore: Send + Sync + 'static {
    /// Reads the checkpoint, whoever owns it.
    fn load(&self) -> impl Future<Output = Result<Option<Checkpoint>, Fault>> + Send;

    /// Takes the lease, or fails if another relay has it. Afterwards, no earlier owner can record a round.
    fn claim(&self) -> impl Future<Output = Result<LeaseClaim, Fault>> + Send;

    /// Renews the lease and returns the checkpoint's position, or fails if another relay has taken it.
    fn renew(&self) -> impl Future<Output = Result<Lsn, Fault>> + Send;

    /// Lets another relay take the lease at once.
    fn release(&self) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Removes the rounds after a position, none of whose events may have been sent. Does nothing if the lease was lost.
    fn withdraw(&self, after: Lsn) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Moves the checkpoint to the end and the snapshot of a round, and removes the rounds up to there. Does nothing if
    /// there is no such round, a gap is stored, or the lease was lost.
    fn confirm(&self, end: Lsn, stream: Option<&StreamMark>) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Stores a gap in a polling checkpoint that has none. Does nothing if the lease was lost.
    fn note_gap(&self, gap: &str) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Replaces the checkpoint and all rounds, or fails if the lease was lost.
    fn replace(&self, checkpoint: &Checkpoint, rounds: &[Round]) -> impl Future<Output = Result<(), Fault>> + Send;
}

/// Renews a lease until that fails.
pub async fn keep_lease(lease: &impl LeaseStore) -> Fault {
    loop {
        sleep_until(next_aligned_tick(LEASE_RENEWAL_INTERVAL)).await;
        if let Err(fault) = lease.renew().await {
            return fault;
        }
    }
}

/// When a round is recorded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RoundRecording {
    /// Only if it has rows.
    WithRows,
    /// Even if it is empty.
    Always,
}

/// The rows of one table in one round.
#[derive(Clone, Copy, Debug)]
pub struct Range<'a> {
    /// The table. One that is not an outbox table has no rows.
    pub table: Oid,
    /// The rows are not visible in this snapshot.
    pub after: &'a str,
    /// The rows are visible in this snapshot.
    pub up_to: &'a str,
    /// Whether the rows are ordered by their transaction's commit number first, and only then by the sequence column.
    pub by_commit: bool,
}

/// A part of a [`Range`] that can be read and sorted without the rest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Section {
    /// The commit number and the sequence value of its first and its last row. Unless the range is ordered by commit,
    /// the commit number is 0.
    pub places: RangeInclusive<(i64, i64)>,
    /// The transactions of its rows are among these.
    pub xids: RangeInclusive<u64>,
    /// The number of its rows.
    pub rows: u64,
}

/// Which rows of a [`Range`] to read.
#[derive(Clone, Copy, Debug)]
pub struct Wanted<'a> {
    /// If set, only the rows of this section are read.
    pub section: Option<&'a Section>,
    /// How many to skip.
    pub offset: u64,
    /// The maximum number of rows.
    pub rows: usize,
    /// No further row is taken once the page has this many bytes.
    pub bytes: usize,
}

/// Rows in the order of their range. The order is the same at each reading.
#[derive(Debug, Default)]
pub struct RowPage {
    /// The layout of the rows; `None` if the table is not an outbox table.
    pub layout: Option<TableLayout>,
    /// The rows.
    pub rows: Vec<Tuple>,
}

/// The outbox tables. Any call may be cancelled.
pub trait Tables: Send + Sync + 'static {
    /// Prepares the reading, or fails if the tables cannot be polled.
    fn open(&self) -> impl Future<Output = Result<(), Fault>> + Send;

    /// Reads the current snapshot. It is not durable: after a crash, the server may use its transaction ids again.
    fn snapshot(&self) -> impl Future<Output = Result<String, Fault>> + Send;

    /// Takes a snapshot and records the round up to it, in one transaction whose commit makes everything before it
    /// durable.
    ///
    /// Fails unless this relay has the lease, the server has this history, and `after` is the last round or the
    /// checkpoint.
    fn record(
        &self,
        history: History,
        after: &Round,
        when: RoundRecording,
    ) -> impl Future<Output = Result<Option<Round>, Fault>> + Send;

    /// Divides a range into sections of about `width` rows at most, in their order.
    fn sections(&self, range: Range<'_>, width: u64) -> impl Future<Output = Result<Vec<Section>, Fault>> + Send;

    /// Reads rows. No transaction stays open between two calls.
    fn page(&self, range: Range<'_>, wanted: Wanted<'_>) -> impl Future<Output = Result<RowPage, Fault>> + Send;

    /// Returns the tables since the last [claim](LeaseStore::claim), if they come and go. The second value lists the
    /// new ones, which no round reads until their [first rows](crate::tables) are stored.
    fn followed(&self) -> Option<(Arc<TableSet>, Vec<Oid>)> {
        None
    }

    /// Returns whether the next claim would find other tables. Only `looks_again` sends queries.
    fn have_changed(&self, _looks_again: bool) -> impl Future<Output = bool> + Send {
        ready(false)
    }

    /// Makes the checkpoint cover the new tables as soon as it is [confirmed](LeaseStore::confirm) up to a round.
    fn cover_new_tables_at(&self, _end: Lsn) {}

    /// Includes the new tables in all further rounds.
    fn poll_new_tables(&self) -> impl Future<Output = Result<(), Fault>> + Send {
        ready(Ok(()))
    }
}

/// Reads the state of the stream for a polling source.
pub trait StreamStateReader: Send + Sync {
    /// Reads its state.
    fn mark(&self) -> impl Future<Output = Result<StreamMark, Fault>> + Send;
}
