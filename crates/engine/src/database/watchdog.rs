//! A server-side watchdog that terminates the transactions of a frozen owner (the one process that runs a consumer),
//! for cases in which its successor lacks the privilege.
//!
//! A login role may terminate only its own sessions, and credentials are often rotated with two login roles in one
//! group. So the owner runs a loop on the server, which terminates the owner's transactions when its lease expires.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::sleep;
use waljet_schema::LOCK;

use super::OwnerToken;
use crate::LOG;
use crate::rules::LEASE;
use crate::sql::{Pool, SqlError};

/// The delay before the loop is restarted after it has ended or failed.
const RESTART_DELAY: Duration = Duration::from_secs(3);

/// Returns a row if the login role is a member of a group. Other roles do not need the watchdog, or its extra
/// connection.
const IN_GROUP: &str = "SELECT 1 FROM pg_auth_members m JOIN pg_roles r ON r.oid = m.member
    WHERE r.rolname = session_user AND NOT r.rolsuper";

/// Keeps the watchdog running. Never returns; drop the future when the ownership ends.
pub(crate) async fn run(pool: Arc<dyn Pool>, owned: OwnerToken) {
    loop {
        match watch(&*pool, owned).await {
            Ok(false) => std::future::pending().await,
            Ok(true) => {}
            Err(error) => {
                tracing::debug!(target: LOG, %error, "the watchdog query for this owner has failed; retrying");
            }
        }
        sleep(RESTART_DELAY).await;
    }
}

/// Runs the loop once. Returns false if no watchdog is needed.
async fn watch(pool: &dyn Pool, OwnerToken { consumer, epoch, .. }: OwnerToken) -> Result<bool, SqlError> {
    let mut connection = pool.dedicated().await?;
    if connection.rows(IN_GROUP, &[]).await?.is_empty() {
        return Ok(false);
    }
    let lease = LEASE.as_secs();
    // Each second, the loop reads the owner's lease. It exits if the owner was replaced or has released the consumer.
    // If the lease has expired, it switches back to the login role, and terminates that role's sessions which hold the
    // consumer's advisory lock: these are the open transactions of the owner and its handlers.
    //
    // The loop commits in each round, so that it does not hold back vacuum.
    let statement = format!(
        "DO $$ DECLARE is_over boolean; BEGIN LOOP
            PERFORM pg_sleep(1);
            COMMIT;
            SELECT p.seen_at < clock_timestamp() - interval '{lease} s' INTO is_over
            FROM waljet.consumer c JOIN waljet.consumer_position p ON p.consumer = c.id
            WHERE c.id = {consumer} AND c.epoch = current_setting('waljet.epoch')::bigint AND p.backend IS NOT NULL;
            EXIT WHEN NOT FOUND;
            IF is_over THEN
                PERFORM set_config('role', 'none', true);
                PERFORM pg_terminate_backend(l.pid) FROM pg_locks l JOIN pg_stat_activity a USING (pid)
                WHERE l.locktype = 'advisory' AND l.classid = {LOCK} AND l.objid = {consumer} AND l.objsubid = 2
                  AND l.granted AND l.mode = 'ShareLock' AND a.datname = current_database()
                  AND a.usename = session_user;
                EXIT;
            END IF;
            COMMIT;
        END LOOP; END $$"
    );
    // The epoch is passed as a setting. As a literal in the block, it would give each takeover its own entry in
    // `pg_stat_statements`.
    let settings = format!("SET statement_timeout = 0; SELECT set_config('waljet.epoch', '{epoch}', false)");
    connection.rows(&settings, &[]).await?;
    connection.rows(&statement, &[]).await.map(|_| true)
}
