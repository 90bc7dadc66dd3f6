//! The interface to the database.
//!
//! A source returns typed changes, whatever it reads: a replication slot, one snapshot of the outbox tables, or the
//! tables by polling.

use std::future::Future;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::watch;
use waljet_event::{Lsn, Timestamp};
use waljet_fault::Fault;
use waljet_pgoutput::{Oid, Tuple, Xid};

use crate::table_state::TableSet;
use crate::{Confirmed, Identity, OutboundMessage, Resume};

/// A source of committed changes.
///
/// # Contract
///
/// - Frames come in the order in which the server sent them. A transaction is sent only once it is
///   committed, whole, and in commit order.
/// - After [`connect`](Self::connect), the source returns every transaction whose commit LSN is at or past the `resume`
///   position, from its first row on. Earlier transactions may come again.
/// - The source replies to the server often enough to keep the connection, however long [`next`](Self::next) is not
///   called. It never reports a position that [`report`](Self::report) was not called with.
/// - A [`Frame::Keepalive`] says that everything that was committed before its position was returned in earlier frames,
///   **and** that the publication contained the outbox table all the time.
/// - A [`TABLES_CHANGED`](crate::error::TABLES_CHANGED) fault that may be retried asks for a new connection at once.
///   It is routine, so it is neither logged nor shown.
pub trait ChangeSource: Send {
    /// Connects, verifies that this is the expected server, and starts streaming. Replaces an existing connection.
    ///
    /// Without `resume`, reading starts at the slot's own position. The source checks that the position belongs to the
    /// server's history before it sends the position. It reports nothing to the server before the next
    /// [`report`](Self::report).
    ///
    /// # Errors
    ///
    /// Any [`Fault`]; on [`Action::Retry`](waljet_fault::Action::Retry) the caller tries again after a backoff.
    ///
    /// # Cancel safety
    ///
    /// After a cancelled call, the source is not connected.
    fn connect(&mut self, resume: Option<Resume>) -> impl Future<Output = Result<Identity, Fault>> + Send;

    /// Waits for the next frame.
    ///
    /// # Errors
    ///
    /// The connection was lost, or the server sent something that the relay must not skip. The source is then not
    /// connected.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call loses no frame.
    fn next(&mut self) -> impl Future<Output = Result<Frame, Fault>> + Send;

    /// Returns the next frame if it is available without waiting: most frames are received together with others.
    ///
    /// # Errors
    ///
    /// As for [`next`](Self::next).
    fn ready(&mut self) -> Option<Result<Frame, Fault>> {
        None
    }

    /// Returns the end of the server's WAL, updated independently of the frames, if the source can.
    fn wal_ends(&self) -> Option<watch::Receiver<Lsn>> {
        None
    }

    /// Returns whether [`connect`](Self::connect) checks that the stream's last event belongs to the database's
    /// history. The sink task then skips that check: by the time it opens the stream, another relay may have taken over
    /// and published a newer event, which would look like a gap.
    fn checks_stream(&self) -> bool {
        false
    }

    /// Returns what the source does, for the log.
    fn activity(&self) -> &'static str {
        "replication"
    }

    /// Returns whether the server is currently omitting outbox rows, for example because the publication was changed.
    /// No later connection sends these rows, and the next process could not detect that, so the checkpoint must say so.
    fn skips(&self) -> bool {
        false
    }

    /// Tells the next [`connect`](Self::connect) which [settings](Identity::publication) the checkpoint has. A source
    /// that can continue from them, although tables were added or removed, returns them as its own.
    fn expect_publication(&mut self, _stored: Option<&str>) {}

    /// Returns whether the source is in the middle of a new table's [first rows](crate::tables). A stop waits for the
    /// rest, since the next relay would need a catch-up.
    fn is_copying(&self) -> bool {
        false
    }

    /// Returns whether the reader that the last connection attempt has met is another relay, and no foreign program.
    fn has_met_relay(&self) -> bool {
        false
    }

    /// Sets the position to report as flushed. It never goes back. Does not wait.
    fn report(&mut self, flushed: Lsn);

    /// Reports `flushed` for the last time, waits until the server has received it, and disconnects. Reports nothing to
    /// a server with another history.
    ///
    /// # Errors
    ///
    /// The server did not receive the position in time; it will send some transactions again.
    fn close(&mut self, flushed: Option<Confirmed>) -> impl Future<Output = Result<(), Fault>> + Send;
}

/// One item that a source returns.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Frame {
    /// A piece of a committed transaction.
    Change {
        /// The end of the server's WAL when it sent this.
        wal_end: Lsn,
        /// How many bytes were received for it. Its values are slices of them, and keep them in memory.
        size: usize,
        /// The piece.
        change: SourceChange,
    },
    /// Everything that was committed before this position was returned.
    Keepalive {
        /// The position.
        wal_end: Lsn,
    },
    /// A snapshot of the visible rows, taken independently of the replication stream.
    Horizon(SnapshotAtLsn),
    /// The source keeps this many bytes of the open transaction in memory, because it may still update those rows.
    Held {
        /// The bytes so far.
        bytes: usize,
    },
    /// The tables that the source reads from here on.
    Tables(Arc<TableSet>),
    /// An event whose message is made already. Only a replay has these, in the order of the stream.
    Event(Arc<OutboundMessage>),
}

/// A part of a committed transaction, in the order of the transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SourceChange {
    /// A transaction begins.
    Begin {
        /// Where its commit record starts. It increases with each transaction of a connection.
        commit_lsn: Lsn,
        /// When it was committed.
        commit_time: Timestamp,
        /// The transaction id.
        xid: Xid,
    },
    /// The layout of a table's rows from here on. It comes before the first row of a connection, and after each change
    /// of the table.
    Layout(Box<TableLayout>),
    /// A new row, with the values that its transaction has committed, unless a `LateUpdate` follows.
    Insert {
        /// The table.
        table: Oid,
        /// The row's values, in the order of the table's last layout.
        row: Tuple,
    },
    /// A changed row.
    Update {
        /// The table.
        table: Oid,
    },
    /// A changed row whose `Insert` in the same transaction was already returned with other values for its message.
    LateUpdate {
        /// The table.
        table: Oid,
        /// The new values. Unchanged ones that are stored out of line may be missing.
        row: Tuple,
    },
    /// A deleted row.
    Delete {
        /// The table.
        table: Oid,
        /// The columns that identify the row; all others are null.
        key: Tuple,
    },
    /// Truncated tables.
    Truncate {
        /// The tables.
        tables: Vec<Oid>,
    },
    /// Changes of other tables that the source has dropped. They count for the positions of later events.
    Unrelated {
        /// How many changes were dropped.
        count: u64,
    },
    /// A message of `pg_logical_emit_message`.
    Message {
        /// Whether it is part of the transaction. Otherwise, it may come at any time, even if its writer rolled back.
        transactional: bool,
        /// The prefix of the message.
        prefix: Bytes,
        /// The content of the message.
        content: Bytes,
    },
    /// The transaction is complete.
    Commit {
        /// Where the commit record starts, as in `Begin`.
        commit_lsn: Lsn,
        /// Where the commit record ends: the position to confirm.
        end_lsn: Lsn,
    },
}

/// The layout of a table's rows.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TableLayout {
    /// The table.
    pub table: Oid,
    /// The outbox table that the rows belong to, by its configured schema and name, even if it had another name when
    /// they were written; `None` for any other table.
    pub outbox: Option<String>,
    /// Whether an UPDATE can move rows to another partition.
    pub moves: Moves,
    /// The columns of its rows, in their order.
    pub columns: Vec<ColumnLayout>,
    /// Current columns of the table that the rows do not have. One of them may be a renamed column of the rows.
    pub unclear: Vec<String>,
}

/// What the source returns when an UPDATE moves a row to another partition.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Moves {
    /// Nothing: the table has no partitions.
    #[default]
    Never,
    /// A deleted row, and a new one.
    Whole,
    /// Only a new row, as if it had not existed before.
    AsInsert,
}

/// A column of a [`TableLayout`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ColumnLayout {
    /// The column's name when the rows were written.
    pub name: String,
    /// The column's current name, if it is known to be different.
    pub now: Option<String>,
    /// The column's type.
    pub type_oid: Oid,
}

/// An MVCC snapshot paired with a WAL position: once everything before the position is stored, all rows that are
/// visible in the snapshot are stored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotAtLsn {
    /// A position after the commits of all visible rows.
    pub lsn: Lsn,
    /// The snapshot.
    pub visible: Visible,
}

/// A snapshot, which shows whether a row was committed before it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Visible {
    /// The snapshot, as `pg_current_snapshot` writes it.
    pub snapshot: String,
    /// All transactions that are not visible in it were committed past this position: a search for them starts here.
    pub after: Lsn,
}

impl Visible {
    /// Returns a snapshot that shows no row, for a table none of whose events is before the position `after`.
    #[must_use]
    pub fn nothing(after: Lsn) -> Self {
        Self { snapshot: String::new(), after }
    }

    /// Returns whether this is [`nothing`](Self::nothing).
    #[must_use]
    pub fn is_nothing(&self) -> bool {
        self.snapshot.is_empty()
    }

    /// Returns whether a transaction had ended when the snapshot was taken.
    #[must_use]
    pub fn shows(&self, transaction: u64) -> bool {
        let next = self.snapshot.split(':').nth(1).and_then(|next| next.parse::<u64>().ok());
        next.is_some_and(|next| transaction < next) && !self.lists(transaction)
    }

    /// Returns whether it lists a transaction as open.
    pub(crate) fn lists(&self, transaction: u64) -> bool {
        self.snapshot.split([':', ',']).skip(2).any(|open| open.parse() == Ok(transaction))
    }

    /// Takes over the `after` position of an earlier snapshot of the same history, if that is higher. This is valid
    /// because rows that were visible then are still visible.
    #[must_use]
    pub fn with(self, before: Option<&Self>) -> Self {
        let after = before.map_or(self.after, |before| before.after.max(self.after));
        Self { after, ..self }
    }
}
