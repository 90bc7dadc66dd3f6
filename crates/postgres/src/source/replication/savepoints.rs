//! Checks with `pg_xact_status` whether the subtransactions (savepoints) of a streamed transaction were committed.
//!
//! The server streams a large transaction before its commit, and does not reliably report which savepoints were rolled
//! back. So the relay asks before it publishes the transaction's events. If the answer is negative or missing, the
//! relay reads the transaction again without streaming, which is called a *fallback*.
//!
//! A rollback is in the commit log before the transaction writes its commit record. So once Stream Commit has arrived,
//! a subtransaction that is `in progress` is committed, too. It is only not visible yet, for example because the commit
//! waits for a synchronous standby.

use std::collections::BTreeSet;

use tokio::task::JoinSet;
use waljet_pgoutput::Xid;

use crate::connect::row::flag;
use crate::source::replication::in_progress::FallbackReason;
use crate::source::replication::walsender::Walsender;
use crate::sql::quote_literal;

const NO_RESPONSE: FallbackReason = "the server did not say whether its savepoints were committed";

/// A running status query. It runs in its own task, because a response that a paused relay does not read could block
/// the shared control connection.
#[derive(Debug)]
pub(crate) struct SavepointCheck(JoinSet<Result<(), FallbackReason>>);

impl SavepointCheck {
    /// Asks about subtransactions of a transaction whose commit `walsender` has sent.
    pub(crate) fn start(walsender: Option<Walsender>, subxids: BTreeSet<Xid>) -> Self {
        let mut task = JoinSet::new();
        task.spawn(async move { check_committed(&walsender.ok_or(NO_RESPONSE)?, &subxids).await });
        Self(task)
    }

    /// Waits for the response, and succeeds if all of the subtransactions are committed.
    ///
    /// # Cancel safety
    ///
    /// After a cancelled call, the next call gets the response.
    pub(crate) async fn wait_for_result(&mut self) -> Result<(), FallbackReason> {
        self.0.join_next().await.and_then(Result::ok).unwrap_or(Err(NO_RESPONSE))
    }
}

async fn check_committed(walsender: &Walsender, subxids: &BTreeSet<Xid>) -> Result<(), FallbackReason> {
    let (control, started) = walsender.control.current().zip(walsender.server_started()).ok_or(NO_RESPONSE)?;
    let row = control.row("read the status of savepoints", &query(&started, subxids)).await.map_err(|fault| {
        tracing::warn!(code = %fault.code, error = fault.summary(), "could not call pg_xact_status");
        NO_RESPONSE
    })?;
    // Only the same server can answer: a lagging standby may not have seen the rollback, and a promoted one reuses the
    // ids for other transactions.
    if !flag(&row, "is_same_server") {
        return Err("the query for the status of its savepoints reached a different server");
    }
    if flag(&row, "are_committed") { Ok(()) } else { Err("one of its savepoints is not committed") }
}

/// Returns the status query. The stream has only the low 32 bits of an id. The slot's `catalog_xmin` keeps the id
/// within 2^31 of the snapshot's `xmax`, on either side, so their difference as a signed 32-bit number gives the whole
/// id.
///
/// The same statement identifies the server, because a pooler may send each statement to another one.
fn query(server_started: &str, subxids: &BTreeSet<Xid>) -> String {
    format!(
        "SELECT pg_postmaster_start_time() = {started} AS is_same_server, \
         bool_and(coalesce(status IN ('committed', 'in progress'), false)) AS are_committed \
         FROM CAST(pg_snapshot_xmax(pg_current_snapshot())::text AS bigint) AS recent, \
         unnest('{{{subxids}}}'::bigint[]) AS subxid, \
         pg_xact_status((recent + (subxid - recent)::bit(32)::integer)::text::xid8) AS status",
        started = quote_literal(server_started),
        subxids = Vec::from_iter(subxids.iter().map(Xid::to_string)).join(","),
    )
}
