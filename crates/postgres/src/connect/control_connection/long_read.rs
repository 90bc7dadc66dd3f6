//! Reads outbox tables at length without blocking the service.
//!
//! A query keeps its lock on a table until the client has taken the last row. A migration would wait for that lock, and
//! every insert behind the migration. So a long read declares a cursor `WITH HOLD` and commits at once. The server then
//! copies the result to a temporary file, and releases the locks and the snapshot. The rows can be fetched at any
//! pace, and no change of the table affects them.
//!
//! Copying takes time, too. Meanwhile, a second session watches for anybody who waits for our locks, and then cancels
//! the read. No row has been used at that point, so the caller simply starts again.

use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_postgres::{SimpleQueryMessage, SimpleQueryRow, SimpleQueryStream};
use waljet_fault::Fault;

use super::{ControlConnection, READ_COMMITTED, REPEATABLE_READ, RESPONSE_TIMEOUT};
use crate::connect::row::{flag, if_present, parsed};
use crate::connect::server_error::ServerError;
use crate::error;
use crate::options::TableName;
use crate::sql::quote_literal;

/// How long it may take to read whole tables, or to wait for a migration.
const READ_TIMEOUT: Duration = Duration::from_secs(3600);
/// Each request needs this, also a `FETCH`: its time includes the wait for a slow reader.
const NO_SERVER_TIMEOUTS: &str = "SET LOCAL statement_timeout = 0; SET LOCAL lock_timeout = 0;";
/// Each cursor keeps up to `work_mem` of its rows in memory, so more than a few get less of it.
const FEW_CURSORS: usize = 4;
const LESS_MEMORY: &str = "SET LOCAL work_mem = '1MB';";
/// How often to look for sessions that wait for the read. A shorter read needs no second connection.
const WATCH_INTERVAL: Duration = Duration::from_millis(400);
/// The SQLSTATE of a cancelled statement.
const QUERY_CANCELED: &str = "57014";
/// The number of rows in one `FETCH`. The server copies them once more before it sends the first.
const FETCH_ROWS: usize = 4096;

/// One transaction that reads tables in one snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LongRead<'a> {
    /// A verb and its object, for error messages.
    pub(crate) context: &'a str,
    /// The tables that are read.
    pub(crate) tables: &'a [&'a TableName],
    /// Short statements that run before any other takes the snapshot, each with a semicolon.
    pub(crate) first: &'a str,
    /// Queries with small results, which are returned after those of `first`.
    pub(crate) queries: &'a [String],
    /// Queries whose results the server keeps, each for the [`Cursor`] with its index.
    pub(crate) cursors: &'a [String],
}

/// The result of one attempt at a [`LongRead`].
#[derive(Debug)]
pub(crate) enum Attempt {
    Read(Vec<SimpleQueryRow>),
    /// The read was cancelled, because another session was waiting for its locks.
    Yielded,
    /// A table was rewritten or replaced after the snapshot was taken, and looks empty in it.
    Rewritten,
}

/// See [`ControlConnection::end_if_blocking`]. The watching ends when this is dropped.
#[derive(Debug)]
pub(crate) struct BlockingWatch {
    has_ended: Arc<AtomicBool>,
    _task: JoinSet<Result<(), Fault>>,
}

impl BlockingWatch {
    /// Returns whether a failure of the session may be the work of this watch.
    pub(crate) fn has_ended_session(&self) -> bool {
        self.has_ended.load(Ordering::Acquire)
    }
}

impl ControlConnection {
    /// Repeats a read until it succeeds. It must take its own snapshot.
    pub(crate) async fn long_read(&self, read: LongRead<'_>) -> Result<Vec<SimpleQueryRow>, Fault> {
        loop {
            if let Attempt::Read(rows) = self.try_long_read(read).await? {
                return Ok(rows);
            }
        }
    }

    /// Runs a query with a small result that may read a whole table.
    pub(crate) async fn scan(
        &self,
        context: &str,
        table: &TableName,
        sql: String,
    ) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.long_read(LongRead { context, tables: &[table], queries: &[sql], ..LongRead::default() }).await
    }

    /// Waits until no migration has a lock on a table, or is waiting for one.
    pub(crate) async fn wait_for_migration(&self, table: &TableName) -> Result<(), Fault> {
        let sql = format!("{NO_SERVER_TIMEOUTS} SELECT FROM {} LIMIT 0", table.quoted());
        self.rows_within(&format!("read table {table}"), &sql, READ_TIMEOUT).await.map(drop)
    }

    /// Makes one attempt at a read. Afterwards, the session has no lock and no snapshot. After a fault, it must not be
    /// used any more.
    pub(crate) fn try_long_read<'a>(&'a self, read: LongRead<'a>) -> BoxFuture<'a, Result<Attempt, Fault>> {
        Box::pin(async move {
            let LongRead { context, tables, first, queries, cursors } = read;
            self.is_private.fetch_or(!cursors.is_empty(), Ordering::Relaxed);
            self.note_begun();
            let memory = if cursors.len() > FEW_CURSORS { LESS_MEMORY } else { "" };
            let first = format!("{NO_SERVER_TIMEOUTS}{memory}{first}");
            let first = self.local().map(|local| local.statements(REPEATABLE_READ, &first)).unwrap_or(first);
            // Behind a pooler, the session may have cursors of a reader that was killed.
            let begin =
                format!("BEGIN ISOLATION LEVEL {REPEATABLE_READ};{first}CLOSE ALL; SELECT pg_backend_pid() AS pid");
            self.set_in_transaction(true);
            let mut rows = self.run_standalone(context, &begin, READ_TIMEOUT).await?;
            let pid = rows.pop().and_then(|row| if_present(&row, "pid")?.parse().ok());
            let pid = pid.ok_or_else(|| error::protocol("it sent no process id"))?;

            let declare = |(index, query)| format!("DECLARE waljet_{index} NO SCROLL CURSOR WITH HOLD FOR {query}");
            // A cursor keeps a copy of the whole request that has declared it, so only the last shares its request.
            let mut requests: Vec<String> = cursors.iter().enumerate().map(declare).collect();
            let mut statements = Vec::from_iter(requests.pop());
            statements.extend_from_slice(queries);
            // The queries have locked the tables by now, so no rewrite can follow this check.
            statements.push(rewritten_query(tables));
            statements.push("COMMIT".to_owned());
            // A pooler gives the session to other clients unless a transaction is open. This one takes no lock.
            let keeping =
                self.local().filter(|_| !cursors.is_empty()).map(|local| local.statements(READ_COMMITTED, ""));
            statements.extend(keeping.as_ref().map(|settings| format!("BEGIN;{settings}")));
            requests.push(statements.join(";"));

            let Some(found) = self.run_yielding(context, &requests, pid).await? else {
                tracing::info!("a session is waiting for a lock on the outbox; starting again to {context} after it");
                self.run_standalone(context, "ROLLBACK", RESPONSE_TIMEOUT).await?;
                self.set_in_transaction(false);
                return Ok(Attempt::Yielded);
            };
            self.set_in_transaction(keeping.is_some());
            self.note_ended();
            if found.iter().any(|row| if_present(row, "rewritten").is_some()) {
                tracing::info!("the outbox was rewritten; starting again to {context}");
                self.close_cursors(context).await?;
                return Ok(Attempt::Rewritten);
            }
            rows.extend(found);
            Ok(Attempt::Read(rows))
        })
    }

    /// Runs requests in the session `pid`, and returns the rows of the last. Returns `None` if it had to give way.
    async fn run_yielding(
        &self,
        context: &str,
        requests: &[String],
        pid: i32,
    ) -> Result<Option<Vec<SimpleQueryRow>>, Fault> {
        let (mut watcher, mut may_be_cancelled, mut rows) = (None, false, Vec::new());
        let mut next_look = Instant::now() + WATCH_INTERVAL;
        for sql in requests {
            // The server ignores a cancellation between two requests.
            if may_be_cancelled {
                return Ok(None);
            }
            let mut request = pin!(self.run_standalone(context, sql, READ_TIMEOUT));
            rows = loop {
                // The watcher runs only while this request is open, so it cannot cancel a later one.
                match timeout_at(next_look, &mut request).await {
                    Ok(Err(fault)) if may_be_cancelled && ServerError::has_sqlstate(&fault, QUERY_CANCELED) => {
                        return Ok(None);
                    }
                    Ok(result) => break result?,
                    Err(_) => match timeout(RESPONSE_TIMEOUT, self.cancel_if_blocking(&mut watcher, pid)).await {
                        Ok(Ok(is_cancelled)) => may_be_cancelled |= is_cancelled,
                        Ok(Err(fault)) => {
                            tracing::debug!(error = fault.summary(), "could not look for waiting sessions");
                        }
                        Err(_) => may_be_cancelled = true,
                    },
                }
                next_look = Instant::now() + WATCH_INTERVAL;
            };
        }
        Ok(Some(rows))
    }

    /// Cancels the statement of session `pid` if another session waits for it. `watcher` keeps the connection for that.
    async fn cancel_if_blocking(&self, watcher: &mut Option<Self>, pid: i32) -> Result<bool, Fault> {
        let session = match watcher.take() {
            Some(session) => session,
            None => Self::connect_to(&self.login, &self.endpoint).await?,
        };
        let sql = format!("SELECT CASE WHEN {} THEN pg_cancel_backend({pid}) END AS cancelled", self.is_blocking(pid));
        let row = session.row("look for sessions that wait for a lock", &sql).await?;
        *watcher = Some(session);
        Ok(flag(&row, "cancelled"))
    }

    /// Returns the condition that another session waits for a table lock of session `pid`.
    fn is_blocking(&self, pid: i32) -> String {
        // On another server, the process id would be somebody else's.
        format!(
            "extract(epoch FROM pg_postmaster_start_time()) = {} AND EXISTS (SELECT FROM pg_locks \
             WHERE CASE WHEN NOT granted AND locktype = 'relation' THEN {pid} = ANY (pg_blocking_pids(pid)) END)",
            quote_literal(&self.started)
        )
    }

    /// Ends this session as soon as another one waits for a table lock of its open transaction. This is for a long read
    /// that also writes, and so takes many requests.
    pub(crate) async fn end_if_blocking(&self) -> Result<BlockingWatch, Fault> {
        const CONTEXT: &str = "look for sessions that wait for a lock";
        let pid: i32 = parsed(&self.row(CONTEXT, "SELECT pg_backend_pid() AS pid").await?, "pid")?;
        let (login, endpoint, is_blocking) = (Arc::clone(&self.login), self.endpoint.clone(), self.is_blocking(pid));
        let (has_ended, mut task) = (Arc::new(AtomicBool::new(false)), JoinSet::new());
        let watch_flag = Arc::clone(&has_ended);
        task.spawn(async move {
            sleep(WATCH_INTERVAL).await;
            let session = Self::connect_to(&login, &endpoint).await?;
            while session.rows(CONTEXT, &format!("SELECT WHERE {is_blocking}")).await?.is_empty() {
                sleep(WATCH_INTERVAL).await;
            }
            tracing::info!("a session is waiting for a lock on the outbox; starting again after it");
            watch_flag.store(true, Ordering::Release);
            let end = format!("SELECT CASE WHEN {is_blocking} THEN pg_terminate_backend({pid}) END");
            session.rows(CONTEXT, &end).await.map(drop)
        });
        Ok(BlockingWatch { has_ended, _task: task })
    }

    /// Returns all rows of the only cursor, and closes it. This is for a result of moderate size, which the server may
    /// copy once more.
    pub(crate) async fn fetch_all(&self, context: &str) -> Result<SimpleQueryStream, Fault> {
        let rows =
            self.stream(context, &format!("{NO_SERVER_TIMEOUTS}FETCH ALL FROM waljet_0;{}", self.closing_sql())).await;
        self.set_in_transaction(false);
        rows
    }

    /// Closes all cursors, so that the server removes their files.
    pub(crate) async fn close_cursors(&self, context: &str) -> Result<(), Fault> {
        let sql = self.closing_sql();
        self.set_in_transaction(false);
        self.run_standalone(context, sql, RESPONSE_TIMEOUT).await.map(drop)
    }

    fn closing_sql(&self) -> &'static str {
        if self.local().is_some_and(|local| local.in_transaction) { "CLOSE ALL; COMMIT" } else { "CLOSE ALL" }
    }

    fn set_in_transaction(&self, in_transaction: bool) {
        if let Some(mut local) = self.local() {
            local.in_transaction = in_transaction;
        }
    }
}

/// Returns a query that has a row if one of the tables was rewritten or replaced after the transaction's snapshot.
fn rewritten_query(tables: &[&TableName]) -> String {
    // Queries on the catalog see the snapshot, but `to_regclass` and `pg_relation_filenode` see the present. A
    // difference means that the name now belongs to another table, or that the table has a new file.
    format!(
        "WITH RECURSIVE listed AS {}, tree (oid) \
         AS (SELECT oid FROM listed UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = tree.oid) \
         SELECT true AS rewritten \
         WHERE EXISTS (SELECT FROM listed WHERE oid IS DISTINCT FROM to_regclass(format('%I.%I', schema, name))::oid) \
         OR EXISTS (SELECT FROM tree \
           WHERE (SELECT relfilenode FROM pg_class WHERE oid = tree.oid) <> pg_relation_filenode(tree.oid))",
        TableName::listed(tables.iter().copied())
    )
}

/// Fetches the rows of one of the [`LongRead::cursors`].
pub(crate) struct Cursor {
    fetch: String,
    rows: Option<Pin<Box<SimpleQueryStream>>>,
    /// The number of rows that the last `FETCH` has returned so far.
    fetched: usize,
}

impl Cursor {
    pub(crate) fn new(index: usize) -> Self {
        Self {
            fetch: format!("{NO_SERVER_TIMEOUTS}FETCH {FETCH_ROWS} FROM waljet_{index}"),
            rows: None,
            fetched: FETCH_ROWS,
        }
    }

    /// Returns the next row, or `None` after the last.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call loses no row: sending a request does not wait.
    pub(crate) async fn next(
        &mut self,
        control: &ControlConnection,
        context: &str,
    ) -> Result<Option<SimpleQueryRow>, Fault> {
        loop {
            let Some(rows) = &mut self.rows else {
                if self.fetched < FETCH_ROWS {
                    return Ok(None);
                }
                (self.rows, self.fetched) = (Some(Box::pin(control.stream(context, &self.fetch).await?)), 0);
                continue;
            };
            match rows.next().await.transpose().map_err(|error| control.failed(context, error))? {
                Some(SimpleQueryMessage::Row(row)) => {
                    self.fetched += 1;
                    return Ok(Some(row));
                }
                Some(_) => {}
                None => self.rows = None,
            }
        }
    }
}
