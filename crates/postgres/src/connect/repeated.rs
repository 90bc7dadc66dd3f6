//! Prepared statements and result caching for the statements that an idle process repeats. Managed databases charge for
//! traffic, so neither the statement's text nor an unchanged result is sent again.
//!
//! `repeated` prepares a statement at its second use, and from then on sends only `EXECUTE`. Statements are keyed by
//! their text, so one whose values keep changing is planned anew each time. Nothing is prepared on a connection that
//! may lead to a pooler.
//!
//! `cached` works like an HTTP request with an entity tag: the client keeps a result with the hashes of its rows, and
//! asks the server whether the query still gives these hashes. It fetches the rows only if they differ.

use std::any::Any;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio_postgres::SimpleQueryRow;
use waljet_fault::Fault;

use crate::connect::control_connection::{ControlConnection, RESPONSE_TIMEOUT};
use crate::connect::primary::IS_READ_ONLY;
use crate::connect::row::parsed;
use crate::connect::server_error::ServerError;

/// The SQLSTATE of a prepared statement that the session does not have.
const UNKNOWN_STATEMENT: &str = "26000";

/// The column that [`with_hashes`] adds, and its value.
pub(super) const HASH_COLUMN: &str = "row_hash";
const HASH: &str = "hashtextextended(cached::text, 0)";

/// The rows of a cached query.
pub(crate) type CachedRows = Arc<Vec<SimpleQueryRow>>;

impl ControlConnection {
    /// Runs statements in one transaction, and prepares those that this session has run before. `settings` are
    /// `SET LOCAL` statements that run first.
    ///
    /// Two rules for the statements: their result columns must stay the same when a table is upgraded. And a table that
    /// may be rewritten must be locked by an earlier statement, because a prepared statement takes its snapshot before
    /// it waits for locks, and would then see the rewritten table as empty.
    pub(crate) async fn repeated(
        &self,
        context: &str,
        settings: &str,
        statements: &[&str],
    ) -> Result<Vec<SimpleQueryRow>, Fault> {
        self.repeated_within(context, (settings, statements), RESPONSE_TIMEOUT).await
    }

    /// Like [`repeated`](Self::repeated), with a different timeout.
    pub(crate) fn repeated_within<'a>(
        &'a self,
        context: &'a str,
        (settings, statements): (&'a str, &'a [&'a str]),
        limit: Duration,
    ) -> BoxFuture<'a, Result<Vec<SimpleQueryRow>, Fault>> {
        Box::pin(async move {
            let request = self.cache().as_mut().map(|cache| cache.request(settings, statements));
            if let Some(request) = request {
                match self.run_standalone(context, &request.sql, limit).await {
                    Ok(rows) => {
                        if let Some(cache) = self.cache().as_mut() {
                            cache.note_success(request);
                        }
                        return Ok(rows);
                    }
                    // The connection seemed direct, but a pooler has given it another session. Nothing was
                    // committed, so stop preparing and send the plain statements below.
                    Err(fault) if ServerError::has_sqlstate(&fault, UNKNOWN_STATEMENT) => *self.cache() = None,
                    Err(fault) => return Err(fault),
                }
            }
            self.rows_within(context, &format!("{settings}{}", statements.join("; ")), limit).await
        })
    }

    /// Returns whether an SQL condition is true. The query selects no column, which keeps the response small.
    pub(crate) async fn holds(&self, context: &str, settings: &str, condition: &str) -> Result<bool, Fault> {
        Ok(self
            .repeat_with_read_only_check(context, settings, &format!("SELECT WHERE {condition}"), "")
            .await?
            .is_some())
    }

    /// Repeats a query with one column and at most one row.
    pub(crate) async fn repeated_row(&self, context: &str, query: &str) -> Result<Option<SimpleQueryRow>, Fault> {
        self.repeat_with_read_only_check(context, "", query, "NULL").await
    }

    /// Repeats a query with at most one row. `nulls` has a NULL for each of its columns.
    ///
    /// Every idle component runs such a query, so the query also detects that the server has become read-only: a
    /// read-only server returns two extra rows. In a prepared statement, this costs no traffic while the server is
    /// writable.
    async fn repeat_with_read_only_check(
        &self,
        context: &str,
        settings: &str,
        query: &str,
        nulls: &str,
    ) -> Result<Option<SimpleQueryRow>, Fault> {
        let Some(primary) = self.primary.as_ref().filter(|_| self.cache().is_some()) else {
            return Ok(self.repeated(context, settings, &[query]).await?.pop());
        };
        let query = format!("{query} UNION ALL SELECT {nulls} FROM generate_series(1, 2) WHERE {IS_READ_ONLY}");
        let mut rows = self.repeated(context, settings, &[&query]).await?;
        // Two or more rows mean that the two marker rows are there. Remove them.
        if let Some(own_row_count) = rows.len().checked_sub(2) {
            primary.note_read_only();
            rows.truncate(own_row_count);
        }
        Ok(rows.pop())
    }

    /// Runs a query without side effects whose result seldom changes. The server computes it each time, so it is never
    /// out of date, but sends it only if it has changed. `settings` are `SET LOCAL` statements for the full query. Only
    /// a connection through a pooler needs them, because other sessions already have `jit` turned off.
    pub(crate) fn cached<'a>(
        &'a self,
        context: &'a str,
        settings: &'a str,
        query: &'a str,
    ) -> BoxFuture<'a, Result<CachedRows, Fault>> {
        Box::pin(async move {
            if let Some(rows) = self.unchanged(context, query).await? {
                return Ok(rows);
            }
            let rows = self.rows(context, &format!("{settings}{}", with_hashes(query))).await?;
            let hashes = rows.iter().map(|row| parsed(row, HASH_COLUMN)).collect::<Result<_, _>>()?;
            Ok(self.remember(query, hashes, rows))
        })
    }

    /// Returns the cached result of a query, if the server computes the same row hashes for it now.
    pub(super) async fn unchanged<T: Any + Send + Sync>(
        &self,
        context: &str,
        query: &str,
    ) -> Result<Option<Arc<T>>, Fault> {
        let known = self.cache().as_mut().and_then(|cache| cache.stable_result(query));
        let Some((result, hashes)) = known else { return Ok(None) };
        let hashes = Vec::from_iter(hashes.iter().map(i64::to_string)).join(",");
        let differs = format!("ARRAY({}) <> '{{{hashes}}}'", select(HASH, query));
        Ok((!self.holds(context, "", &differs).await?).then_some(result))
    }

    /// Caches the result of a query that has run [with hashes](with_hashes).
    pub(super) fn remember<T: Any + Send + Sync>(&self, query: &str, hashes: Vec<i64>, result: T) -> Arc<T> {
        let result = Arc::new(result);
        if let Some(cache) = self.cache().as_mut() {
            cache.note_result(query, hashes, Arc::<T>::clone(&result));
        }
        result
    }
}

/// Adds the hash of each row to a query, as its last column.
pub(super) fn with_hashes(query: &str) -> String {
    select(&format!("*, {HASH} AS {HASH_COLUMN}"), query)
}

/// Selects columns from a query's result. `MATERIALIZED` keeps the row order, and computes each value once.
fn select(columns: &str, query: &str) -> String {
    format!("WITH cached AS MATERIALIZED ({query}) SELECT {columns} FROM cached")
}
