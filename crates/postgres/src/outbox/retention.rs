//! Cleans up outbox tables: deletes rows whose events are stored in the stream, or drops or detaches whole partitions.
//!
//! The relay's checkpoint has a position up to which all events are stored, and a PostgreSQL snapshot whose visible
//! rows were all committed before that position. Only rows that are visible in this snapshot may be deleted. So neither
//! a long transaction nor a wrong clock can cause a row to be deleted too early.
//!
//! [`CleanUp`] describes which rows of a table may go, and [`Cleaner`] is the session that removes them. This file
//! handles partitions; the `rows` submodule deletes single rows.

mod rows;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use waljet_event::History;
use waljet_event::Timestamp;
use waljet_fault::Fault;
use waljet_pipeline::ColumnZone;
use waljet_pipeline::poll::POLLED;
use waljet_schema::{private_statement, relations_of};

pub use self::rows::Deletes;
use crate::connect::control_connection::{ControlConnection, READ_COMMITTED};
use crate::connect::identify::{SYSTEM_ID, TIMELINE, identify_at};
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, text};
use crate::connect::server_error::ServerError;
use crate::error::{PRIVILEGE, STANDBY, hint_grant};
use crate::installation::RelayState;
use crate::options::TableName;
use crate::outbox::time_zone::earliest_value_at;
use crate::outbox::writer::SqlSnapshot;
use crate::setup::polling::restrict_partition_sql;
use crate::source::polling::release_partition;
use crate::sql::{array_literal, quote_ident, quote_literal, suffixed, timestamptz};

/// How long a statement may take that reads a whole table.
const FULL_SCAN_TIMEOUT: Duration = Duration::from_secs(3600);
/// How long to wait for a lock on the whole table. Producers wait at the same time.
const LOCK_TIMEOUT: &str = "200ms";
/// For how many future periods partitions are created.
const FUTURE_PERIODS: u32 = 2;

/// A table to clean up, and which of its rows may be deleted.
#[derive(Clone, Debug)]
pub struct CleanUp<'a> {
    /// The table.
    pub table: &'a TableName,
    /// The column with the event id.
    pub id: &'a str,
    /// The column of type `xid8` with the transaction, if there is one.
    pub xid: Option<&'a str>,
    /// The column with the time of the insert, if there is one. Without it, use a `stored` snapshot that is as old as
    /// `keep`.
    pub created_at: Option<&'a str>,
    /// The zone of that column. If it is unknown, rows are kept until they are old enough in every zone.
    pub zone: &'a ColumnZone,
    /// The column with a row's due time. A poller beside the relay still needs a row that is due later.
    pub not_before: Option<&'a str>,
    /// How long rows are kept.
    pub keep: Duration,
    /// Rows that were written before this time stay. It needs `created_at`.
    pub since: Option<Timestamp>,
    /// Rows that were written since this time stay, and so do partitions that end after it.
    pub until: Option<Timestamp>,
    /// The snapshot of a checkpoint. All rows that are visible in it are stored.
    pub stored: String,
    /// The ids of dead letters, and of events that wait for one. Their rows are kept.
    pub dead: Vec<&'a str>,
    /// The name of the checkpoint, if the table is polled.
    pub polled: Option<&'a str>,
}

impl CleanUp<'_> {
    fn context(&self) -> String {
        format!("clean up {}", self.table)
    }

    /// Returns the time before which rows are old enough, as SQL.
    fn cut_off(&self) -> String {
        let by_age = format!("now() - interval '1 second' * {}", self.keep.as_secs_f64());
        match self.until {
            Some(until) => format!("least({by_age}, {})", timestamptz(until)),
            None => by_age,
        }
    }

    /// Returns the condition for rows that may be deleted.
    fn condition(&self) -> String {
        let mut all = vec![format!("({})", SqlSnapshot::new(&self.stored).is_deletable(self.xid))];
        if let Some(created_at) = self.created_at {
            all.push(format!("{} < {}", quote_ident(created_at), earliest_value_at(self.zone, &self.cut_off())));
            let is_later = |since| format!("{} >= {}", quote_ident(created_at), timestamptz(since));
            all.extend(self.since.map(is_later));
        }
        if let Some(due) = self.not_before.map(quote_ident) {
            // This column need not have the type of `created_at`, so allow for any zone.
            all.push(format!("({due} < {}) IS NOT FALSE", earliest_value_at(&ColumnZone::Unknown, &self.cut_off())));
        }
        if !self.dead.is_empty() {
            let dead = array_literal(self.dead.iter().copied().map(Some));
            all.push(format!("{}::text <> ALL ({dead})", quote_ident(self.id)));
        }
        all.join(" AND ")
    }
}

/// The size of a table, and how much of it may be deleted.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CleanUpEstimate {
    /// The number of rows.
    pub rows: u64,
    /// The number of rows that may be deleted.
    pub due: u64,
    /// The size of the table with its indexes, in bytes.
    pub bytes: u64,
    /// The partitions that may be dropped.
    pub partitions: Vec<String>,
}

/// What happens to an old partition whose events are all stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum OldPartitions {
    /// The partition is dropped.
    Drop,
    /// The partition becomes an ordinary table, with all its rows.
    Detach,
}

/// What one cleanup did to a partitioned table.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PartitionChanges {
    /// The partitions that were dropped.
    pub dropped: Vec<String>,
    /// The partitions that were detached.
    pub detached: Vec<String>,
    /// The number of rows that were deleted from the default partition.
    pub deleted: u64,
}

/// Cleans up for one slot. Only one relay of a slot does this at a time.
#[derive(Debug)]
pub struct Cleaner {
    control: Arc<ControlConnection>,
    /// The cluster and timeline of the server.
    history: History,
    /// The role.
    role: String,
    deletes: Deletes,
}

/// A partition of an outbox table.
struct Partition {
    name: String,
    /// The name as SQL.
    quoted: String,
}

impl Cleaner {
    /// Connects for a preview. It must not delete rows, since a relay may clean up at the same time.
    pub fn preview(connect: &ConnectOptions) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(async move {
            let control = Self::begin(connect).await?;
            Self::with_connection(connect, control).await
        })
    }

    /// Connects. Returns `None` if another relay of the slot cleans up.
    ///
    /// # Errors
    ///
    /// Any fault of the connection, or the server is a standby.
    ///
    /// # Cancel safety
    ///
    /// May be cancelled.
    pub fn connect<'a>(connect: &'a ConnectOptions, slot: &'a str) -> BoxFuture<'a, Result<Option<Self>, Fault>> {
        Box::pin(async move {
            let control = Self::begin(connect).await?;
            let key = quote_literal(&format!("clean-up of slot {slot}"));
            let key = format!("hashtextextended({key}, 0)");
            // Skip the lock behind a pooler, where it would stay in a shared session. Only polling relays use a pooler,
            // and of those only the lease owner cleans up.
            if !connect.pooled && !control.try_lock("take the lock for the cleanup", &key).await? {
                return Ok(None);
            }
            Self::with_connection(connect, control).await.map(Some)
        })
    }

    /// Connects to the primary, with the settings for the cleanup.
    async fn begin(connect: &ConnectOptions) -> Result<ControlConnection, Fault> {
        let control = ControlConnection::connect(connect).await?;
        if control.standby {
            let what = "could not clean up the outbox table: rows cannot be deleted on a standby";
            return Err(Fault::new(STANDBY, what).hint("set retention.mode = \"off\" for this relay"));
        }
        // After a crash of the server, some deletes may be lost. They are simply repeated.
        control.set(&[("synchronous_commit", "off"), ("lock_timeout", "1s")]).await?;
        Ok(control)
    }

    async fn with_connection(connect: &ConnectOptions, control: ControlConnection) -> Result<Self, Fault> {
        let history = Box::pin(identify_at(connect, &control)).await?;
        let role = connect.user().to_owned();
        Ok(Self { control: Arc::new(control), history, role, deletes: Deletes::default() })
    }

    /// Closes the connection, and gives up the lock.
    #[must_use]
    pub fn close(self) -> Deletes {
        self.deletes
    }

    /// Resumes with the delete counters that an earlier cleaner returned when it was [closed](Self::close).
    #[must_use]
    pub fn after(self, deletes: Deletes) -> Self {
        Self { deletes, ..self }
    }

    /// Returns the cluster and timeline of the server. Snapshots of another cluster have no meaning here.
    #[must_use]
    pub fn history(&self) -> History {
        self.history
    }

    /// Reads the relays of the database.
    pub async fn relays(&self) -> Result<Vec<RelayState>, Fault> {
        RelayState::read(&self.control).await
    }

    /// Returns the condition for rows that may be deleted on this server. For a polled table, it also requires that the
    /// checkpoint lists the table, and that cluster and timeline are unchanged, because a connection to a pooler can
    /// survive a failover.
    fn condition(&self, clean_up: &CleanUp<'_>) -> String {
        let Some(name) = clean_up.polled else { return clean_up.condition() };
        let History { system_id, timeline } = self.history;
        format!(
            "{} AND EXISTS (SELECT FROM waljet.checkpoint WHERE slot = {} AND publication = '{POLLED}' \
               AND {} = ANY (tables::oid[]) AND {SYSTEM_ID} = {system_id} AND {TIMELINE} = {timeline})",
            clean_up.condition(),
            quote_literal(name),
            clean_up.table.oid()
        )
    }

    /// Counts the rows, and those that may be deleted.
    pub fn estimate<'a>(&'a self, clean_up: &'a CleanUp<'a>) -> BoxFuture<'a, Result<CleanUpEstimate, Fault>> {
        Box::pin(async move {
            self.control.check_policies().await?;
            let condition = self.condition(clean_up);
            let table = clean_up.table.quoted();
            let sql = format!(
                "SELECT count(*) AS rows, count(*) FILTER (WHERE {condition}) AS due, \
                 (SELECT sum(pg_total_relation_size(c.oid)) FROM {}) AS bytes FROM {table}",
                leaves(clean_up.table)
            );
            let rows = self.without_timeout("count the rows", &sql).await;
            let rows = rows.map_err(|fault| hint_grant(fault, "SELECT", &table, &self.role))?;
            let number = |column| rows.first().and_then(|row| text(row, column).parse().ok()).unwrap_or(0);
            let partitions = match self.due_partitions(clean_up).await {
                Ok(due) => due.into_iter().map(|partition| partition.name).collect(),
                // If the role may not read a partition, it does not own it and cannot drop it.
                Err(fault) if fault.code == PRIVILEGE => Vec::new(),
                Err(fault) => return Err(fault),
            };
            Ok(CleanUpEstimate { rows: number("rows"), due: number("due"), bytes: number("bytes"), partitions })
        })
    }

    /// Runs a statement that reads a whole table.
    async fn without_timeout(&self, context: &str, sql: &str) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.control.rows_within(context, &format!("SET LOCAL statement_timeout = 0; {sql}"), FULL_SCAN_TIMEOUT).await
    }

    /// Creates partitions for the next periods, and returns their names.
    ///
    /// # Errors
    ///
    /// The table is not partitioned by a time, the role does not own it, or any fault of the connection.
    pub fn create_partitions<'a>(
        &'a self,
        table: &'a TableName,
        period: Duration,
        is_polled: bool,
    ) -> BoxFuture<'a, Result<Vec<String>, Fault>> {
        Box::pin(async move {
            self.control.set(&[("lock_timeout", LOCK_TIMEOUT)]).await?;
            let mut created = Vec::new();
            for row in self.control.rows(&format!("look for partitions of {table}"), &missing(table, period)).await? {
                let name = TableName::new(&table.schema, suffixed(&table.name, &format!("_p{}", text(&row, "name"))));
                let sql = format!(
                    "CREATE TABLE {} PARTITION OF {} FOR VALUES FROM ({}) TO ({})",
                    name.quoted(),
                    table.quoted(),
                    quote_literal(text(&row, "start")),
                    quote_literal(text(&row, "stop"))
                );
                let sql = private_statement(&relations_of(&name.oid()), &sql);
                let sql = if is_polled { format!("{sql} {}", restrict_partition_sql(table, &name)) } else { sql };
                match self.control.rows(&format!("create partition {name}"), &sql).await {
                    Ok(_) => created.push(name.to_string()),
                    // The default partition already contains rows of this period.
                    Err(fault) if ServerError::has_sqlstate(&fault, "23514") => {}
                    Err(fault) => return Err(fault),
                }
            }
            self.control.set(&[("lock_timeout", "1s")]).await?;
            Ok(created)
        })
    }

    /// Removes old partitions. If they are dropped, old rows of the default partition are deleted, too.
    ///
    /// # Errors
    ///
    /// As for [`create_partitions`](Self::create_partitions).
    pub fn remove_partitions<'a>(
        &'a mut self,
        clean_up: &'a CleanUp<'a>,
        old: OldPartitions,
    ) -> BoxFuture<'a, Result<PartitionChanges, Fault>> {
        Box::pin(async move {
            self.control.check_policies().await?;
            self.control.set(&[("lock_timeout", LOCK_TIMEOUT)]).await?;
            let mut removed = Vec::new();
            for partition in self.due_partitions(clean_up).await? {
                if self.remove_partition(clean_up, &partition, old).await? {
                    removed.push(partition.name);
                }
            }
            self.control.set(&[("lock_timeout", "1s")]).await?;
            if old == OldPartitions::Detach {
                // Rows that are deleted from the default partition would be missing in the archive.
                return Ok(PartitionChanges { detached: removed, ..PartitionChanges::default() });
            }
            let deleted = self.delete_from_default(clean_up).await?;
            Ok(PartitionChanges { dropped: removed, detached: Vec::new(), deleted })
        })
    }

    /// Returns the partitions that are old enough and whose rows may all be deleted.
    async fn due_partitions(&self, clean_up: &CleanUp<'_>) -> Result<Vec<Partition>, Fault> {
        let table = clean_up.table;
        // The partition key need not be the column with the time of the insert, and may have another type.
        let zone = if *clean_up.zone == ColumnZone::Exact { &ColumnZone::Unknown } else { clean_up.zone };
        let cut_off = clean_up.cut_off();
        let ended = format!(
            "{} SELECT name, quoted FROM parts WHERE stop < CASE WHEN has_zone THEN {cut_off} ELSE {} END ORDER BY stop",
            parts(table),
            earliest_value_at(zone, &cut_off)
        );
        let mut due = Vec::new();
        for row in self.control.rows(&format!("look for old partitions of {table}"), &ended).await? {
            let partition = Partition { name: text(&row, "name").to_owned(), quoted: text(&row, "quoted").to_owned() };
            if self.is_droppable(clean_up, &partition).await? {
                due.push(partition);
            }
        }
        Ok(due)
    }

    /// Returns whether all rows of an old partition may be deleted.
    async fn is_droppable(&self, clean_up: &CleanUp<'_>, partition: &Partition) -> Result<bool, Fault> {
        let Partition { name, quoted } = partition;
        // Leave out the rows' times: the caller has checked the age by the partition's upper bound.
        let condition = self.condition(&CleanUp { created_at: None, ..clean_up.clone() });
        let sql = format!("SELECT EXISTS (SELECT FROM {quoted} WHERE ({condition}) IS NOT TRUE) AS needed");
        let needed = self.without_timeout(&format!("check the rows of {name}"), &sql).await;
        let needed = needed.map_err(|fault| hint_grant(fault, "SELECT", quoted, &self.role))?;
        Ok(needed.first().is_some_and(|row| !flag(row, "needed")))
    }

    /// Drops or detaches a partition. Locks it and checks it again first, because somebody may have written to it since
    /// the last check.
    async fn remove_partition(
        &self,
        clean_up: &CleanUp<'_>,
        partition: &Partition,
        old: OldPartitions,
    ) -> Result<bool, Fault> {
        let Partition { name, quoted } = partition;
        let (verb, statement) = match old {
            OldPartitions::Drop => ("drop", format!("DROP TABLE {quoted}")),
            // CONCURRENTLY works neither in a transaction nor with a default partition.
            OldPartitions::Detach => {
                ("detach", format!("ALTER TABLE {} DETACH PARTITION {quoted}", clean_up.table.quoted()))
            }
        };
        let context = format!("{verb} partition {name}");
        self.control.begin(&context, READ_COMMITTED).await?;
        self.control.rows(&context, &format!("LOCK TABLE {quoted} IN SHARE MODE")).await?;
        let is_droppable = self.is_droppable(clean_up, partition).await?;
        if is_droppable {
            if let Some(slot) = clean_up.polled {
                release_partition(&self.control, slot, quoted).await?;
            }
            self.control.rows(&context, &statement).await?;
        }
        self.control.commit(&context).await?;
        Ok(is_droppable)
    }
}

/// Returns `pg_class c WHERE …` for the tables that contain the rows: the table itself, or its partitions.
fn leaves(table: &TableName) -> String {
    let name = quote_literal(&table.quoted());
    format!(
        "pg_class c WHERE c.relkind = 'r' AND c.oid = ANY ({name}::regclass::oid \
         || ARRAY(SELECT relid::oid FROM pg_partition_tree({name}::regclass)))"
    )
}

/// Returns `WITH parts AS (…)`: the partitions of a table with their ranges of time, `start` and `stop`. These are
/// parsed from the text of each bound, `FOR VALUES FROM ('…') TO ('…')`. The default partition is left out.
fn parts(table: &TableName) -> String {
    let name = quote_literal(&table.quoted());
    format!(
        "WITH bounds AS (SELECT c.oid::regclass::text AS quoted, \
           c.relname::text AS name, pg_get_expr(c.relpartbound, c.oid) AS bound \
           FROM pg_inherits i JOIN pg_class c ON c.oid = i.inhrelid WHERE i.inhparent = {name}::regclass), \
         parts AS (SELECT name, quoted, bound LIKE '%+00'')' AS has_zone, \
           CASE WHEN bound LIKE '%FROM (MINVALUE)%' THEN '-infinity' \
           ELSE substring(bound FROM 'FROM [(]''([^'']+)''[)]') END::timestamptz AS start, \
           CASE WHEN bound LIKE '%TO (MAXVALUE)' THEN 'infinity' \
           ELSE substring(bound FROM 'TO [(]''([^'']+)''[)]') END::timestamptz AS stop \
           FROM bounds WHERE bound LIKE 'FOR VALUES FROM (%')"
    )
}

/// Returns the query for the next periods that have no partition. Periods are counted from 1970.
fn missing(table: &TableName, period: Duration) -> String {
    let seconds = period.as_secs().max(1);
    format!(
        "{} SELECT to_char(start AT TIME ZONE 'UTC', 'YYYYMMDDHH24') AS name, \
         start, start + interval '1 second' * {seconds} AS stop \
         FROM (SELECT to_timestamp((floor(extract(epoch FROM now()) / {seconds}) + n) * {seconds}) AS start \
           FROM generate_series(0, {FUTURE_PERIODS}) n) wanted WHERE NOT EXISTS (SELECT FROM parts \
           WHERE parts.start < wanted.start + interval '1 second' * {seconds} AND parts.stop > wanted.start) \
         ORDER BY start",
        parts(table)
    )
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a missing part fails the test")]
mod tests {
    use super::*;

    #[test]
    fn only_old_stored_rows_without_a_dead_letter_are_deleted() {
        let table = TableName::new("public", "outbox");
        let clean_up = CleanUp {
            table: &table,
            id: "id",
            xid: Some("xid"),
            created_at: Some("at"),
            zone: &ColumnZone::Exact,
            not_before: None,
            keep: Duration::from_secs(90),
            stored: "5:9:6".to_owned(),
            since: None,
            until: None,
            dead: vec!["a'b"],
            polled: None,
        };
        let (known, rest) =
            clean_up.condition().split_once(" AND \"at\" < ").map(|(a, b)| (a.to_owned(), b.to_owned())).unwrap();
        assert!(known.contains("\"xid\"") && known.contains("'5:9:6'::pg_snapshot"), "{known}");
        assert_eq!(rest, "now() - interval '1 second' * 90 AND \"id\"::text <> ALL ('{\"a''b\"}')");
        let bare = CleanUp { xid: None, created_at: None, dead: Vec::new(), ..clean_up };
        assert!(bare.condition().starts_with("(NOT age(xmin) BETWEEN "), "{}", bare.condition());
    }
}
