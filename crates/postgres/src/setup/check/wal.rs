//! Finds what keeps WAL on the server, besides the relay's own slot.

use std::time::Duration;

use waljet_fault::{Check, Fault};
use waljet_pipeline::error::DROP_SLOT_WARNING;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::text;
use crate::options::SourceOptions;
use crate::setup::held_back;
use crate::setup::held_back::OldTransaction;
use crate::sql::quote_literal;

/// A transaction that has been prepared for longer than this was probably forgotten.
const PREPARED_AGE_THRESHOLD: Duration = Duration::from_secs(1);
/// A session whose transaction has been open for longer than this probably hangs.
const OPEN_AGE_THRESHOLD: Duration = Duration::from_secs(3600);

pub(super) async fn check(control: &ControlConnection, options: &SourceOptions) -> Result<Vec<Check>, Fault> {
    let mut checks = transactions(control).await?;
    checks.extend(slots(control, &options.slot).await?);
    Ok(checks)
}

/// A slot keeps WAL from the start of the oldest open transaction, and no new slot can be created before that
/// transaction ends.
async fn transactions(control: &ControlConnection) -> Result<Vec<Check>, Fault> {
    let old = held_back::old_transactions(control, PREPARED_AGE_THRESHOLD, OPEN_AGE_THRESHOLD).await?;
    let each = old.iter().map(|OldTransaction { gid, pid, origin, age, .. }| {
        let (what, hint) = match gid {
            Some(gid) => {
                let name = quote_literal(gid);
                (
                    format!("transaction {gid:?} has been prepared for {age}"),
                    format!("in database {origin:?}: COMMIT PREPARED {name}; or ROLLBACK PREPARED {name};"),
                )
            }
            None => (
                format!("a transaction of pid {pid} has been open for {age}"),
                format!("SELECT pg_terminate_backend({pid});"),
            ),
        };
        let what = format!("{what}: the server keeps all WAL since then, and cannot create a slot");
        Check::warning("open transactions", what, hint)
    });
    Ok(each.collect())
}

/// Finds slots that nobody reads, for example the slot of an earlier relay.
async fn slots(control: &ControlConnection, ours: &str) -> Result<Vec<Check>, Fault> {
    let sql = format!(
        "SELECT s.slot_name AS name, \
         pg_wal_lsn_diff(CASE WHEN pg_is_in_recovery() THEN pg_last_wal_replay_lsn() ELSE pg_current_wal_lsn() END, \
           s.restart_lsn)::bigint AS bytes FROM pg_replication_slots s WHERE s.plugin = 'pgoutput' \
         AND s.database = current_database() AND NOT s.active AND NOT s.temporary AND s.slot_name <> {} \
         AND s.restart_lsn IS NOT NULL AND to_jsonb(s)->>'synced' IS DISTINCT FROM 'true' ORDER BY 1",
        quote_literal(ours)
    );
    let rows = control.rows("look for slots that nobody reads", &sql).await?;
    let each = rows.iter().map(|row| {
        let (name, bytes) = (text(row, "name"), text(row, "bytes"));
        Check::warning(
            "other slots",
            format!("nobody reads slot {name:?}, and the server keeps {bytes} bytes of WAL for it"),
            format!(
                "if you are sure that it is obsolete ({DROP_SLOT_WARNING}): SELECT pg_drop_replication_slot({});",
                quote_literal(name)
            ),
        )
    });
    Ok(each.collect())
}
