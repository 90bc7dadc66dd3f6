//! Finds the stored events (rows of `waljet.consumer_event`) that are due for an attempt, using keyset pagination. A
//! *key* is an aggregate, and the *owner* is the one process that runs the consumer.
//!
//! A row stays due until its event is done, and a million rows can be queued. So each search resumes where the last one
//! ended, and the scheduler remembers what was found. An *inventory* is a full scan over all keys. It finds what the
//! incremental search cannot: an event whose predecessor was removed by someone other than this owner. That happens
//! after a crash, an operator's command, or the late commit of a handler that had timed out.

use std::sync::Arc;

use waljet_schema::waiting::IS_BLOCKED;

use super::{BY_INDEX, OwnerToken};
use crate::sql::{Connection, SqlError};

/// How many rows or keys are read at once.
const PAGE_SIZE: usize = 2_000;
/// An operator's command sets `due` before it commits, so a search can pass that time while the row is still invisible.
/// To find such rows, the next search begins this many microseconds before the end of the last one.
const OVERLAP_MICROS: i64 = 2_000_000;
/// Makes the planner return a page in index order. Otherwise, each page would sort all rows after it.
const IN_ORDER: &str = "SET LOCAL enable_sort = off; SET LOCAL enable_hashagg = off";

/// Where a search continues: after the row with this `due` time, in microseconds since 1970, and this row number.
#[derive(Clone, Copy, Debug, Default)]
pub struct DueCursor {
    due: i64,
    number: i64,
}

/// One page of keys whose first event is due.
#[derive(Debug)]
pub struct DuePage {
    pub(crate) keys: Vec<Arc<str>>,
    pub(crate) next: DueCursor,
    /// Whether more rows may be due already.
    pub(crate) has_more: bool,
}

/// One page of an inventory (a full scan of the stored keys).
#[derive(Debug, Default)]
pub struct InventoryPage {
    /// The keys on this page whose first event can be attempted.
    pub(crate) keys: Vec<Arc<str>>,
    /// The number of rows of all keys on this page.
    pub(crate) rows: usize,
    /// The last key on this page, if more pages may follow.
    pub(crate) last: Option<String>,
}

impl OwnerToken {
    /// Returns the next keys whose first event can be tried.
    pub(crate) async fn due(self, tx: &mut dyn Connection, after: DueCursor) -> Result<DuePage, SqlError> {
        let consumer = self.consumer;
        let DueCursor { due, number } = after;
        let since = format!("timestamptz 'epoch' + {due} * interval '1 us'");
        let statements = format!(
            "{BY_INDEX}; {IN_ORDER};
            SELECT key, (extract(epoch FROM due) * 1e6)::bigint, number FROM waljet.consumer_event
            WHERE consumer = {consumer} AND due BETWEEN {since} AND now() AND (due, number) > ({since}, {number})
            ORDER BY due, number LIMIT {PAGE_SIZE};
            SELECT (extract(epoch FROM now()) * 1e6)::bigint"
        );
        let mut rows = tx.rows(&statements, &[]).await?;
        // The last row is the result of the second SELECT.
        let now: i64 = rows.pop().ok_or_else(SqlError::unexpected)?.get(0)?;
        // A full page continues after its last row. Otherwise the search is complete, and restarts shortly before now.
        let next = match rows.get(PAGE_SIZE - 1) {
            Some(last) => DueCursor { due: last.get(1)?, number: last.get(2)? },
            None => DueCursor { due: now - OVERLAP_MICROS, number: 0 },
        };
        let keys = rows.iter().map(|row| row.get::<String>(0).map(Arc::from)).collect::<Result<_, _>>()?;
        Ok(DuePage { keys, next, has_more: rows.len() >= PAGE_SIZE })
    }

    /// Reads the page of the inventory that begins after the key `after`.
    pub(crate) async fn inventory(self, tx: &mut dyn Connection, after: &str) -> Result<InventoryPage, SqlError> {
        tx.rows(&format!("{BY_INDEX}; {IN_ORDER}"), &[]).await?;
        // For each key: its number of rows, and whether its first row is not blocked.
        let statement = format!(
            "SELECT key, count(*)::text,
                (min(number) = min(number) FILTER (WHERE NOT {IS_BLOCKED}) IS TRUE)::text
            FROM waljet.consumer_event WHERE consumer = {} AND key > $1 GROUP BY key ORDER BY key LIMIT {PAGE_SIZE}",
            self.consumer
        );
        let rows = tx.rows(&statement, &[after.to_owned()]).await?;
        let last = rows.get(PAGE_SIZE - 1).map(|row| row.get(0)).transpose()?;
        let mut page = InventoryPage { last, ..InventoryPage::default() };
        for row in rows {
            let row_count: usize = row.get(1)?;
            let can_start: bool = row.get(2)?;
            page.rows += row_count;
            if can_start {
                page.keys.push(row.get::<String>(0)?.into());
            }
        }
        Ok(page)
    }
}
