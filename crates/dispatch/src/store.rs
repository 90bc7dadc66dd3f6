//! What an operator reads and changes in the tables of consumers, in a service's database.

mod backfills;
mod backlog;
mod declarations;
mod names;
mod progress;
mod settings;
mod skipping;
mod unfinished;
mod waiting;

use std::time::Duration;

use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use waljet_event::Timestamp;
use waljet_fault::hint::command;
use waljet_fault::{Fault, INSUFFICIENT_PRIVILEGE, LOCK_NOT_AVAILABLE, hint, shell_option};
use waljet_job::Reporter;
use waljet_postgres::error::PRIVILEGE;
use waljet_postgres::{CleanUpLock, ConnectOptions, PinnedSession, ServerError};
use waljet_schema::{CONSUMER_LEASE, LOCK};
use waljet_stream::StreamPosition;

pub use self::backlog::Backlog;
pub use self::declarations::{Crew, DeclarationRow, LateType, Pauses, Settings};
pub use self::progress::DeclaredType;
pub use self::settings::{NewPosition, TypesAtRewind};
pub use self::unfinished::Unfinished;

/// The version of the tables that has the columns for limits and pauses.
const WITH_LIMITS: usize = 6;
/// The version that has those for named streams, bound roles and restores.
const WITH_STREAMS: usize = 7;

/// A consumer as its database knows it.
#[derive(Clone, Debug)]
pub struct ConsumerRow {
    id: i32,
    /// The version of its tables.
    version: usize,
    /// Its name.
    pub name: String,
    /// The stream that it reads.
    pub stream: String,
    /// When that stream was created.
    pub stream_created: Timestamp,
    /// The subjects that it reads.
    pub subjects: Vec<String>,
    /// All messages up to this sequence are processed, or wait in the database.
    pub position: u64,
    /// When the stream stored the message with that sequence, if this is known.
    pub stored_at: Option<Timestamp>,
    /// Identifies that message after a refill; 0 if it is not known.
    pub fingerprint: i64,
    /// Host and process id of the process that works now.
    pub owner: Option<String>,
    /// Its events in the database.
    pub backlog: Backlog,
}

impl ConsumerRow {
    /// Returns its position, with all that identifies the message there.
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
    /// How long the events stay that this session discards.
    keep: Option<Duration>,
}

impl ConsumerTables {
    /// Connects.
    pub async fn connect(options: &ConnectOptions) -> Result<Self, Fault> {
        Ok(Self { session: PinnedSession::connect(options).await?, options: Box::new(options.clone()), keep: None })
    }

    /// Connects for reading, unless the process has a common connection.
    pub async fn sharing(options: &ConnectOptions) -> Result<Self, Fault> {
        Ok(Self { session: PinnedSession::sharing(options).await?, options: Box::new(options.clone()), keep: None })
    }

    /// Sets how long the events stay that this session discards.
    #[must_use]
    pub fn keeping(self, keep: Duration) -> Self {
        Self { keep: Some(keep), ..self }
    }

    /// Reads all consumers. There are none if the tables do not exist, or if the role may not read them and they are
    /// empty.
    pub async fn consumers(&self) -> Result<Vec<ConsumerRow>, Fault> {
        let context = "read the consumers";
        let version = self.session.version_of(waljet_schema::CONSUMERS).await?;
        if version == 0 {
            return Ok(Vec::new());
        }
        let is_owned = is_owned();
        let backlog = backlog::query(&self.readable_columns("consumer_event").await?);
        let sql = format!(
            "SELECT c.id, c.name, c.stream, c.stream_created, c.subjects, p.done_to, p.stored_at, backlog.*,
                coalesce((to_jsonb(p) ->> 'fingerprint')::bigint, 0) AS fingerprint,
                CASE WHEN {is_owned} THEN c.owner END AS owner, {version} AS version
            FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id, LATERAL ({backlog}) backlog
            ORDER BY c.name"
        );
        match self.cached(context, &sql, consumer).await {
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

    /// Waits until no round of a stream's clean-up runs. Take this lock before choosing a position in that stream, and
    /// hold it until the position is stored.
    pub async fn hold_clean_up(&self, stream: &str, reporter: &dyn Reporter) -> Result<CleanUpLock, Fault> {
        let on_wait = || reporter.remark(&format!("waiting for the running clean-up of stream {stream:?}"));
        CleanUpLock::for_consumer(&self.options, stream, &on_wait).await
    }

    /// Lets a consumer process all messages after a sequence again. Its position never moves forward.
    ///
    /// The new epoch ends the ownership of a running process, as a takeover does. It then starts again at the new
    /// position. Waiting events after the sequence are removed, since they are read again.
    ///
    /// # Errors
    ///
    /// Any fault of the connection or the statements. Nothing is changed then.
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
        let statements = format!(
            "{types}
            UPDATE waljet.consumer SET epoch = epoch + 1 WHERE id = {id};
            UPDATE waljet.consumer_position SET backend = NULL WHERE consumer = {id};
            UPDATE waljet.consumer_position SET done_to = {sequence}, stored_at = {stored_at} WHERE consumer = {id} AND done_to > {sequence};
            DELETE FROM waljet.consumer_done WHERE consumer = {id} AND sequence > {sequence};
            DELETE FROM waljet.consumer_event WHERE consumer = {id} AND sequence > {sequence}"
        );
        self.exclusively("rewind", consumer, &statements).await
    }

    /// Removes a consumer with its waiting events, and with its declaration if workers have made one.
    ///
    /// # Errors
    ///
    /// Any fault of the connection or the statements. Nothing is changed then.
    pub async fn remove(self, consumer: &ConsumerRow, is_declared: bool) -> Result<(), Fault> {
        let id = consumer.id;
        let mut statements = format!("DELETE FROM waljet.consumer_done WHERE consumer = {id};");
        if is_declared {
            let name = format!("SELECT name FROM waljet.consumer WHERE id = {id}");
            statements += &format!("DELETE FROM waljet.consumer_declaration WHERE name = ({name});");
        }
        statements += &format!("DELETE FROM waljet.consumer WHERE id = {id}");
        self.exclusively("remove", consumer, &statements).await
    }

    /// Runs statements while no transaction of the owner is open. Its heartbeat waits meanwhile, so the wait is shorter
    /// than its lease.
    async fn exclusively(self, verb: &str, consumer: &ConsumerRow, statements: &str) -> Result<(), Fault> {
        let id = consumer.id;
        let sql = format!(
            "BEGIN; SET LOCAL lock_timeout = '5s'; SELECT pg_advisory_xact_lock({LOCK}, {id}); {statements}; COMMIT"
        );
        let done = self.session.execute(&format!("{verb} consumer {:?}", consumer.name), &sql).await;
        done.map_err(|fault| with_hint(fault, self.session.role()))
    }

    /// Finds out what a table has in this version, and what of it the role may read. The manual of each release has
    /// named other grants for monitoring.
    async fn readable_columns(&self, table: &'static str) -> Result<Columns, Fault> {
        let sql = format!(
            "SELECT attname::text FROM pg_attribute JOIN pg_class c ON c.oid = attrelid
            WHERE relname = '{table}' AND relnamespace = to_regnamespace('waljet') AND attnum > 0
                AND has_column_privilege(attrelid, attnum, 'SELECT')"
        );
        self.cached("read the privileges for consumers", &sql, |row| row.try_get(0)).await.map(Columns)
    }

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

/// Returns the condition that a process is the owner: its connection exists, and its lease has not ended.
fn is_owned() -> String {
    format!(
        "p.seen_at >= now() - interval '{} s' AND EXISTS (SELECT FROM pg_stat_activity a WHERE a.pid = p.backend)",
        CONSUMER_LEASE.as_secs()
    )
}

/// The names of some columns of a table.
struct Columns(Vec<String>);

impl Columns {
    fn has(&self, names: &[&str]) -> bool {
        names.iter().all(|name| self.0.iter().any(|column| column == name))
    }
}

fn consumer(row: &Row) -> Result<ConsumerRow, tokio_postgres::Error> {
    Ok(ConsumerRow {
        id: row.try_get("id")?,
        version: row.try_get::<_, i32>("version")?.cast_unsigned() as usize,
        name: row.try_get("name")?,
        stream: row.try_get("stream")?,
        stream_created: Timestamp(row.try_get("stream_created")?),
        subjects: String::from_utf8_lossy(row.try_get("subjects")?).split(' ').map(str::to_owned).collect(),
        position: row.try_get::<_, i64>("done_to")?.cast_unsigned(),
        stored_at: Some(Timestamp(row.try_get("stored_at")?)).filter(|time| time.0 != 0),
        fingerprint: row.try_get("fingerprint")?,
        owner: row.try_get("owner")?,
        backlog: Backlog::read(row)?,
    })
}

fn with_hint(fault: Fault, role: &str) -> Fault {
    if ServerError::is_behind(&fault, INSUFFICIENT_PRIVILEGE) {
        with_grant(fault, role)
    } else if ServerError::is_behind(&fault, LOCK_NOT_AVAILABLE) {
        fault.hint(
            "a transaction of the consumer is still open, so nothing was changed: try again, or stop the service first",
        )
    } else {
        fault
    }
}

/// Says how a role gets the privileges for all commands about consumers.
fn with_grant(fault: Fault, role: &str) -> Fault {
    fault.hint(hint!(
        "connect with the role of the dispatcher, or with the one that owns table waljet.consumer; or let that \
         owner give role {role:?} the dispatcher's privileges: {}",
        command(format!("init --consumer {}", shell_option("--dispatcher", role)))
    ))
}
