//! Creates the database objects that a polling relay needs: its tables, an index, triggers and the first checkpoint.
//!
//! The checkpoint is the relay's stored position, a snapshot. A round is the set of rows committed between two
//! snapshots. The triggers make sure that each row has its real transaction id and a fresh sequence value.

use std::time::Duration;

use waljet_fault::Remedy::Init;
use waljet_fault::{Fault, hint};
use waljet_pipeline::error::POLL_START;
use waljet_pipeline::poll::POLLED;

use super::commit_order;
use super::conditions::{Conditions, TRIGGER};
use super::sequence::{FUNCTIONS, sequence_trigger_sql};
use crate::connect::control_connection::ControlConnection;
use crate::connect::identify::{SYSTEM_ID, TIMELINE};
use crate::connect::row::{flag, text};
use crate::connect::server_error::ServerError;
use crate::connect::wal_functions::FIRST_POSITION;
use crate::options::{PolledTable, TableName};
use crate::setup::install::change_table_in_use;
use crate::sql::{quote_ident, quote_literal, suffixed};

/// The table of the rounds, which [`MIGRATION`] creates.
pub(crate) const ROUND_TABLE: &str = "waljet.round";

/// Creates the relay's own objects. It can be repeated.
pub(crate) const MIGRATION: &str = include_str!("../../../../../migrations/0009_poll.up.sql");

/// The index of a table larger than this is built `CONCURRENTLY`, which does not block producers but waits for all
/// older transactions.
const LARGE_TABLE_BYTES: u64 = 32 * 1024 * 1024;

/// How long building an index may take.
const INDEX_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

/// Returns whether the objects of [`MIGRATION`] exist.
pub(crate) async fn is_migrated(control: &ControlConnection) -> Result<bool, Fault> {
    let [rounds, checkpoint] = ["round", "checkpoint"].map(|name| TableName::new("waljet", name).oid());
    let sql = format!(
        "SELECT {rounds} IS NOT NULL \
         AND EXISTS (SELECT FROM pg_attribute WHERE attrelid = {checkpoint} AND attname = 'tables') \
         AND EXISTS (SELECT FROM pg_proc WHERE proname = 'correct_xid' AND pronamespace = to_regnamespace('waljet')) \
         AS present"
    );
    Ok(flag(&control.row(&format!("look for table {ROUND_TABLE}"), &sql).await?, "present"))
}

/// Returns the statements for the index, the triggers and the sequence of a table.
pub(crate) fn table_sql(table: &PolledTable) -> String {
    let (index, of_xid) = (index(table, &index_name(&table.name, "")), trigger(&table.name.quoted(), &table.xid));
    let of_commits = commit_order::trigger_sql(&table.name);
    format!(
        "CREATE INDEX IF NOT EXISTS {index};\n{of_commits}\n{of_xid}\n\n{FUNCTIONS}\n{}",
        sequence_trigger_sql(table)
    )
}

fn index_name(table: &TableName, suffix: &str) -> TableName {
    TableName::new(&table.schema, suffixed(&table.name, &format!("_waljet_poll{suffix}")))
}

/// Returns what follows `CREATE INDEX`: the name, the table and the columns.
fn index(PolledTable { name, xid, sequence, .. }: &PolledTable, index: &TableName) -> String {
    let index = quote_ident(&index.name);
    format!("{index} ON {} ({}, {})", name.quoted(), quote_ident(xid), quote_ident(sequence))
}

/// Returns the statements that create the trigger that corrects the `xid` column.
fn trigger(table: &str, xid: &str) -> String {
    format!(
        "CREATE OR REPLACE TRIGGER {TRIGGER} BEFORE INSERT ON {table} FOR EACH ROW\n    \
         WHEN (NEW.{} IS DISTINCT FROM pg_current_xact_id()) EXECUTE FUNCTION waljet.correct_xid({});\n\
         ALTER TABLE {table} ENABLE ALWAYS TRIGGER {TRIGGER};",
        quote_ident(xid),
        quote_literal(xid)
    )
}

/// Creates the index and the triggers of a table, and turns off the cache of its sequence. Returns whether anything was
/// changed.
pub(crate) async fn prepare_table(
    control: &ControlConnection,
    found: &Conditions<'_>,
    wants_index: bool,
) -> Result<bool, Fault> {
    let table = found.table;
    if let Some(fault) = found.before_init().into_iter().next() {
        return Err(fault);
    }
    let context = format!("prepare table {} for polling", table.name);
    if !found.notes_commits() {
        change_table_in_use(control, &context, &commit_order::trigger_sql(&table.name)).await?;
    }
    // Create the trigger on the table, which passes it on to partitions. Tables that merely inherit do not get it, so
    // repeat this for each table that still lacks it.
    let mut next_table = found.without_trigger().map(|_| table.name.quoted());
    let mut done = Vec::new();
    while let Some(name) = next_table.take().filter(|name| !done.contains(name)) {
        control.rows(&context, &trigger(&name, &table.xid)).await?;
        done.push(name);
        if found.has_children() {
            let now = Conditions::read_all(control, std::slice::from_ref(table), None).await?.pop().flatten();
            next_table = now.and_then(|now| now.without_trigger());
        }
    }
    if let Some(sql) = found.uncache() {
        control.rows(&context, &sql).await?;
    }
    let lacks_index = wants_index && !found.has_index();
    if lacks_index {
        create_index(control, &context, table).await?;
    }
    let mut has_new_trigger = false;
    // Only the owner can create the sequence trigger. For other roles the table counts as ready, and `check` reports
    // the missing trigger.
    if let Some(column) = found.sequence.as_ref().filter(|_| found.is_owned()) {
        has_new_trigger = Box::pin(column.ensure_trigger(control, &context)).await?;
    }
    Ok(has_new_trigger || !found.notes_commits() || !done.is_empty() || found.uncache().is_some() || lacks_index)
}

/// Returns for each table whether it exists, and [`prepare_table`] would neither change nor reject it.
pub(crate) async fn are_prepared(control: &ControlConnection, tables: &[PolledTable]) -> Result<Vec<bool>, Fault> {
    let all = Conditions::read_all(control, tables, None).await?;
    Ok(all.iter().map(|found| found.as_ref().is_some_and(Conditions::is_prepared)).collect())
}

async fn create_index(control: &ControlConnection, context: &str, table: &PolledTable) -> Result<(), Fault> {
    let (usual, oid) = (index_name(&table.name, ""), table.name.oid());
    // A table that a migration has renamed to make room for this one keeps the name of its index.
    let sql = format!("SELECT {oid} AS own FROM pg_index WHERE indexrelid = {} AND indrelid <> {oid}", usual.oid());
    let taken = control.rows(context, &sql).await?.pop();
    let name = taken.map_or(usual, |row| index_name(&table.name, &format!("_{}", text(&row, "own"))));
    // A partitioned table has no size of its own, and does not support CONCURRENTLY.
    let sql = format!(
        "SELECT pg_relation_size({oid}) > {LARGE_TABLE_BYTES} AS large, \
         EXISTS (SELECT FROM pg_index WHERE indexrelid = {} AND indrelid = {oid} AND NOT indisvalid) AS unfinished",
        name.oid()
    );
    let found = control.row(context, &sql).await?;
    // An interrupted `CREATE INDEX CONCURRENTLY` leaves an invalid index behind.
    if flag(&found, "unfinished") {
        control.rows(context, &format!("DROP INDEX {}", name.quoted())).await?;
    }
    if flag(&found, "large") {
        // CONCURRENTLY cannot run in a transaction, so SET LOCAL is not possible, and a plain SET would stay in a
        // pooler's session. The role's own time limits therefore apply, and the hint says how to lift them.
        let sql = format!("CREATE INDEX CONCURRENTLY {}", index(table, &name));
        return control.run_standalone(context, &sql, INDEX_TIMEOUT).await.map(drop).map_err(|fault| {
            if !ServerError::is_time_limit(&fault) {
                return fault;
            }
            fault.hint(hint!(
                "run these one by one on a connection without a pooler, then repeat {}: SET statement_timeout = \
                 0; SET lock_timeout = 0; DROP INDEX CONCURRENTLY IF EXISTS {}; {sql};",
                Init,
                name.quoted()
            ))
        });
    }
    let sql = format!("SET LOCAL statement_timeout = 0; CREATE INDEX {}", index(table, &name));
    control.rows_within(context, &sql, INDEX_TIMEOUT).await.map(drop)
}

/// Returns the SQL value for the checkpoint's column `tables`. It is a `regclass[]`, which keeps pointing to the same
/// tables after a rename, a dump and `pg_upgrade`.
pub(crate) fn table_array(tables: &[PolledTable]) -> String {
    let listed = TableName::listed(tables.iter().map(|table| &table.name));
    format!("ARRAY(SELECT oid FROM {listed} listed ORDER BY place)::regclass[]")
}

/// Returns the statement that stores the first checkpoint, unless there is one. It returns a row if it did. `guard`
/// is empty, or a `WHERE` clause with a further condition.
///
/// - `beginning` is the current snapshot and WAL position. It is empty if a slot or the stream shows that a relay ran
///   before, because rows may have been committed since that relay stopped.
/// - `started` inserts the checkpoint. Without a `beginning`, the checkpoint records a gap: events may be missing.
/// - `left_over` deletes the rounds of an earlier checkpoint with the same name.
pub(crate) fn start_sql(name: &str, tables: &[PolledTable], stream_has_events: bool, guard: &str) -> String {
    let (name, tables) = (quote_literal(name), table_array(tables));
    format!(
        "WITH beginning AS (\n    \
         SELECT pg_current_snapshot() AS snapshot, {FIRST_POSITION} AS lsn WHERE NOT {stream_has_events}\n    \
         AND NOT EXISTS (SELECT FROM pg_replication_slots WHERE slot_name = {name} AND database = current_database())\n\
         ), started AS (\n    \
         INSERT INTO waljet.checkpoint (slot, system_id, timeline, publication, snapshot, confirmed_lsn, \
         snapshot_after, tables, gap)\n    \
         SELECT {name}, {SYSTEM_ID},\n        {TIMELINE}, '{POLLED}', snapshot, coalesce(lsn, '0/0'), \
         lsn,\n        {tables},\n        \
         CASE WHEN lsn IS NULL THEN 'a slot or the stream shows that a relay ran before this checkpoint was created \
         [{POLL_START}]' END\n    FROM (SELECT) one LEFT JOIN beginning ON true{guard} ON CONFLICT DO NOTHING RETURNING slot\n\
         ), left_over AS (DELETE FROM {ROUND_TABLE} WHERE slot IN (TABLE started))\nTABLE started;"
    )
}
