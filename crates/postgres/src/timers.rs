//! The table `waljet.timer`, as the relay and the operator's commands use it. Services use its SQL functions.

mod floor;
mod layout;
mod list;
mod pause;
mod plan;
mod statement;

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;
use waljet_pipeline::Columns;

use self::floor::{FLOOR, Floor, Look, SLOW};
use self::layout::{Layout, PAUSED};
pub use self::list::{Filter, Timer};
pub(crate) use self::pause::pause_all;
pub use self::plan::Plan;
pub use self::statement::MoveStatement;
use crate::connect::control::Control;
use crate::connect::options::ConnectOptions;
use crate::connect::primary;
use crate::connect::reopening::{Reopening, Turn};
use crate::connect::row::{flag, optional, parsed};
use crate::connect::shared_control::SharedControl;
use crate::error::TIMERS;
use crate::options::TableName;

/// The most timers that are counted for a status. The count must stay cheap while a backlog is moved.
pub const MOST_COUNTED: u64 = 10_000;

/// A plan that was prepared for a small table must use the indexes, too.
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
    connection: Reopening,
    floor: Mutex<Floor>,
    /// Whether the last look has found no timer that is due soon.
    is_idle: AtomicBool,
}

/// What one transaction has done.
#[derive(Clone, Copy, Debug)]
pub struct Batch {
    /// Timers that have become events.
    pub moved: u64,
    /// Timers that the outbox has refused.
    pub refused: u64,
    /// Whether it has ended at its limit, so that more timers may be due.
    pub is_full: bool,
}

/// The timers that should have fired.
#[derive(Clone, Debug, Default)]
pub struct Late {
    /// Those that are due and were not tried yet, up to [`MOST_COUNTED`].
    pub overdue: u64,
    /// For how many seconds the first of them has been due.
    pub overdue_seconds: f64,
    /// Those that the outbox has refused, up to [`MOST_COUNTED`].
    pub refused: u64,
    /// The id of one of these.
    pub refused_id: Option<String>,
    /// Those that `waljet copy` has paused, due or not, up to [`MOST_COUNTED`].
    pub paused: u64,
}

impl TimerOptions {
    /// Returns the outbox that the libraries write to.
    #[must_use]
    pub fn default_outbox() -> TableName {
        TableName::new("public", "outbox")
    }
}

impl SharedControl {
    /// Like [`Timers::are_used`], without a further connection. False if this connection gives no answer.
    pub async fn sees_timers(&self) -> bool {
        let Some(control) = self.current() else { return false };
        are_used(&control).await.unwrap_or(false)
    }
}

impl Timers {
    /// Connects.
    pub async fn connect(options: &TimerOptions) -> Result<Self, Fault> {
        let connection = Reopening::common(&options.connect);
        let timers =
            Self { connection, options: options.clone(), floor: Mutex::default(), is_idle: AtomicBool::new(false) };
        timers.turn().await?.keep();
        Ok(timers)
    }

    /// Returns whether a timer was ever set. It needs no privilege, and the table need not exist.
    pub async fn are_used(&self) -> Result<bool, Fault> {
        let control = self.turn().await?;
        are_used(&control).await.inspect(|_| control.keep())
    }

    /// Returns the time until the next timer is due by the database's clock, or `limit` if that is shorter.
    pub async fn next_due(&self, statement: &MoveStatement, limit: Duration) -> Result<Duration, Fault> {
        let (layout, floor) = (statement.layout, self.floor().at(Instant::now()));
        if floor.is_none() && self.is_idle.load(Ordering::Relaxed) && !self.needs_look(layout, limit).await? {
            return Ok(limit);
        }
        let query = format!(
            "SELECT next_try, date_part('epoch', clock_timestamp()) AS now,
                date_part('epoch', clock_timestamp() - statement_timestamp()) AS took
            FROM date_part('epoch', {}) next_try",
            layout.next_try()
        );
        let control = self.turn().await?;
        let rows = control.repeated("look for due timers", &(floor::statement(floor) + BY_INDEX), &[&query]).await?;
        control.keep();
        let row = rows.first().ok_or_else(|| crate::error::protocol("it sent no time of the next timer"))?;
        let (next_try, now): (f64, f64) = (parsed(row, "next_try")?, parsed(row, "now")?);
        let took = Duration::try_from_secs_f64(parsed(row, "took")?).unwrap_or_default();
        self.is_idle.store(next_try - now > 2.0 * limit.as_secs_f64(), Ordering::Relaxed);
        self.floor().follow(floor, Look { nothing_before: next_try.min(now), took }, Instant::now());
        Ok(Duration::from_secs_f64((next_try - now).clamp(0.0, limit.as_secs_f64())))
    }

    /// Returns whether a timer is due within `limit`, or the search has become slow. That takes few bytes.
    async fn needs_look(&self, layout: Layout, limit: Duration) -> Result<bool, Fault> {
        let condition = format!(
            "CASE WHEN {} < clock_timestamp() + interval '{} ms' THEN true
                ELSE clock_timestamp() - statement_timestamp() > interval '{} ms' END",
            layout.next_try().replace(FLOOR, "'-infinity'"),
            limit.as_millis(),
            SLOW.as_millis()
        );
        let control = self.turn().await?;
        control.holds("look for due timers", BY_INDEX, &condition).await.inspect(|_| control.keep())
    }

    /// Moves due timers into the outbox, in one short transaction.
    pub async fn move_due(&self, statement: &MoveStatement) -> Result<Batch, Fault> {
        let sql = format!("{} {}", floor::statement(self.floor().at(Instant::now())), statement.sql);
        let control = self.turn().await?;
        // It may be a former primary. The new one has the same timers, which would then fire twice.
        if control.is_read_only().await? {
            control.keep();
            return Err(primary::read_only(TIMERS, &self.options.connect));
        }
        // The server limits the statements, but the commit may wait for a standby for any time. If the client gave up
        // and tried again, each try would leave one more waiting session behind.
        let rows = control.rows_within("move due timers", &sql, Duration::MAX).await?;
        control.keep();
        let row = rows.first().ok_or_else(|| crate::error::protocol("it sent no count of moved timers"))?;
        Ok(Batch { moved: parsed(row, "moved")?, refused: parsed(row, "refused")?, is_full: flag(row, "is_full") })
    }

    /// Counts the timers that should have fired. One that was set for a time in the past is due since it was set.
    pub async fn late(&self) -> Result<Late, Fault> {
        let (layout, most) = (self.layout().await?, MOST_COUNTED.to_string());
        let complete = floor::statement(None);
        let (untried, refused) = (layout.untried("true", &most, ""), layout.refused("'infinity'", &most, ""));
        let sql = format!(
            "{complete} WITH overdue AS (SELECT greatest(due_at, set_at) AS since FROM ({untried}) due ORDER BY due_at LIMIT {most}),
                refused AS ({refused} LIMIT {most}),
                paused AS (SELECT FROM waljet.timer WHERE retry_at = {PAUSED} LIMIT {MOST_COUNTED})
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

    async fn turn(&self) -> Result<Turn<'_>, Fault> {
        self.connection.turn(Control::connect(&self.options.connect)).await
    }

    async fn rows(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.turn().await?.finish(context, sql).await
    }

    async fn row(&self, context: &str, sql: &str) -> Result<SimpleQueryRow, Fault> {
        let control = self.turn().await?;
        control.row(context, sql).await.inspect(|_| control.keep())
    }

    fn floor(&self) -> MutexGuard<'_, Floor> {
        self.floor.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn layout(&self) -> Result<Layout, Fault> {
        let sql = format!("SELECT FROM pg_attribute WHERE attrelid = {} AND attname = 'repeat_at'", table().oid());
        let is_older = self.rows("read the columns of waljet.timer", &sql).await?.is_empty();
        Ok(if is_older { Layout::Single } else { Layout::Repeating })
    }
}

/// Returns the name of the table.
pub(crate) fn table() -> TableName {
    TableName::new("waljet", "timer")
}

/// Vacuum never shortens this table, so its size stays above 0. Reading the size needs a lock, for which a shared
/// connection must not wait long.
async fn are_used(control: &Control) -> Result<bool, Fault> {
    let is_used = format!(
        "CASE WHEN set_config('lock_timeout', '100ms', true) <> '' THEN pg_relation_size({}) > 0 END",
        table().oid()
    );
    control.holds("look for timers", "", &is_used).await
}
