//! Relates the times in an outbox table to instants.
//!
//! A `timestamp` column does not say in which zone its values are. `DEFAULT now()` writes the local time of the session,
//! whereas many ORMs write UTC. Both agree only if the database's default zone is UTC. In any other database, the zone
//! must be configured.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::OnceCell;
use waljet_fault::Fault;
use waljet_pipeline::{ColumnZone, Columns, OutboxTable, TimeZone};

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{parsed, text};
use crate::domains::resolved_atttypid;
use crate::error::{COLUMN_MISSING, TIME_ZONE};
use crate::options::TableName;
use crate::sql::{quote_ident, quote_literal};

/// `timestamp` and `timestamptz` in `pg_type`.
pub(crate) const TIMESTAMP: u32 = 1114;
pub(crate) const TIMESTAMPTZ: u32 = 1184;

/// The columns that a table has, each with the object id of its type.
#[derive(Debug, Default)]
pub struct ColumnTypes {
    columns: Vec<(String, u32)>,
    /// The result of [`default_zone`], which costs a login. Tables that were read together share it.
    default_zone: Arc<OnceCell<Option<TimeZone>>>,
}

impl ColumnTypes {
    /// Reads the catalog for each table. A table that does not exist has no columns.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub fn read<'a>(
        connect: &'a ConnectOptions,
        tables: Vec<&'a TableName>,
    ) -> BoxFuture<'a, Result<Vec<Self>, Fault>> {
        Box::pin(async move {
            let control = connect.acquire().await?;
            let all = Self::read_on(&control, tables).await?;
            control.keep_open();
            Ok(all)
        })
    }

    /// Like [`read`](Self::read), on an open connection.
    pub(crate) async fn read_on(control: &ControlConnection, tables: Vec<&TableName>) -> Result<Vec<Self>, Fault> {
        let default_zone = Arc::default();
        let empty = || Self { columns: Vec::new(), default_zone: Arc::clone(&default_zone) };
        let mut all: Vec<Self> = std::iter::repeat_with(empty).take(tables.len()).collect();
        let sql = format!(
            "SELECT place - 1 AS index, attname, {} FROM {} listed \
             JOIN pg_attribute a ON attrelid = listed.oid AND attnum > 0 AND NOT attisdropped",
            resolved_atttypid(),
            TableName::listed(tables)
        );
        for row in control.rows("read the columns of the outbox", &sql).await? {
            if let Some(Self { columns, .. }) = all.get_mut(parsed::<usize>(&row, "index")?) {
                columns.push((text(&row, "attname").to_owned(), parsed(&row, "atttypid")?));
            }
        }
        Ok(all)
    }

    /// Returns the type of a column, if the table has that column.
    #[must_use]
    pub fn of(&self, column: &str) -> Option<u32> {
        self.columns.iter().find(|(name, _)| name == column).map(|(_, type_oid)| *type_oid)
    }

    /// Determines how the values of a column relate to instants.
    ///
    /// # Errors
    ///
    /// Any fault of the connection.
    pub async fn zone(
        &self,
        connect: &ConnectOptions,
        column: Option<&str>,
        configured: Option<&TimeZone>,
    ) -> Result<ColumnZone, Fault> {
        if column.and_then(|column| self.of(column)) != Some(TIMESTAMP) {
            return Ok(ColumnZone::Exact);
        }
        let zone = match configured {
            Some(zone) => Some(zone.clone()),
            None => self
                .default_zone
                .get_or_try_init(|| default_zone(connect))
                .await?
                .clone()
                .filter(|zone| *zone == TimeZone::UTC),
        };
        Ok(zone.map_or(ColumnZone::Unknown, ColumnZone::Local))
    }
}

/// Returns the zone that a session gets unless it asks for another, or `None` if that is no zone of the IANA database.
///
/// # Errors
///
/// Any fault of the connection.
pub fn default_zone(connect: &ConnectOptions) -> BoxFuture<'_, Result<Option<TimeZone>, Fault>> {
    Box::pin(async move {
        let control = ControlConnection::connect(&connect.without_login_settings()).await?;
        let sql = "SELECT reset_val FROM pg_settings WHERE name = 'TimeZone'";
        Ok(TimeZone::named(text(&control.row("read the default time zone", sql).await?, "reset_val")))
    })
}

/// Returns a fault for each table for which the relay cannot tell when its rows are due.
pub async fn due_time_faults(connect: &ConnectOptions, tables: &[(&OutboxTable, &TableName)]) -> Vec<Fault> {
    let tables: Vec<_> = tables.iter().filter(|(table, _)| table.columns.not_before.is_some()).collect();
    if tables.is_empty() {
        return Vec::new();
    }
    let all = match ColumnTypes::read(connect, tables.iter().map(|(_, name)| *name).collect()).await {
        Ok(all) => all,
        Err(fault) => return vec![fault],
    };
    let mut faults = Vec::new();
    for ((table, name), types) in tables.into_iter().zip(all) {
        faults.extend(check_due_time(connect, name, &table.columns, &types).await.err());
    }
    faults
}

/// Fails if the column with the due time is no timestamp, or if its zone is unknown.
async fn check_due_time(
    connect: &ConnectOptions,
    table: &TableName,
    columns: &Columns,
    types: &ColumnTypes,
) -> Result<(), Fault> {
    let Some(column) = columns.not_before.as_deref() else { return Ok(()) };
    // The check of the table reports a missing column.
    if types.of(column).is_some_and(|type_oid| ![TIMESTAMP, TIMESTAMPTZ].contains(&type_oid)) {
        return Err(Fault::new(COLUMN_MISSING, format!("column {column:?} of {table} is not a timestamp"))
            .hint("set outbox.columns.not_before to a column of type timestamptz or timestamp"));
    }
    match types.zone(connect, Some(column), columns.time_zone.as_ref()).await? {
        ColumnZone::Unknown => Err(unknown_zone(table, column)),
        _ => Ok(()),
    }
}

pub(super) fn unknown_zone(table: &TableName, column: &str) -> Fault {
    let what = format!("the times in column {column:?} of {table} have no time zone, and the database is not in UTC");
    Fault::new(TIME_ZONE, what).hint(
        "set outbox.time_zone to the zone in which your service writes them: \"UTC\" for most ORMs, or the result of \
         SHOW TimeZone if they come from DEFAULT now()",
    )
}

/// Returns a column as an instant, in SQL. It is NULL if the zone is unknown.
#[must_use]
pub fn instant_sql(column: &str, zone: &ColumnZone) -> String {
    match zone {
        ColumnZone::Exact => quote_ident(column),
        ColumnZone::Local(zone) => format!("({} AT TIME ZONE {})", quote_ident(column), quote_literal(zone.name())),
        ColumnZone::Unknown => "NULL::timestamptz".to_owned(),
    }
}

/// Returns the value that a column has at an instant, in SQL. A comparison with it can use the column's index.
///
/// # Errors
///
/// The zone is unknown.
pub fn value_at(table: &TableName, column: &str, zone: &ColumnZone, instant: &str) -> Result<String, Fault> {
    if *zone == ColumnZone::Unknown { Err(unknown_zone(table, column)) } else { Ok(earliest_value_at(zone, instant)) }
}

/// Like [`value_at`], but an unknown zone counts as the one that is furthest behind UTC.
#[must_use]
pub fn earliest_value_at(zone: &ColumnZone, instant: &str) -> String {
    match zone {
        ColumnZone::Exact => instant.to_owned(),
        ColumnZone::Local(zone) => format!("(({instant})::timestamptz AT TIME ZONE {})", quote_literal(zone.name())),
        ColumnZone::Unknown => format!("(({instant})::timestamptz - interval '12 hours')"),
    }
}
