//! Deletes old outbox rows whose events are stored in the stream, in small batches, so that locks are held only
//! briefly.
//!
//! The parent module decides which rows are deletable: those that are old enough, and visible in the snapshot that the
//! relay has recorded with its position. This module finds them in one of two ways. A *walk* deletes from one range of
//! pages (`ctid`) after another, so it needs no index and passes each dead row only once. But a walk also reads all
//! rows that stay, so the rows of a large table are looked up by their ids if those are known.

use std::collections::HashMap;
use std::ops::Range;
use std::time::Instant;

use tokio::time::sleep;
use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;
use waljet_pipeline::OutboxOptions;

use super::{CleanUp, Cleaner, FULL_SCAN_TIMEOUT, leaves};
use crate::connect::row::{flag, parsed, text};
use crate::connect::settings::STATEMENT_TIMEOUT;
use crate::error::hint_grant;
use crate::options::{SourceOptions, TableName};
use crate::outbox::lookup::{Reads, RowLookup};
use crate::outbox::writer::SqlSnapshot;

/// Forces an index scan for finding ids, whatever the statistics say.
const BY_INDEX: &str = "SET LOCAL enable_seqscan = off; SET LOCAL jit = off;";

/// The pages of one batch: half a megabyte, or one to two thousand rows.
const PAGES_PER_BATCH: u64 = 64;
/// The total pages of one batch over all partitions, if they are cleaned up through their parent table.
const PAGES_PER_JOINT_BATCH: u64 = 4096;
/// After this many deleted rows, the table is vacuumed.
const VACUUM_AFTER: u64 = 10_000;
/// If a table has fewer rows than this, reading its indexes is cheap.
const FEW_ROWS: u32 = 10_000;

/// The options for the last VACUUM. If only a few pages have deleted rows, VACUUM otherwise skips the indexes, and the
/// file cannot become shorter.
const LAST_VACUUM: &str = "(INDEX_CLEANUP ON)";

/// The counters of deleted rows for each table, by its quoted name. They decide when the table is vacuumed.
#[derive(Debug, Default)]
pub struct Deletes(HashMap<String, Deleted>);

/// Counters of deleted rows.
#[derive(Debug, Default)]
struct Deleted {
    /// The rows that were deleted since the last vacuum.
    since_vacuum: u64,
    /// Whether rows were deleted since the last walk that found nothing to delete. The next such walk then vacuums.
    since_empty_walk: bool,
}

/// Each method fails if the role may not delete rows, or with any fault of the connection. It may be cancelled. In both
/// cases, some rows may already be deleted.
impl Cleaner {
    /// Returns the condition that a walk of a table needs more than one batch.
    #[must_use]
    pub fn is_large_sql(table: &TableName) -> String {
        format!("EXISTS (SELECT FROM (SELECT {LEAF} FROM {}) sizes WHERE pages > {PAGES_PER_BATCH})", leaves(table))
    }

    /// Returns whether a walk of the table needs more than one batch.
    pub async fn is_large(&self, clean_up: &CleanUp<'_>) -> Result<bool, Fault> {
        self.control.holds(&clean_up.context(), "", &Self::is_large_sql(clean_up.table)).await
    }

    /// Returns a lookup of ids that shares this connection, and keeps it open.
    pub async fn lookup(&self, source: &SourceOptions, outbox: &OutboxOptions) -> Result<RowLookup, Fault> {
        RowLookup::on(self.control.clone(), source, outbox, Reads::Ids).await
    }

    /// Deletes all rows that may be deleted, and returns their number.
    pub async fn delete(&mut self, clean_up: &CleanUp<'_>) -> Result<u64, Fault> {
        let ranges = self.ranges(clean_up).await?;
        self.walk_and_vacuum(clean_up, &ranges).await
    }

    /// Deletes the deletable rows in some pages of each partition. Returns their number, and whether there are later
    /// pages.
    pub async fn delete_in_pages(&self, clean_up: &CleanUp<'_>, pages: Range<u64>) -> Result<(u64, bool), Fault> {
        let ranges = self.ranges(clean_up).await?;
        let has_more = ranges.iter().any(|range| range.pages > pages.end);
        Ok((self.walk(clean_up, &ranges, pages).await?, has_more))
    }

    /// Deletes the deletable rows that meet a [condition on the id](RowLookup::has_id_of). It leaves the table to
    /// autovacuum, since each VACUUM may read all of the table's indexes.
    pub async fn delete_by_id(&self, clean_up: &CleanUp<'_>, has_id: &str) -> Result<u64, Fault> {
        let mut total = 0;
        // List the partitions again on each call: a partition that was detached meanwhile must keep its rows.
        for range in self.ranges(clean_up).await? {
            total += self.delete_batch(clean_up, &range.table, BY_INDEX, has_id).await?;
        }
        Ok(total)
    }

    /// Deletes the deletable rows of the default partition.
    pub(super) async fn delete_from_default(&mut self, clean_up: &CleanUp<'_>) -> Result<u64, Fault> {
        let is_default = "pg_get_expr(c.relpartbound, c.oid) = 'DEFAULT'";
        let sql = format!("SELECT {LEAF} FROM {} AND {is_default}", leaves(clean_up.table));
        let partitions = self.control.rows(&clean_up.context(), &sql).await?;
        let ranges: Vec<DeleteRange> = partitions.iter().map(DeleteRange::leaf).collect();
        self.walk_and_vacuum(clean_up, &ranges).await
    }

    /// Counts the rows that match `has_id` but are too new for the snapshot, and may become deletable with a later one.
    pub async fn count_waiting(&self, clean_up: &CleanUp<'_>, has_id: &str) -> Result<u64, Fault> {
        let (table, is_new) = (clean_up.table.quoted(), SqlSnapshot::new(&clean_up.stored).written_since());
        let sql = format!("{BY_INDEX}SELECT count(*) AS waiting FROM {table} WHERE {has_id} AND {is_new}");
        parsed(&self.control.row(&clean_up.context(), &sql).await?, "waiting")
    }

    /// Returns what to delete from: each partition, or the table as a whole if the role lacks privileges on some.
    async fn ranges(&self, clean_up: &CleanUp<'_>) -> Result<Vec<DeleteRange>, Fault> {
        self.control.check_policies().await?;
        let sql = format!("SELECT {LEAF}, {} AS may FROM {}", granted("c.oid"), leaves(clean_up.table));
        let leaves = self.control.rows(&clean_up.context(), &sql).await?;
        let each: Vec<DeleteRange> = leaves.iter().map(DeleteRange::leaf).collect();
        // A privilege on a partitioned table does not include its partitions. But it is sufficient for statements that
        // name the partitioned table.
        if leaves.iter().all(|leaf| flag(leaf, "may")) {
            return Ok(each);
        }
        let all = DeleteRange {
            table: clean_up.table.quoted(),
            pages: each.iter().map(|leaf| leaf.pages).max().unwrap_or(0),
            batch: (PAGES_PER_JOINT_BATCH / each.len() as u64).clamp(1, PAGES_PER_BATCH),
        };
        Ok(vec![all])
    }

    /// Deletes the deletable rows in the pages `within`, batch by batch, and returns their number.
    async fn walk(&self, clean_up: &CleanUp<'_>, ranges: &[DeleteRange], within: Range<u64>) -> Result<u64, Fault> {
        let mut total = 0;
        for DeleteRange { table, pages, batch } in ranges {
            for page in (within.start..within.end.min(*pages)).step_by(usize::try_from(*batch).unwrap_or(1)) {
                let is_in_batch = format!("ctid >= '({page},0)' AND ctid < '({},0)'", page + batch);
                total += self.delete_batch(clean_up, table, "", &is_in_batch).await?;
            }
        }
        Ok(total)
    }

    /// Deletes the deletable rows of table `from` that meet the condition `rows`, after the `SET LOCAL` statements in
    /// `settings`. Every row deletion goes through here, so all safety conditions always apply.
    async fn delete_batch(&self, clean_up: &CleanUp<'_>, from: &str, settings: &str, rows: &str) -> Result<u64, Fault> {
        let (began, safety_conditions) = (Instant::now(), self.condition(clean_up));
        let sql = format!(
            "{settings}WITH gone AS (DELETE FROM {from} WHERE {rows} AND {safety_conditions} RETURNING 1) \
             SELECT count(*) AS gone FROM gone"
        );
        let row = self.control.row(&clean_up.context(), &sql).await;
        let row = row.map_err(|fault| hint_grant(fault, "SELECT, DELETE", &clean_up.table.quoted(), &self.role))?;
        let gone: u64 = text(&row, "gone").parse().unwrap_or(0);
        if gone > 0 {
            // Pause as long as the delete took, so that producers are not slowed down.
            sleep(began.elapsed()).await;
        }
        Ok(gone)
    }

    /// Walks all pages, and vacuums the table if that is due.
    async fn walk_and_vacuum(&mut self, clean_up: &CleanUp<'_>, ranges: &[DeleteRange]) -> Result<u64, Fault> {
        let total = self.walk(clean_up, ranges, 0..u64::MAX).await?;
        let deleted = self.deletes.0.entry(clean_up.table.quoted()).or_default();
        deleted.since_vacuum += total;
        deleted.since_empty_walk |= total > 0;
        // Vacuum after many deletes, and once when there is nothing more to delete.
        let has_just_finished = total == 0 && std::mem::take(&mut deleted.since_empty_walk);
        if has_just_finished || deleted.since_vacuum >= VACUUM_AFTER {
            deleted.since_vacuum = 0;
            let options = if has_just_finished && self.has_few_rows(clean_up.table).await? { LAST_VACUUM } else { "" };
            self.vacuum(clean_up.table, options).await?;
        }
        Ok(total)
    }

    /// Returns whether the table has fewer than `FEW_ROWS` rows.
    async fn has_few_rows(&self, table: &TableName) -> Result<bool, Fault> {
        let sql = format!(
            "SELECT count(*) < {FEW_ROWS} AS few FROM (SELECT FROM {} LIMIT {FEW_ROWS}) AS some_rows",
            table.quoted()
        );
        let rows = self.without_timeout(&format!("count the remaining rows of {table}"), &sql).await?;
        Ok(rows.first().is_some_and(|row| flag(row, "few")))
    }

    /// Makes the space of deleted rows available; autovacuum would do so later. If the role may not vacuum the table,
    /// the server only sends a notice.
    async fn vacuum(&self, table: &TableName, options: &str) -> Result<(), Fault> {
        self.control.set(&[("statement_timeout", "0")]).await?;
        self.control
            .run_standalone(
                &format!("vacuum {table}"),
                &format!("VACUUM {options} {}", table.quoted()),
                FULL_SCAN_TIMEOUT,
            )
            .await?;
        self.control.set(&[("statement_timeout", &STATEMENT_TIMEOUT.as_millis().to_string())]).await
    }
}

/// A table or partition from which rows are deleted, some pages at a time.
struct DeleteRange {
    /// The name as SQL, for `FROM`.
    table: String,
    /// The size in pages.
    pages: u64,
    /// The number of pages per statement.
    batch: u64,
}

/// The columns for a [`DeleteRange`], from `pg_class c`.
const LEAF: &str =
    "c.oid::regclass::text AS leaf, pg_relation_size(c.oid) / current_setting('block_size')::bigint AS pages";

impl DeleteRange {
    fn leaf(row: &SimpleQueryRow) -> Self {
        let table = format!("ONLY {}", text(row, "leaf"));
        Self { table, pages: text(row, "pages").parse().unwrap_or(0), batch: PAGES_PER_BATCH }
    }
}

/// Returns the condition that the role may delete selected rows.
fn granted(table: &str) -> String {
    format!("has_table_privilege({table}, 'SELECT') AND has_table_privilege({table}, 'DELETE')")
}
