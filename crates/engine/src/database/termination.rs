//! Terminates the transactions of workers whose tasks were abandoned, so that their events can be given to others.

use waljet_fault::hint::command;
use waljet_fault::{INSUFFICIENT_PRIVILEGE, hint};
use waljet_schema::LOCK;

use crate::LOG;
use crate::sql::{Connection, SqlError};

/// Ends all transactions of the workers of a former owner.
pub(super) async fn end_former(tx: &mut dyn Connection, consumer: i32) -> Result<(), SqlError> {
    end_transactions(tx, &format!("classid = {LOCK} AND objid = {consumer}")).await
}

/// Terminates the sessions whose advisory locks match the SQL condition `locks`. Their age is not checked, because
/// PostgreSQL hides it for other roles.
pub(super) async fn end_transactions(tx: &mut dyn Connection, locks: &str) -> Result<(), SqlError> {
    let statements = format!(
        "SAVEPOINT running;
        SELECT count(pg_terminate_backend(pid)) FROM pg_locks
        WHERE locktype = 'advisory' AND objsubid = 2 AND mode = 'ShareLock' AND granted AND {locks}
            AND database = (SELECT oid FROM pg_database WHERE datname = current_database())"
    );
    match tx.rows(&statements, &[]).await {
        Ok(mut rows) => {
            let ended: u64 = rows.pop().ok_or_else(SqlError::unexpected)?.get(0)?;
            if ended > 0 {
                tracing::info!(target: LOG, ended, "terminated the transactions of worker tasks that were abandoned");
            }
            Ok(())
        }
        Err(error) if error.state.as_deref() == Some(INSUFFICIENT_PRIVILEGE) => {
            let hint = hint!(
                "grant the dispatcher's privileges: {}; only a superuser can end a superuser's transaction",
                command("init --consumer --dispatcher ROLE")
            );
            tracing::warn!(
                target: LOG,
                hint = %hint.printed(),
                "this role may not end a worker's transaction, so its events wait until the transaction times out"
            );
            tx.rows("ROLLBACK TO running", &[]).await.map(drop)
        }
        Err(error) => Err(error),
    }
}
