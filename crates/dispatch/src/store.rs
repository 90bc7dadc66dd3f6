//! The queries behind operators' commands, such as `waljet consumers`: they read and change the consumer tables in a
//! service's database.
//!
//! A consumer's *position* (`done_to`) is the stream sequence up to which all events are finished. Events finish out of
//! order, so `waljet.consumer_done` lists the finished ones after the position. Events that have to wait, for example
//! for a retry, are copied to `waljet.consumer_event`.
//!
//! A consumer's *owner* is the one process that dispatches its events. Commands that move the position fence that
//! process off by incrementing the consumer's *epoch*: the database rejects writes with an older epoch.

mod backlog;
mod declarations;
mod inbox;
mod names;
mod progress;
mod readable;
mod settings;
mod skipping;
mod subscriptions;
mod unfinished;
mod waiting;

use std::time::Duration;

use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use waljet_event::Timestamp;
use waljet_fault::hint::command;
use waljet_fault::{Fault, Hint, INSUFFICIENT_PRIVILEGE, LOCK_NOT_AVAILABLE, Remedy, hint, shell_option};
use waljet_job::Reporter;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::{CleanUpLock, ConnectOptions, PinnedSession, ServerError};
use waljet_schema::{CONSUMER_LEASE, CONSUMERS, LOCK};
use waljet_stream::StreamPosition;

pub use self::backlog::Backlog;
pub use self::declarations::{DeclarationRow, LateType, Pauses, Settings, WorkerSet};
pub use self::settings::{NewPosition, TypesAtRewind};
pub use self::unfinished::Unfinished;
use crate::error::TABLES;

/// A consumer as its database knows it.
#[derive(Clone, Debug)]
pub struct ConsumerRow {
    id: i32,
    /// The consumer's name.
    pub name: String,
    /// The stream that the consumer reads.
    pub stream: String,
    /// When that stream was created.
    pub stream_created: Timestamp,
    /// The subjects that the consumer reads.
    pub subjects: Vec<String>,
    /// All messages up to this sequence are processed, or wait in the database.
    pub position: u64,
    /// When the stream stored the message with that sequence, if this is known.
    pub stored_at: Option<Timestamp>,
    /// A fingerprint of that message, which still identifies it after the relay has restored a lost stream; 0 if it is
    /// not known.
    pub fingerprint: i64,
    /// The host and process id of the current owner.
    pub owner: Option<String>,
    /// The consumer's events that are stored in the database.
    pub backlog: Backlog,
}

impl ConsumerRow {
    /// Returns the consumer's position, with everything that identifies the message at that position.
    pub fn stream_position(&self) -> StreamPosition {
        let stored_at = self.stored_at.unwrap_or_default().0;
        StreamPosition { sequence: self.position, stored_at, fingerprint: self.fingerprint }
    }
}

/// A session in the database of consumers. Closed when dropped.
#[derive(Debug)]
pub struct ConsumerTables {
    session: PinnedSession,
    options: Box<ConnectOptions>,
    /// The retention period for events that this session discards.
    keep: Option<Duration>,
}

impl ConsumerTables {
    /// Opens a dedicated connection.
    pub async fn connect(options: &ConnectOptions) -> Result<Self, Fault> {
        Ok(Self { session: PinnedSession::connect(options).await?, options: Box::new(options.clone()), keep: None })
    }

    /// Connects for reading. Uses the process's shared connection if there is one.
    pub async fn sharing(options: &ConnectOptions) -> Result<Self, Fault> {
        Ok(Self { session: PinnedSession::sharing(options).await?, options: Box::new(options.clone()), keep: None })
    }

    /// Sets the retention period for events that this session discards.
    #[must_use]
    pub fn keeping(self, keep: Duration) -> Self {
        Self { keep: Some(keep), ..self }
    }

    /// Reads all consumers. There are none if the tables do not exist, or if the role may not read them and they are
    /// empty.
    pub async fn consumers(&self) -> Result<Vec<ConsumerRow>, Fault> {
        let context = "read the consumers";
        if !self.is_installed().await? {
            return Ok(Vec::new());
        }
        let is_owned = is_owned();
        let readable = self.readable_columns().await?;
        let backlog = backlog::query(&readable);
        let sql = format!(
            "SELECT c.id, c.name, c.stream, c.stream_created, c.subjects, p.done_to, p.stored_at, backlog.*,
                coalesce(p.fingerprint, 0) AS fingerprint,
                CASE WHEN {is_owned} THEN c.owner END AS owner
            FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id, LATERAL ({backlog}) backlog
            ORDER BY c.name"
        );
        match self.cached(context, &sql, consumer).await {
            // A role without privileges gets no error if the database has never had a consumer.
            Err(fault) if fault.code == PRIVILEGE && !self.session.has_had_rows("consumer").await? => Ok(Vec::new()),
            found => found,
        }
    }

    /// Counts the events after a consumer's position that it has processed, or has moved into the database.
    pub async fn finished_ahead(&self, consumer: &ConsumerRow) -> Result<u64, Fault> {
        let sql = "SELECT count(*) FROM waljet.consumer_done WHERE consumer = $1 AND sequence > $2";
        let position = consumer.position.cast_signed();
        let rows =
            self.query("count the finished events", sql, &[&consumer.id, &position], |row| row.try_get(0)).await?;
        Ok(rows.into_iter().map(i64::cast_unsigned).sum())
    }

    /// Blocks the relay's periodic cleanup of old events, after waiting for a running round to end. Take this lock
    /// before choosing a position in the stream, and hold it until the position is stored. Otherwise the cleanup could
    /// remove the events after that position.
    pub async fn lock_cleanup(&self, stream: &str, reporter: &dyn Reporter) -> Result<CleanUpLock, Fault> {
        let on_wait = || reporter.remark(&format!("waiting for the running cleanup of stream {stream:?}"));
        CleanUpLock::for_consumer(&self.options, stream, &on_wait).await
    }

    /// Lets a consumer process all messages after a sequence again. Its position never moves forward.
    ///
    /// Incrementing the epoch fences off a running owner, as a takeover does. That process then restarts at the new
    /// position. Waiting events after the sequence are removed, since they are read again.
    ///
    /// # Errors
    ///
    /// Any error of the connection or the statements. Nothing is changed then.
    pub async fn rewind(
        self,
        consumer: &ConsumerRow,
        sequence: u64,
        stored_at: Option<Timestamp>,
        types: TypesAtRewind,
    ) -> Result<(), Fault> {
        let id = consumer.id;
        let stored_at = stored_at.map_or(0, |time| time.0);
        let types = types.statements(consumer, sequence.min(consumer.position));
        // Clearing `backend`, the process id of the owner's connection, lets any process take over at once.
        let statements = format!(
            "{types}
            UPDATE waljet.consumer SET epoch = epoch + 1 WHERE id = {id};
            UPDATE waljet.consumer_position SET backend = NULL WHERE consumer = {id};
            UPDATE waljet.consumer_position SET done_to = {sequence}, stored_at = {stored_at} WHERE consumer = {id} AND done_to > {sequence};
            DELETE FROM waljet.consumer_done WHERE consumer = {id} AND sequence > {sequence};
            DELETE FROM waljet.consumer_event WHERE consumer = {id} AND sequence > {sequence}"
        );
        self.execute_exclusively("rewind", consumer, &statements).await
    }

    /// Removes a consumer with its waiting events, and with its declaration if workers have made one.
    ///
    /// # Errors
    ///
    /// Any error of the connection or the statements. Nothing is changed then.
    pub async fn remove(self, consumer: &ConsumerRow, is_declared: bool) -> Result<(), Fault> {
        let id = consumer.id;
        let mut statements = format!("DELETE FROM waljet.consumer_done WHERE consumer = {id};");
        if is_declared {
            let name = format!("SELECT name FROM waljet.consumer WHERE id = {id}");
            statements += &format!("DELETE FROM waljet.consumer_declaration WHERE name = ({name});");
        }
        statements += &format!("DELETE FROM waljet.consumer WHERE id = {id}");
        self.execute_exclusively("remove", consumer, &statements).await
    }

    /// Runs statements under the consumer's advisory lock, which waits until no transaction of the consumer is open.
    /// The owner cannot renew its lease meanwhile, so the lock timeout is shorter than that lease.
    async fn execute_exclusively(self, verb: &str, consumer: &ConsumerRow, statements: &str) -> Result<(), Fault> {
        let id = consumer.id;
        let sql = format!(
            "BEGIN; SET LOCAL lock_timeout = '5s'; SELECT pg_advisory_xact_lock({LOCK}, {id}); {statements}; COMMIT"
        );
        let done = self.session.execute(&format!("{verb} consumer {:?}", consumer.name), &sql).await;
        done.map_err(|fault| with_hint(fault, self.session.role()))
    }

    /// Returns whether the database has the consumer tables. Fails if they need an upgrade, or a newer binary.
    async fn is_installed(&self) -> Result<bool, Fault> {
        self.session.is_installed(CONSUMERS).await
    }

    /// Like `query`, but may return the rows of an earlier call.
    async fn cached<T: Clone + Send + Sync + 'static>(
        &self,
        context: &str,
        query: &str,
        read: impl Fn(&Row) -> Result<T, tokio_postgres::Error>,
    ) -> Result<Vec<T>, Fault> {
        Box::pin(self.session.cached(context, query, read)).await.map_err(|fault| with_hint(fault, self.session.role()))
    }

    async fn query<T>(
        &self,
        context: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
        read: impl Fn(&Row) -> Result<T, tokio_postgres::Error>,
    ) -> Result<Vec<T>, Fault> {
        self.session.query(context, sql, parameters, read).await.map_err(|fault| with_hint(fault, self.session.role()))
    }
}

/// Returns the SQL condition that a consumer has an owner: the owner's connection exists, and its lease has not
/// expired. `p` is the consumer's row of `waljet.consumer_position`.
fn is_owned() -> String {
    format!(
        "p.seen_at >= now() - interval '{} s' AND EXISTS (SELECT FROM pg_stat_activity a WHERE a.pid = p.backend)",
        CONSUMER_LEASE.as_secs()
    )
}

fn unreadable(cause: serde_json::Error) -> Fault {
    Fault::new(TABLES, "could not parse JSON that was read from the consumer tables in schema waljet").cause(cause)
}

fn consumer(row: &Row) -> Result<ConsumerRow, tokio_postgres::Error> {
    Ok(ConsumerRow {
        id: row.try_get("id")?,
        name: row.try_get("name")?,
        stream: row.try_get("stream")?,
        stream_created: Timestamp(row.try_get("stream_created")?),
        subjects: subjects(row)?,
        position: row.try_get::<_, i64>("done_to")?.cast_unsigned(),
        stored_at: Some(Timestamp(row.try_get("stored_at")?)).filter(|time| time.0 != 0),
        fingerprint: row.try_get("fingerprint")?,
        owner: row.try_get("owner")?,
        backlog: Backlog::read(row)?,
    })
}

fn subjects(row: &Row) -> Result<Vec<String>, tokio_postgres::Error> {
    Ok(String::from_utf8_lossy(row.try_get("subjects")?).split(' ').map(str::to_owned).collect())
}

/// Adds a hint to a missing privilege or a lock timeout.
fn with_hint(fault: Fault, role: &str) -> Fault {
    if ServerError::has_sqlstate(&fault, INSUFFICIENT_PRIVILEGE) && fault.remedy != Remedy::Grant {
        with_grant(fault, role)
    } else if ServerError::has_sqlstate(&fault, LOCK_NOT_AVAILABLE) {
        fault.hint(
            "a transaction of the consumer is still open, so nothing was changed: try again, or stop the service first",
        )
    } else {
        fault
    }
}

/// Adds a hint on how a role gets the privileges for all commands about consumers.
fn with_grant(fault: Fault, role: &str) -> Fault {
    fault.hint(hint!(
        "connect with the role of the dispatcher, or with the owner of table waljet.consumer; or, as that owner, grant \
         role {role:?} the dispatcher's privileges: {}",
        command(format!("init --consumer {}", shell_option("--dispatcher", role)))
    ))
}

/// Returns a hint on how the role of a database gets the privileges to monitor its consumers.
#[must_use]
pub fn watch_hint(database: &ConnectOptions) -> Hint {
    let (name, flag) = (database.dbname(), shell_option("--watcher", database.user()));
    hint!(
        "to grant read access, run this in database {name:?}, as the owner of schema waljet: {}",
        command(format!("init --consumer {flag}"))
    )
}
