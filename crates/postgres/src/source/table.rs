//! Reads the outbox tables as a source, for a replay (which publishes copies of old events) or for a catch-up. A
//! catch-up publishes the rows that no slot will send, up to the position of a new slot (an initial snapshot, in CDC
//! terms).
//!
//! ```text
//!  CREATE_REPLICATION_SLOT … (SNAPSHOT 'export')     shows everything committed before the slot's first transaction
//!       └─► SET TRANSACTION SNAPSHOT ─► SELECT … ORDER BY sequence ─► one transaction, just before the slot's start
//! ```
//!
//! The source returns all rows as one transaction, table after table, ordered by their sequence column. The commit
//! order is no longer known. But within one ordering key, the sequence order equals the commit order if the key's
//! transactions wait for each other. See `docs/contributing/decisions/0009`.
//!
//! The server keeps all selected rows before the first one is returned (see `kept_rows`). So each source has exactly one
//! snapshot, whatever happens to the tables while it is read.

pub(super) mod kept_rows;
mod preview;
mod times;
mod without_slot;

use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::watch;
use waljet_event::Lsn;
use waljet_fault::Remedy::CatchUp;
use waljet_fault::{Action, Fault, hint};
use waljet_pgoutput::Xid;
use waljet_pipeline::restore::catch_up::TableSnapshot;
use waljet_pipeline::{
    ChangeSource, ColumnZone, Confirmed, EventIds, Frame, Identity, Resume, SourceChange, Visible, constant,
};

use self::kept_rows::{KeptRows, Selection};
use super::catch_up_lock::CatchUpLock;
use super::replay::read_clock;
use crate::connect::commands;
use crate::connect::control_connection::ControlConnection;
use crate::connect::dial::ServerSocket;
use crate::connect::identify::identify_with_end;
use crate::connect::keepalives::ReadPattern;
use crate::connect::options::ConnectOptions;
use crate::connect::server_error::ServerError;
use crate::connect::wire::Wire;
use crate::error;
use crate::error::{CATCH_UP, REPLAY_TABLE};
use crate::options::TableName;
use crate::outbox::search::{is_aggregate, is_id};
use crate::outbox::time_zone::value_at;
use crate::setup::slot;
use crate::setup::slot::SlotLifetime;
use crate::setup::slot::creation::Creation;
use crate::sql::{quote_ident, quote_literal};

/// The options of a catch-up from the tables.
#[derive(Clone, Debug)]
pub struct TableOptions {
    /// The database.
    pub connect: ConnectOptions,
    /// The slot to create. Everything before its position comes from the tables.
    pub slot: SlotLifetime,
    /// The outbox tables, one after the other.
    pub tables: Vec<TableRows>,
    /// How long to wait for older transactions.
    pub wait: Duration,
}

/// The rows to read from one table.
#[derive(Clone, Debug)]
pub struct TableRows {
    /// The table.
    pub table: TableName,
    /// The column whose value increases with each insert, if there is one.
    pub sequence: Option<String>,
    /// The column with the time of the insert. It orders the rows of a table without a sequence.
    pub created_at: Option<String>,
    /// The name of the column with the transaction id, and the snapshot whose visible rows are already in the stream
    /// and so are skipped. If it is `None`, all rows are read.
    pub stored: Option<(String, Visible)>,
    /// The publication's row filter, if it has one.
    pub filter: Option<String>,
}

/// The rows to replay.
#[derive(Clone, Debug)]
pub struct ReplayRows {
    /// The database.
    pub connect: ConnectOptions,
    /// The tables, one after the other.
    pub tables: Vec<ReplayTable>,
    /// Only rows from this time on, in a form that PostgreSQL accepts.
    pub since: Option<String>,
    /// Only rows before this time, in a form that PostgreSQL accepts.
    pub until: Option<String>,
    /// Only these event ids; empty for all.
    pub ids: Vec<String>,
    /// Only these aggregates, in the form in which a user has [pasted](waljet_event::pasted) them; empty for all.
    pub aggregates: Vec<String>,
    /// Only this many rows of each table, the last ones.
    pub last: Option<u32>,
}

/// A table and its columns. A name that starts with `=` is a fixed value, not a column.
#[derive(Clone, Debug)]
pub struct ReplayTable {
    /// The table.
    pub table: TableName,
    /// The column that defines the order of the rows.
    pub order: String,
    /// The event id.
    pub id: String,
    /// How to make event ids from the ids of rows.
    pub ids: EventIds,
    /// The first part of the ordering key.
    pub aggregate_type: String,
    /// The second part of the ordering key.
    pub aggregate_id: String,
    /// The type of the event.
    pub event_type: String,
    /// The column with the time of the insert. Needed for `since` and `until`.
    pub created_at: Option<String>,
    /// The zone of that column.
    pub zone: ColumnZone,
}

impl ReplayTable {
    /// Returns the columns that must exist.
    fn needed(&self) -> impl Iterator<Item = &String> {
        let Self { order, id, aggregate_type, aggregate_id, created_at, .. } = self;
        let all = [order, id, aggregate_type, aggregate_id].into_iter().chain(created_at);
        all.filter(|column| constant(column).is_none())
    }
}

impl ReplayRows {
    /// Returns the `FROM` clause for the rows of a table.
    fn source(&self, table: &ReplayTable) -> Result<String, Fault> {
        let ReplayTable { table: name, order, id, ids, aggregate_type, aggregate_id, event_type, created_at, zone } =
            table;
        let mut all = Vec::new();
        for (time, operator) in [(&self.since, ">="), (&self.until, "<")] {
            let Some(time) = time else { continue };
            let Some(column) = created_at else {
                let what = format!(
                    "table {name} has no column with the time of the insert, so rows cannot be selected by time"
                );
                return Err(Fault::new(error::COLUMN_MISSING, what)
                    .hint("set outbox.columns.created_at to a column of type timestamptz"));
            };
            all.push(format!(
                "{} {operator} {}",
                quote_ident(column),
                value_at(name, column, zone, &quote_literal(time))?
            ));
        }
        if !self.ids.is_empty() {
            let row_ids: Vec<String> = self.ids.iter().filter_map(|id| ids.row_id(id)).map(quote_literal).collect();
            all.push(if row_ids.is_empty() {
                "false".to_owned()
            } else {
                // The ids may belong to another table and have another type. They can be compared as texts, but without
                // an index.
                let text = if self.tables.len() > 1 { "::text" } else { "" };
                format!("{}{text} IN ({})", value_sql(id), row_ids.join(", "))
            });
        }
        if !self.aggregates.is_empty() {
            let each = |pasted: &String| {
                let as_texts = is_aggregate([aggregate_type, aggregate_id, event_type].map(String::as_str), pasted);
                // For `TYPE/ID`, also compare the id as a value of its column's type. That accepts other spellings,
                // such as a UUID without its hyphens.
                let Some((kind, id)) = pasted.split_once('/') else { return as_texts };
                let typed = format!(
                    "{} = {} AND {}",
                    value_sql(aggregate_type),
                    quote_literal(kind),
                    is_id(&value_sql(aggregate_id), id)
                );
                // A number or a UUID after the slash is unambiguous. Leaving out the text comparison allows an index
                // scan.
                let is_plain = id.bytes().all(|byte| byte.is_ascii_hexdigit() || byte == b'-')
                    && id.bytes().any(|byte| byte.is_ascii_digit());
                if is_plain && constant(aggregate_type) != Some("") { typed } else { format!("{typed} OR {as_texts}") }
            };
            all.push(format!("({})", self.aggregates.iter().map(each).collect::<Vec<_>>().join(" OR ")));
        }
        let condition = if all.is_empty() { String::new() } else { format!(" WHERE {}", all.join(" AND ")) };
        let rows = format!("{}{condition}", name.quoted());
        Ok(match self.last {
            Some(last) => {
                format!("FROM (SELECT * FROM {rows} ORDER BY {} DESC LIMIT {last}) AS sample", quote_ident(order))
            }
            None => format!("FROM {rows}"),
        })
    }
}

/// Rewords the error for a value of the wrong type: PostgreSQL names only the column's type, and not the flag that had
/// the value.
fn explain_type_mismatch(fault: Fault) -> Fault {
    if !ServerError::is_no_such_value(&fault) {
        return fault;
    }
    let message = "the specified id or aggregate is not a valid value for the type of its column".to_owned();
    Fault { message, ..fault }.hint("--id takes the id of an event, and --aggregate TYPE/ID that of an aggregate")
}

/// Returns a column or a fixed value as SQL.
fn value_sql(column: &str) -> String {
    constant(column).map_or_else(|| quote_ident(column), quote_literal)
}

/// A [`ChangeSource`] that reads rows from tables.
pub struct TableSource {
    /// Why the tables are read.
    purpose: ReadPurpose,
    identity: Identity,
    /// The end position of the one transaction that the source returns.
    at: Lsn,
    /// The session that has the rows.
    control: ControlConnection,
    rows: KeptRows,
    state: TableReadState,
    done: watch::Sender<bool>,
}

impl std::fmt::Debug for TableSource {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TableSource").field("purpose", &self.purpose).field("at", &self.at).finish_non_exhaustive()
    }
}

/// The reason for reading the tables.
#[derive(Clone, Debug, PartialEq, Eq)]
enum ReadPurpose {
    /// A catch-up.
    CatchUp,
    /// A replay.
    Replay,
}

/// The progress of the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TableReadState {
    Unconnected,
    Begin,
    Rows,
    Committed,
    Ended,
}

impl TableSource {
    /// Creates an unconnected source whose end position is `identity.wal_end`.
    fn new(purpose: ReadPurpose, identity: Identity, control: ControlConnection, rows: KeptRows) -> Self {
        let (at, done) = (identity.wal_end, watch::Sender::new(false));
        Self { purpose, identity, at, control, rows, state: TableReadState::Unconnected, done }
    }

    /// Creates the slot and starts to read the tables with its snapshot.
    ///
    /// # Errors
    ///
    /// The slot already exists, a column is missing, the role may not read a table, or an older transaction did not end
    /// in time.
    pub fn create(options: TableOptions, lock: &CatchUpLock) -> BoxFuture<'_, Result<(Self, TableSnapshot), Fault>> {
        Box::pin(async move {
            if let SlotLifetime::Kept(name, _) = &options.slot {
                slot::validate_name(name)?;
            }
            let control = ControlConnection::connect(&options.connect).await?;
            let selection = Selection::CatchUp(&options.tables);
            let (system, at, rows) = loop {
                // Report a missing column or privilege before there is a slot.
                selection.queries(&control).await?;
                // The exported snapshot is valid for as long as this connection is open.
                let mut wire = Wire::connect(&options.connect, &control.endpoint).await?;
                let system = commands::identity(&mut wire).await?;
                lock.check().await?;
                let (at, snapshot) = create_slot(&mut wire, &control, &options).await?;
                let first = format!(
                    "SET TRANSACTION READ ONLY; SET TRANSACTION SNAPSHOT {}; SELECT pg_current_snapshot() AS snapshot;",
                    quote_literal(&snapshot)
                );
                let failure = match selection.try_keep(&control, &first).await {
                    Ok(Some(rows)) => break (system, at, rows),
                    Ok(None) => None,
                    Err(fault) => Some(fault),
                };
                // After a failure, nobody would read the slot, and it would keep all WAL. After a rewrite, only a new
                // snapshot shows the rows, and only the snapshot of a new slot ends exactly where that slot begins.
                drop(wire);
                let dropped = match &options.slot {
                    SlotLifetime::Kept(name, _) => lock.drop_slot(name).await,
                    SlotLifetime::Temporary => Ok(()),
                };
                failure.map_or(dropped, Err)?;
            };
            let identity = Identity { wal_end: at, slot_confirmed: stored_before(&options.tables, at), ..system };
            let table_snapshot = TableSnapshot {
                at: Confirmed { history: identity.history, lsn: at },
                visible: Visible { snapshot: rows.first_value("snapshot")?, after: at },
                rows: rows.count,
            };
            Ok((Self::new(ReadPurpose::CatchUp, identity, control, rows), table_snapshot))
        })
    }

    /// Starts to read rows for a replay, and returns their number. The source returns the rows that are committed now,
    /// as one transaction.
    ///
    /// # Errors
    ///
    /// A column is missing, a value does not fit its column, or the role may not read the table.
    pub fn replay(options: &ReplayRows) -> BoxFuture<'_, Result<(Self, u64), Fault>> {
        Box::pin(async move {
            let control = ControlConnection::connect(&options.connect).await?;
            let (history, at) = identify_with_end(&options.connect, &control).await?;
            let identity = Identity { slot_confirmed: at, ..Identity::new(history, at) };
            let rows = Selection::Replay(options).keep(&control, "").await.map_err(explain_type_mismatch)?;
            let count = rows.count;
            Ok((Self::new(ReadPurpose::Replay, identity, control, rows), count))
        })
    }

    /// Returns the position of the end. The rows get a commit position directly before it.
    #[must_use]
    pub fn end(&self) -> Lsn {
        self.at
    }

    /// Becomes true when everything is stored.
    #[must_use]
    pub fn done(&self) -> watch::Receiver<bool> {
        self.done.subscribe()
    }

    /// The commit position of the rows: directly before the slot's position, where no real commit record can be.
    fn commit_lsn(&self) -> Lsn {
        Lsn(self.at.0 - 1)
    }

    fn frame(&self, change: SourceChange) -> Frame {
        let size = if let SourceChange::Insert { row, .. } = &change { row.data().len() } else { 0 };
        Frame::Change { wal_end: self.at, size, change }
    }

    /// Returns the fault for a read that stopped before its end.
    fn interrupted(&self, what: &str) -> Fault {
        match self.purpose {
            ReadPurpose::CatchUp => {
                Fault::acting(CATCH_UP, Action::Gap, format!("the catch-up from the table stopped: {what}"))
                    .hint(hint!("start it again: {}; events that are already stored are not sent again", CatchUp))
            }
            ReadPurpose::Replay => Fault::new(REPLAY_TABLE, format!("the replay stopped: {what}")),
        }
    }
}

impl ChangeSource for TableSource {
    async fn connect(&mut self, _: Option<Resume>) -> Result<Identity, Fault> {
        if self.state != TableReadState::Unconnected {
            return Err(self.interrupted("its connection was lost"));
        }
        self.state = TableReadState::Begin;
        Ok(self.identity.clone())
    }

    async fn next(&mut self) -> Result<Frame, Fault> {
        let commit_lsn = self.commit_lsn();
        match self.state {
            TableReadState::Begin => {
                // The real commit times are unknown. Use the database's current time, which is after all of them:
                // readers of the stream rely on an event not having been committed later than its header says.
                let read = read_clock(&self.control).await;
                let commit_time = read.map_err(|fault| self.interrupted("reading the table failed").cause(fault))?;
                self.state = TableReadState::Rows;
                Ok(self.frame(SourceChange::Begin { commit_lsn, commit_time, xid: Xid(0) }))
            }
            TableReadState::Rows => {
                let next = self.rows.next(&self.control).await;
                if let Some(change) = next.map_err(|fault| self.interrupted("reading the table failed").cause(fault))? {
                    return Ok(self.frame(change));
                }
                // If this fails, the session has ended, and its cursors with it.
                self.control.close_cursors("end the read").await.ok();
                self.state = TableReadState::Committed;
                Ok(self.frame(SourceChange::Commit { commit_lsn, end_lsn: self.at }))
            }
            TableReadState::Unconnected => Err(self.interrupted("it is not connected")),
            // If there was no row, only this keepalive reports the end.
            TableReadState::Committed => {
                self.state = TableReadState::Ended;
                Ok(Frame::Keepalive { wal_end: self.at })
            }
            TableReadState::Ended => std::future::pending().await,
        }
    }

    fn ready(&mut self) -> Option<Result<Frame, Fault>> {
        if self.state != TableReadState::Rows {
            return None;
        }
        Some(match self.rows.next(&self.control).now_or_never()? {
            Ok(change) => Ok(self.frame(change?)),
            Err(fault) => Err(self.interrupted("reading the table failed").cause(fault)),
        })
    }

    fn report(&mut self, flushed: Lsn) {
        if flushed >= self.at {
            self.done.send_replace(true);
        }
    }

    async fn close(&mut self, _: Option<Confirmed>) -> Result<(), Fault> {
        Ok(())
    }
}

/// Returns a position before which no row of the catch-up can have been published: the earliest position of the tables'
/// stored snapshots, zero if a table has none, and at most `at`.
fn stored_before(tables: &[TableRows], at: Lsn) -> Lsn {
    tables.iter().map(|rows| rows.stored.as_ref().map_or(Lsn::ZERO, |(_, visible)| visible.after)).fold(at, Lsn::min)
}

/// Creates the slot, and returns its position and the name of its snapshot.
async fn create_slot(
    wire: &mut Wire<ServerSocket>,
    control: &ControlConnection,
    options: &TableOptions,
) -> Result<(Lsn, String), Fault> {
    let context = match &options.slot {
        SlotLifetime::Kept(name, _) => format!("create slot {name:?}"),
        SlotLifetime::Temporary => "create a temporary slot".to_owned(),
    };
    let limit = options.wait.as_millis().max(1);
    wire.ask_for_keepalives(ReadPattern::Prompt);
    // The limit for locks also applies to the wait for older transactions.
    wire.query(&context, &format!("SET lock_timeout = {limit}")).await?;
    let sql = slot::export_command(&options.slot, control).await?;
    wire.cancel_when_closed();
    let creation = Creation { options: &options.connect, control, pid: wire.pid, context: &context };
    let rows = creation.run(wire.query_within(&context, &sql, options.wait + Duration::from_secs(5))).await?;
    let parse = || {
        let row = rows.first()?;
        Some((row.get(1)?.as_deref()?.parse().ok()?, row.get(2)?.as_deref()?.to_owned()))
    };
    parse().ok_or_else(|| error::protocol("its response to CREATE_REPLICATION_SLOT is not valid"))
}
