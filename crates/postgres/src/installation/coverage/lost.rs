//! Records the tables that were dropped although the relay may not have published all their rows. No other table stops
//! for that, so `waljet status`, `wait` and `verify` report each until an operator deletes its record.

use tracing::error;
use waljet_fault::Fault;
use waljet_pipeline::error::POLL_ROWS;

use super::records::{TABLE, as_owner};
use crate::error::{PRIVILEGE, protocol};
use crate::options::SourceOptions;
use crate::sql::quote_literal;

/// The state of such a record. Its OID is 0, so no comparison sees it.
const LOST: &str = "lost";

/// Returns SQL for a table's name with its OID, from a row of the records. That of a former table begins in the same way.
pub(super) const NAME_WITH_OID: &str = "concat(outbox_name, ' (OID ', outbox, ')')";

/// Returns the statement that records tables as lost, and returns their names as JSON. `oids` is a query for their OIDs.
pub(crate) fn record_lost_sql(slot: &str, oids: &str) -> String {
    format!(
        "WITH added AS (INSERT INTO waljet.{TABLE} (slot, outbox_name, outbox, state) \
           SELECT slot, replace(split_part(outbox_name, ' (OID ', 1), '\"', '') || mark, 0, '{LOST}' \
           FROM ({oids}) gone (oid), concat(' (OID ', oid, ')') mark, waljet.{TABLE} \
           WHERE slot = {} AND (outbox = oid OR strpos(outbox_name, mark || ' until ') > 0) \
           ON CONFLICT DO NOTHING RETURNING outbox_name) \
         SELECT json_agg(outbox_name) AS names FROM added HAVING count(*) > 0",
        quote_literal(slot)
    )
}

/// Logs the result of [`record_lost_sql`].
pub(crate) fn log_lost(slot: &str, names: Option<&str>) -> Result<(), Fault> {
    for fault in faults(slot, names)? {
        let hint = fault.printed_hint().map(tracing::field::display);
        error!(code = %fault.code, error = fault.message, hint, "events may be lost");
    }
    Ok(())
}

/// Returns a fault for each table that is recorded as lost.
///
/// # Errors
///
/// The role may not read the records, or any fault of the connection.
pub async fn lost_tables(source: &SourceOptions) -> Result<Vec<Fault>, Fault> {
    let control = source.connect.acquire().await?;
    let sql = format!(
        "SELECT json_agg(outbox_name ORDER BY outbox_name) FROM waljet.{TABLE} WHERE slot = {} AND state = '{LOST}'",
        quote_literal(&source.slot)
    );
    let names = as_owner(&control, &sql).await?;
    control.keep_open();
    faults(&source.slot, names.as_deref())
}

/// Returns whether a polled table was dropped with unread rows, and no relay has noticed that yet. Call this before
/// [`lost_tables`], since a relay may record the table in between. Only a role that may poll can tell.
///
/// # Errors
///
/// Any fault of the connection.
pub async fn has_unrecorded_loss(source: &SourceOptions) -> Result<bool, Fault> {
    let control = source.connect.acquire().await?;
    let sql = format!(
        "SELECT 1 FROM waljet.checkpoint c, unnest(c.tables::oid[]) listed (oid) WHERE slot = {} \
         AND NOT EXISTS (SELECT FROM pg_class WHERE oid = listed.oid) AND EXISTS (SELECT FROM waljet.commit_order \
           WHERE outbox = listed.oid AND NOT pg_visible_in_snapshot(xid, c.snapshot::pg_snapshot)) LIMIT 1",
        quote_literal(&source.slot)
    );
    match control.value_as_owner("look for rows of dropped tables", &["checkpoint", "commit_order"], &sql).await {
        Err(fault) if fault.code == PRIVILEGE => Ok(false),
        found => found.inspect(|_| control.keep_open()).map(|found| found.is_some()),
    }
}

fn faults(slot: &str, names: Option<&str>) -> Result<Vec<Fault>, Fault> {
    let names: Vec<String> = serde_json::from_str(names.unwrap_or("[]")).map_err(protocol)?;
    let fault = |name: &String| {
        Fault::new(POLL_ROWS, format!("table {name} was dropped with rows that may not have been published")).hint(format!(
            "if their events matter, write them again from your own tables or a backup; then clear this report: DELETE FROM \
             waljet.{TABLE} WHERE slot = {} AND outbox_name = {};",
            quote_literal(slot),
            quote_literal(name)
        ))
    };
    Ok(names.iter().map(fault).collect())
}
