//! Scheduled events: the table `waljet.timer`, from which the relay moves due timers into the outbox. The relay and the
//! operator's commands use this module. Services use the table's SQL functions.
//!
//! The relay first calls `plan`, which builds the statement for its outbox table. It then alternates between
//! `next_due`, which says how long to sleep, and `move_due`. If the outbox rejects a timer's row, the timer is
//! *refused*, and is retried later. While dead index entries make the search for due timers slow, it starts at a
//! *floor*: a time before which no timer is expected (see `floor.rs`).

mod floor;
mod list;
mod pause;
mod plan;
mod queues;
mod statement;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;
use waljet_pipeline::Columns;

use self::floor::{FLOOR, Floor, PollResult, SLOW_POLL_THRESHOLD};
pub use self::list::{Filter, Timer};
pub(crate) use self::pause::pause_all;
pub use self::plan::TimerPlan;
use self::queues::PAUSED;
pub use self::statement::MoveStatement;
use crate::connect::control_connection::ControlConnection;
use crate::connect::lazy_connection::{ConnectionGuard, LazyConnection};
use crate::connect::options::ConnectOptions;
use crate::connect::primary;
use crate::connect::row::{flag, optional, parsed};
use crate::connect::shared_connection::SharedControlConnection;
use crate::error::TIMERS;
use crate::options::TableName;

/// The maximum number of timers counted for a status. The count must stay cheap while a backlog is moved.
pub const MAX_COUNTED: u64 = 10_000;

/// Makes the planner use the indexes, even for a statement that was prepared while the table was small.
const BY_INDEX: &str = "SET LOCAL enable_sort = off;";

/// Where the timers of a database go.
#[derive(Clone, Debug)]
pub struct TimerOptions {
    /// The database.
    pub connect: ConnectOptions,
    /// The outbox table and its columns; `None` if the relay has no table.
    pub outbox: Option<(TableName, Columns)>,
    /// Whether the timers are left to another relay, if that one reads `public.outbox`.
    pub yields: bool,
}

/// A session for the timers of one database.
#[derive(Debug)]
pub struct Timers {
    options: TimerOptions,
    connection: LazyConnection,
    /// The time at which searches begin while a search of the whole index is slow.
    floor: Mutex<Floor>,
    /// Whether the last poll found no timer that is due soon. The next poll then starts with a cheaper query.
    is_idle: AtomicBool,
}

/// The result of one transaction that moves timers.
#[derive(Clone, Copy, Debug)]
pub struct MovedBatch {
    /// Timers that have become events.
    pub moved: u64,
    /// Timers that the outbox has rejected.
    pub refused: u64,
    /// Whether the transaction reached its limit, so that more timers may be due.
    pub is_full: bool,
}

/// The timers that should have fired.
#[derive(Clone, Debug, Default)]
pub struct Late {
    /// The timers that are due and have not been attempted yet, up to [`MAX_COUNTED`].
    pub overdue: u64,
    /// For how many seconds the oldest overdue timer has been due.
    pub overdue_seconds: f64,
    /// The timers that the outbox has rejected, up to [`MAX_COUNTED`].
    pub refused: u64,
    /// The id of one rejected timer.
    pub refused_id: Option<String>,
    /// The timers that `waljet copy` has paused, due or not, up to [`MAX_COUNTED`].
    pub paused: u64,
}

impl TimerOptions {
    /// Returns the outbox that the libraries write to.
    #[must_use]
    pub fn default_outbox() -> TableName {
        TableName::new("public", "outbox")
    }
}

impl SharedControlConnection {
    /// Like [`Timers::are_used`], without opening another connection. Returns `false` if the query fails.
    pub async fn sees_timers(&self) -> bool {
        let Some(control) = self.current() else { return false };
        are_used(&control).await.unwrap_or(false)
    }
}

impl Timers {
    /// Connects.
    pub async fn connect(options: &TimerOptions) -> Result<Self, Fault> {
        let connection = LazyConnection::common(&options.connect);
        let timers =
            Self { connection, options: options.clone(), floor: Mutex::default(), is_idle: AtomicBool::new(false) };
        timers.acquire().await?.keep_open();
        Ok(timers)
    }

    /// Returns whether a timer was ever set. It needs no privilege, and the table need not exist.
    pub async fn are_used(&self) -> Result<bool, Fault> {
        let control = self.acquire().await?;
        are_used(&control).await.inspect(|_| control.keep_open())
    }

    /// Returns the time until the next timer is due by the database's clock, or `limit` if that is shorter.
    pub async fn next_due(&self, limit: Duration) -> Result<Duration, Fault> {
        let floor = self.floor().at(Instant::now());
        // While no timer is near and searches are fast, a yes-or-no query replaces the full one below.
        if floor.is_none() && self.is_idle.load(Ordering::Relaxed) && !self.needs_poll(limit).await? {
            return Ok(limit);
        }
        // Read the time of the next timer, the server's clock, and how long the search took, all in seconds.
        let query = format!(
            "SELECT next_try, date_part('epoch', clock_timestamp()) AS now,
                date_part('epoch', clock_timestamp() - statement_timestamp()) AS took
            FROM date_part('epoch', {}) next_try",
            queues::next_try()
        );
        let control = self.acquire().await?;
        let rows = control.repeated("look for due timers", &(floor::statement(floor) + BY_INDEX), &[&query]).await?;
        control.keep_open();
        let row = rows.first().ok_or_else(|| crate::error::protocol("it sent no time of the next timer"))?;
        let (next_try, now): (f64, f64) = (parsed(row, "next_try")?, parsed(row, "now")?);
        let took = Duration::try_from_secs_f64(parsed(row, "took")?).unwrap_or_default();
        self.is_idle.store(next_try - now > 2.0 * limit.as_secs_f64(), Ordering::Relaxed);
        self.floor().record_poll(floor, PollResult { nothing_before: next_try.min(now), took }, Instant::now());
        Ok(Duration::from_secs_f64((next_try - now).clamp(0.0, limit.as_secs_f64())))
    }

    /// Returns whether a timer is due within `limit`, or the search has become slow. This causes less traffic than a
    /// full poll.
    async fn needs_poll(&self, limit: Duration) -> Result<bool, Fault> {
        let condition = format!(
            "CASE WHEN {} < clock_timestamp() + interval '{} ms' THEN true
                ELSE clock_timestamp() - statement_timestamp() > interval '{} ms' END",
            queues::next_try().replace(FLOOR, "'-infinity'"),
            limit.as_millis(),
            SLOW_POLL_THRESHOLD.as_millis()
        );
        let control = self.acquire().await?;
        control.holds("look for due timers", BY_INDEX, &condition).await.inspect(|_| control.keep_open())
    }

    /// Moves due timers into the outbox, in one short transaction.
    pub async fn move_due(&self, statement: &MoveStatement) -> Result<MovedBatch, Fault> {
        let sql = format!("{} {}", floor::statement(self.floor().at(Instant::now())), statement.sql);
        let control = self.acquire().await?;
        // A read-only server may be a former primary. The new primary has the same timers, which would then fire twice.
        if control.is_read_only().await? {
            control.keep_open();
            return Err(primary::read_only(TIMERS, &self.options.connect));
        }
        // The server limits the statements, but the commit may wait for a standby for any time. If the client gave up
        // and tried again, each try would leave one more waiting session behind.
        let rows = control.rows_within("move due timers", &sql, Duration::MAX).await?;
        control.keep_open();
        let row = rows.first().ok_or_else(|| crate::error::protocol("it sent no count of moved timers"))?;
        Ok(MovedBatch { moved: parsed(row, "moved")?, refused: parsed(row, "refused")?, is_full: flag(row, "is_full") })
    }

    /// Counts the timers that should have fired. A timer that was set for a time in the past is only late from the
    /// moment when it was set.
    pub async fn late(&self) -> Result<Late, Fault> {
        self.require_schema().await?;
        let max_count = MAX_COUNTED.to_string();
        let without_floor = floor::statement(None);
        let (any_timer, any_time, no_lock) = ("true", "'infinity'", "");
        let untried = queues::untried(any_timer, &max_count, no_lock);
        let refused = queues::refused(any_time, &max_count, no_lock);
        let sql = format!(
            "{without_floor} WITH overdue AS (SELECT greatest(due_at, set_at) AS since FROM ({untried}) due ORDER BY due_at LIMIT {max_count}),
                refused AS ({refused} LIMIT {max_count}),
                paused AS (SELECT FROM waljet.timer WHERE retry_at = {PAUSED} LIMIT {MAX_COUNTED})
            SELECT count(*) AS overdue,
                greatest(date_part('epoch', now()) - date_part('epoch', min(since)), 0) AS seconds,
                (SELECT count(*) FROM refused) AS refused, (SELECT min(id::text) FROM refused) AS id,
                (SELECT count(*) FROM paused) AS paused
            FROM overdue"
        );
        let row = self.row("read the timers", &sql).await?;
        Ok(Late {
            overdue: parsed(&row, "overdue")?,
            overdue_seconds: parsed(&row, "seconds")?,
            refused: parsed(&row, "refused")?,
            refused_id: optional(&row, "id"),
            paused: parsed(&row, "paused")?,
        })
    }

    async fn acquire(&self) -> Result<ConnectionGuard<'_>, Fault> {
        self.connection.acquire(ControlConnection::connect(&self.options.connect)).await
    }

    async fn rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.acquire().await?.finish(context, sql).await
    }

    async fn row(&self, context: &str, sql: &str) -> Result<SimpleQueryRow, Fault> {
        let control = self.acquire().await?;
        control.row(context, sql).await.inspect(|_| control.keep_open())
    }

    fn floor(&self) -> MutexGuard<'_, Floor> {
        self.floor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Fails if the table has an older version, whose columns the queries would not fit.
    async fn require_schema(&self) -> Result<(), Fault> {
        let control = self.acquire().await?;
        let state = crate::setup::install::cached_state(&control, waljet_schema::TIMERS).await?;
        control.keep_open();
        state.too_old().map_or(Ok(()), Err)
    }
}

/// Returns whether a timer was ever set. Vacuum never shortens this table, so its size stays above 0. Reading the size
/// takes a lock on the table, so the wait is limited to 100 ms: other components may share this connection.
async fn are_used(control: &ControlConnection) -> Result<bool, Fault> {
    // `CASE` forces the timeout to be set before the size is read.
    let is_used = format!(
        "CASE WHEN set_config('lock_timeout', '100ms', true) <> '' THEN pg_relation_size({}) > 0 END",
        TableName::timers().oid()
    );
    control.holds("look for timers", "", &is_used).await
}
