//! What an operator reads and changes in the tables of the crate `waljet-consumer`, which creates them in a service's
//! database.

mod declarations;
mod progress;
mod waiting;

use std::time::Duration;

use tokio::sync::Mutex;
use tokio::time::timeout;
use tokio_postgres::Row;
use tokio_postgres::types::ToSql;
use waljet_event::Timestamp;
use waljet_fault::{Fault, INSUFFICIENT_PRIVILEGE};
use waljet_schema::{CONSUMER_LEASE, LOCK};

pub use self::declarations::{Crew, DeclarationRow};
pub use self::progress::{EventProgress, OpenRow};
pub use self::waiting::WaitingEvent;
use crate::connect::control::Control;
use crate::connect::options::ConnectOptions;
use crate::connect::server_error::ServerError;
use crate::error::timed_out;
use crate::setup::install::usable;

/// How long to wait for an answer. Longer than the server's own limit.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(15);
/// The SQLSTATE of a lock that was not granted in time.
const LOCK_NOT_AVAILABLE: &str = "55P03";

/// A process is the owner while its connection exists and its lease ($1, in seconds) has not ended.
const IS_OWNED: &str = "p.seen_at >= now() - $1::float8 * interval '1 s'
    AND EXISTS (SELECT FROM pg_stat_activity a WHERE a.pid = p.backend)";

const CONSUMERS: &str = "
    SELECT c.id, c.name, c.stream, c.stream_created, c.subjects, p.done_to, p.stored_at, e.waiting, e.dead,
        e.failing,
        CASE WHEN IS_OWNED THEN c.owner END AS owner
    FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id,
        LATERAL (SELECT count(*) FILTER (WHERE NOT dead) AS waiting, count(*) FILTER (WHERE dead) AS dead,
                count(*) FILTER (WHERE NOT dead AND HAS_FAILED) AS failing
            FROM waljet.consumer_event WHERE consumer = c.id) e
    ORDER BY c.name";

/// A consumer as its database knows it.
#[derive(Clone, Debug)]
pub struct ConsumerRow {
    id: i32,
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
    /// Host and process id of the process that works now.
    pub owner: Option<String>,
    /// Events that wait for their next attempt, or for an earlier event of their aggregate.
    pub waiting: u64,
    /// Those of them that have failed.
    pub failing: u64,
    /// Events that are not tried any more.
    pub dead_letters: u64,
}

/// A session in the database of consumers. Closed when dropped.
#[derive(Debug)]
pub struct ConsumerTables(Mutex<Control>, Option<Duration>);

impl ConsumerTables {
    /// Connects.
    pub async fn connect(options: &ConnectOptions) -> Result<Self, Fault> {
        Ok(Self(Mutex::new(Box::pin(Control::connect(options)).await?), None))
    }

    /// Sets how long the events stay that this session discards.
    #[must_use]
    pub fn keeping(self, keep: Duration) -> Self {
        Self(self.0, Some(keep))
    }

    /// Reads all consumers. There are none if the tables do not exist.
    pub async fn consumers(&self) -> Result<Vec<ConsumerRow>, Fault> {
        let context = "read the consumers";
        if usable(&*self.0.lock().await, waljet_schema::CONSUMERS).await?.version == 0 {
            return Ok(Vec::new());
        }
        // The grants for monitoring of release 0.1.0 do not have this column.
        let may_count = "SELECT has_column_privilege('waljet.consumer_event', 'attempts', 'SELECT')";
        let may_count = self.query(context, may_count, &[], |row| row.try_get::<_, bool>(0)).await? == [true];
        let has_failed = if may_count { "attempts > 0" } else { "false" };
        let sql = CONSUMERS.replace("IS_OWNED", IS_OWNED).replace("HAS_FAILED", has_failed);
        self.query(context, &sql, &[&CONSUMER_LEASE.as_secs_f64()], consumer).await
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
    ) -> Result<(), Fault> {
        let (id, stored_at) = (consumer.id, stored_at.map_or(0, |time| time.0));
        let statements = format!(
            "UPDATE waljet.consumer SET epoch = epoch + 1 WHERE id = {id};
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
        self.0
            .into_inner()
            .rows(&format!("{verb} consumer {:?}", consumer.name), &sql)
            .await
            .map(drop)
            .map_err(with_hint)
    }

    async fn query<T>(
        &self,
        context: &str,
        sql: &str,
        parameters: &[&(dyn ToSql + Sync)],
        read: fn(&Row) -> Result<T, tokio_postgres::Error>,
    ) -> Result<Vec<T>, Fault> {
        let mut control = self.0.lock().await;
        let query = async {
            let transaction = control.transaction().await?;
            let found = transaction.query(sql, parameters).await?.iter().map(read).collect();
            transaction.commit().await.and(found)
        };
        let found = timeout(ANSWER_TIMEOUT, query).await.map_err(|_| timed_out(context, ANSWER_TIMEOUT))?;
        found.map_err(|error| with_hint(control.failed(context, error)))
    }
}

fn consumer(row: &Row) -> Result<ConsumerRow, tokio_postgres::Error> {
    let number = |column| row.try_get(column).map(i64::cast_unsigned);
    Ok(ConsumerRow {
        id: row.try_get("id")?,
        name: row.try_get("name")?,
        stream: row.try_get("stream")?,
        stream_created: Timestamp(row.try_get("stream_created")?),
        subjects: String::from_utf8_lossy(row.try_get("subjects")?).split(' ').map(str::to_owned).collect(),
        position: number("done_to")?,
        stored_at: Some(Timestamp(row.try_get("stored_at")?)).filter(|time| time.0 != 0),
        owner: row.try_get("owner")?,
        waiting: number("waiting")?,
        failing: number("failing")?,
        dead_letters: number("dead")?,
    })
}

fn with_hint(fault: Fault) -> Fault {
    if ServerError::is_behind(&fault, INSUFFICIENT_PRIVILEGE) {
        fault.hint(
            "connect with the role that owns table waljet.consumer; docs/dispatcher.md has the grants for status and metrics",
        )
    } else if ServerError::is_behind(&fault, LOCK_NOT_AVAILABLE) {
        fault.hint(
            "a transaction of the consumer is still open, so nothing was changed: try again, or stop the service first",
        )
    } else {
        fault
    }
}
