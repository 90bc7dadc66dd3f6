//! Finds the stored events whose time has come.
//!
//! A row stays due until its event is done, and a million rows can wait for their turn. So each search continues where
//! the last one has ended, and the flow remembers what was found.

use std::sync::Arc;

use super::Owned;
use crate::sql::{Connection, SqlError};

/// How many rows are read at once, and how many are woken.
const PAGE: usize = 2_000;
const WOKEN_AT_ONCE: usize = 20_000;
/// An operator's change has a time from before its commit. So the next search begins so many microseconds earlier.
const OVERLAP: i64 = 2_000_000;

/// Where a search continues: after the row with this time, in microseconds since 1970, and this number.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct DueCursor {
    due: i64,
    number: i64,
}

/// Some keys whose first event can be tried.
#[derive(Debug)]
pub(crate) struct DuePage {
    pub(crate) keys: Vec<Arc<str>>,
    pub(crate) next: DueCursor,
    /// Whether more rows may be due already.
    pub(crate) has_more: bool,
}

/// The result of a look at all stored events.
#[derive(Debug)]
pub(crate) struct Inventory {
    pub(crate) rows: usize,
    /// Whether more rows may have to be woken.
    pub(crate) has_more: bool,
}

impl Owned {
    /// Returns the next keys whose first event can be tried.
    pub(crate) async fn due(self, tx: &mut dyn Connection, after: DueCursor) -> Result<DuePage, SqlError> {
        let DueCursor { due, number } = after;
        let since = format!("timestamptz 'epoch' + {due} * interval '1 us'");
        // The last row is the current time.
        let statement = format!(
            "SELECT key, (extract(epoch FROM due) * 1e6)::bigint, number FROM (
                (SELECT key, due, number FROM waljet.consumer_event
                WHERE consumer = {} AND due BETWEEN {since} AND now() AND (due, number) > ({since}, {number})
                ORDER BY due, number LIMIT {PAGE})
                UNION ALL SELECT '', now(), {}) found
            ORDER BY due, number",
            self.consumer,
            i64::MAX
        );
        let mut rows = tx.rows(&statement, &[]).await?;
        let now: i64 = rows.pop().ok_or_else(SqlError::unexpected)?.get(1)?;
        let next = match rows.get(PAGE - 1) {
            Some(last) => DueCursor { due: last.get(1)?, number: last.get(2)? },
            None => DueCursor { due: now - OVERLAP, number: 0 },
        };
        let keys = rows.iter().map(|row| row.get::<String>(0).map(Arc::from)).collect::<Result<_, _>>()?;
        Ok(DuePage { keys, next, has_more: rows.len() >= PAGE })
    }

    /// Counts the stored events, and wakes those whose predecessor is gone: a crash or an operator came between the two.
    pub(crate) async fn take_inventory(self, tx: &mut dyn Connection) -> Result<Inventory, SqlError> {
        // A locked row is with a handler. Waiting for it would hold back the heartbeat.
        let statement = format!(
            "SET LOCAL jit = off;
            WITH keys AS MATERIALIZED (
                SELECT count(*) AS events, min(number) AS first,
                    min(number) FILTER (WHERE due IS NULL AND NOT dead) AS first_without_time
                FROM waljet.consumer_event WHERE consumer = {} GROUP BY key),
            woken AS (
                UPDATE waljet.consumer_event SET due = clock_timestamp() WHERE number = ANY (ARRAY(
                    SELECT number FROM waljet.consumer_event
                    WHERE due IS NULL AND NOT dead AND number = ANY (ARRAY(
                        SELECT first FROM keys WHERE first = first_without_time LIMIT {WOKEN_AT_ONCE}))
                    FOR UPDATE SKIP LOCKED))
                RETURNING 1)
            SELECT (SELECT coalesce(sum(events), 0) FROM keys), (SELECT count(*) FROM woken)",
            self.consumer
        );
        let row = tx.rows(&statement, &[]).await?.pop().ok_or_else(SqlError::unexpected)?;
        Ok(Inventory { rows: row.get(0)?, has_more: row.get::<usize>(1)? > WOKEN_AT_ONCE / 2 })
    }
}
