//! The queries with which a running relay copies the [first rows](waljet_pipeline::tables) of new tables.

use waljet_event::Lsn;
use waljet_fault::Fault;
use waljet_pgoutput::Oid;
use waljet_pipeline::SourceChange;
use waljet_pipeline::journal::Call;
use waljet_pipeline::tables::{CopiedRows, TableCopy};

use super::replay::read_clock;
use super::table::TableRows;
use super::table::kept_rows::{KeptRows, Selection};
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{parsed, text};
use crate::error::{self, TABLE_MISSING};
use crate::options::SourceOptions;
use crate::setup::publication::Published;
use crate::sql::oid_array;

/// Lists the open transactions that have written to these tables or to their partitions, or have locked them against
/// readers. `pg_locks` also shows prepared transactions.
///
/// # Errors
///
/// Any fault of the connection.
pub async fn writers(connect: &ConnectOptions, tables: &[Oid]) -> Result<Vec<(Oid, String)>, Fault> {
    let sql = format!(
        "SELECT DISTINCT written, virtualtransaction FROM pg_locks, \
           unnest(relation || ARRAY(SELECT relid::oid FROM pg_partition_ancestors(relation))) written \
         WHERE locktype = 'relation' AND mode IN ('RowExclusiveLock', 'AccessExclusiveLock') AND granted \
           AND database = (SELECT oid FROM pg_database WHERE datname = current_database()) AND written = ANY ({})",
        oid_array(tables)
    );
    let rows = connect.rows("find transactions that write to the new tables", &sql).await?;
    rows.iter().map(|row| Ok((Oid(parsed(row, "written")?), text(row, "virtualtransaction").to_owned()))).collect()
}

/// Returns the publication's row filter for each table of a source.
///
/// # Errors
///
/// Any fault of the connection.
pub async fn row_filters(source: &SourceOptions) -> Result<Vec<Option<String>>, Fault> {
    let control = source.connect.acquire().await?;
    let published = Published::read(&control, source).await?;
    control.keep_open();
    Ok(published.all.into_iter().map(|membership| membership.filters).collect())
}

/// Has the server keep the selected rows of one snapshot. `oids` are the tables that the names must still have.
///
/// # Errors
///
/// A table is missing or may not be read, or any fault of the connection.
pub async fn read(connect: &ConnectOptions, tables: &[TableRows], oids: &[Oid]) -> Result<TableCopy, Fault> {
    let control = ControlConnection::connect(connect).await?;
    let rows = Selection::CatchUp(tables).keep(&control, "").await?;
    if !rows.tables().all(|table| oids.contains(&table)) {
        return Err(Fault::new(TABLE_MISSING, "a new table was replaced a moment ago"));
    }
    Ok(TableCopy { at: read_clock(&control).await?, rows: Box::new(CopyCursor { control, rows }) })
}

/// Commits a change of the relay's checkpoint row that alters no value. Returns a position after all earlier commits,
/// which this commit has flushed.
///
/// # Errors
///
/// The role may not write the checkpoint, or any fault of the connection.
pub async fn advance_wal(source: &SourceOptions) -> Result<Lsn, Fault> {
    let sql = format!(
        "UPDATE waljet.checkpoint SET slot = slot WHERE slot = {} RETURNING pg_current_wal_insert_lsn()",
        crate::sql::quote_literal(&source.slot)
    );
    let control = source.connect.acquire().await?;
    let position = control.value_as_owner("advance the WAL", &["checkpoint"], &sql).await?;
    control.keep_open();
    position.ok_or_else(|| error::protocol("it has no checkpoint"))?.parse().map_err(error::protocol)
}

struct CopyCursor {
    control: ControlConnection,
    rows: KeptRows,
}

impl CopiedRows for CopyCursor {
    fn next(&mut self) -> Call<'_, Option<SourceChange>> {
        Box::pin(self.rows.next(&self.control))
    }
}
