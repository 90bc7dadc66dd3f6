//! Reads a sample of an outbox table's rows, from which `waljet config detect` guesses what the columns mean.
//!
//! The cost must not depend on the size of the table. So the sample combines four bounded queries: rows looked up by
//! key, the newest rows by an index, the table's last pages, and random pages.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::StreamExt;
use tokio::time::timeout;
use tokio_postgres::SimpleQueryMessage;
use waljet_fault::Fault;

use super::{SampledColumn, TableSample};
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{optional, parsed};
use crate::error::timed_out;
use crate::sql::quote_ident;

/// About this many pages from all over the table show which values it has.
const RANDOM_PAGES: u32 = 128;
/// This many pages at the end of a table usually contain the newest rows. The server adds up to 64 empty pages at a
/// time.
const LAST_PAGES: u32 = 72;
/// The most rows that [`LAST_PAGES`] pages can hold. A heap page of 8 KiB has at most 291.
const LAST_ROWS: u32 = LAST_PAGES * 291;
/// The last pages are read in this many partitions: the most recently created ones that are not empty.
const LAST_PARTITIONS: u32 = 4;
/// How many of the newest rows are read through an index, which also finds them in a bloated table.
const NEWEST_ROWS: u32 = 1000;
/// Reading stops after this many bytes.
pub(super) const MAX_BYTES: usize = 64 << 20;
const ROW_TIMEOUT: Duration = Duration::from_secs(60);

/// The values of rows by partition, page and item. Several queries can return the same row.
type Rows = BTreeMap<Vec<u32>, Vec<Option<String>>>;

/// Replaces the rows of `sample`. `value` returns the SQL for a column, and `lookups` are conditions for further rows.
pub(super) async fn read(
    sample: &mut TableSample,
    connect: &ConnectOptions,
    value: fn(&SampledColumn) -> String,
    lookups: Vec<String>,
) -> Result<(), Fault> {
    let context = format!("read some rows of {}", sample.name);
    let control = connect.acquire().await?;
    let list: Vec<String> = sample.columns.iter().map(value).collect();
    let select = format!("SELECT tableoid, ctid, {} FROM {} AS sampled", list.join(", "), sample.name.quoted());
    // The most useful rows come first, in case the values are large.
    let mut clauses: Vec<_> = lookups.iter().map(|condition| format!("WHERE {condition} LIMIT {LAST_ROWS}")).collect();
    let newest = growing_column(sample).map(|column| quote_ident(&column.name));
    clauses.extend(newest.iter().map(|column| format!("ORDER BY sampled.{column} DESC LIMIT {NEWEST_ROWS}")));
    clauses.extend(page_clauses(&control, &context, sample).await?);
    // One statement has one snapshot. Otherwise a row that a poller updates meanwhile would be sampled twice.
    let queries = Vec::from_iter(clauses.iter().map(|clause| format!("({select} {clause})"))).join(" UNION ALL ");
    let sql = format!("SET LOCAL enable_tidscan = on; SET LOCAL enable_seqscan = off; SET LOCAL jit = off; {queries}");

    let hint = |fault| sample.name.hint_select(fault, connect.user());
    let (mut rows, mut is_complete) = fetch(&control, &context, &sql).await.map_err(hint)?;
    if rows.is_empty() && newest.is_none() {
        // Without an index, only a scan finds the rows of a table that is mostly free space.
        let scan = format!("{select} LIMIT {NEWEST_ROWS}");
        (rows, is_complete) = fetch(&control, &context, &scan).await.map_err(hint)?;
    }
    // The connection cannot be reused while it has unread rows.
    if is_complete {
        control.keep_open();
    }
    for (index, column) in sample.columns.iter_mut().enumerate() {
        column.values = rows.values_mut().map(|row| row.get_mut(index)?.take()).collect();
    }
    Ok(())
}

/// Returns the indexed column that most likely grows with each insert.
fn growing_column(sample: &TableSample) -> Option<&SampledColumn> {
    let is_time = |column: &SampledColumn| column.type_name.starts_with("timestamp") && !column.is_nullable;
    let indexed = sample.columns.iter().filter(|column| column.is_ordered);
    // `false` sorts first: prefer a serial column, then a time, then a unique column.
    indexed.min_by_key(|column| (!column.is_serial, !is_time(column), !column.is_unique))
}

/// Returns the clauses that select the last pages of the newest partitions, and then random pages.
///
/// The query lists the partitions that are not empty, highest OID first, or the table itself if it has no partitions.
/// `last` is the page at which a partition's [`LAST_PAGES`] begin. `percent` is the share of the whole table that
/// amounts to [`RANDOM_PAGES`], and is the same in each row.
async fn page_clauses(control: &ControlConnection, context: &str, sample: &TableSample) -> Result<Vec<String>, Fault> {
    let sql = format!(
        "WITH RECURSIVE tree AS (SELECT {} AS oid UNION SELECT inhrelid FROM pg_inherits JOIN tree ON inhparent = oid)
        SELECT oid::oid, pg_get_partition_constraintdef(oid) AS bounds, greatest(pages - {LAST_PAGES}, 0) AS last,
            100.0 * {RANDOM_PAGES} / greatest(sum(pages) OVER (), {RANDOM_PAGES}) AS percent
        FROM (SELECT oid, pg_relation_size(oid) / current_setting('block_size')::int AS pages FROM tree) sizes
        WHERE pages > 0 ORDER BY 1 DESC LIMIT {LAST_PARTITIONS}",
        sample.name.oid()
    );
    let partitions = control.rows(context, &sql).await?;
    let mut clauses = Vec::new();
    for partition in &partitions {
        let oid: u32 = parsed(partition, "oid")?;
        let last: u64 = parsed(partition, "last")?;
        // Read through the parent, since the role may have no privilege on the partition itself. The partition's bounds
        // let the planner skip the other partitions.
        let bounds = optional(partition, "bounds").unwrap_or_else(|| "true".to_owned());
        clauses.push(format!("WHERE tableoid = {oid} AND ({bounds}) AND ctid >= '({last},0)' LIMIT {LAST_ROWS}"));
    }
    if let Some(first) = partitions.first() {
        clauses.push(format!("TABLESAMPLE SYSTEM ({}) REPEATABLE (0)", parsed::<f64>(first, "percent")?));
    }
    Ok(clauses)
}

/// Runs queries whose first columns are `tableoid` and `ctid`. Returns their rows, and whether it has read all of them.
async fn fetch(control: &ControlConnection, context: &str, sql: &str) -> Result<(Rows, bool), Fault> {
    let (mut rows, mut bytes) = (Rows::new(), 0);
    let mut messages = Box::pin(control.stream_promptly(context, sql).await?);
    while let Some(message) =
        timeout(ROW_TIMEOUT, messages.next()).await.map_err(|_| timed_out(context, ROW_TIMEOUT))?
    {
        let SimpleQueryMessage::Row(row) = message.map_err(|error| control.failed(context, error))? else { continue };
        let text = |index: usize| row.try_get(index).ok().flatten();
        let (tableoid, ctid) = (text(0), text(1));
        let numbers = [tableoid, ctid].into_iter().flatten().flat_map(|text| text.split(['(', ',', ')']));
        let location: Vec<u32> = numbers.filter_map(|number| number.parse().ok()).collect();
        // A data row has three numbers: table, page and item. Skip the row of a statement that applies settings.
        if location.len() != 3 {
            continue;
        }
        bytes += (0..row.len()).map(|index| text(index).map_or(0, str::len)).sum::<usize>();
        rows.insert(location, (2..row.len()).map(|index| text(index).map(str::to_owned)).collect());
        if bytes > MAX_BYTES {
            return Ok((rows, false));
        }
    }
    Ok((rows, true))
}
