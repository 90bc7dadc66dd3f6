//! Looks at what a slot has not sent yet, without advancing the slot.
//!
//! It peeks with `pg_logical_slot_peek_binary_changes`, and lets the server evaluate the `pgoutput` messages.

use futures_util::future::BoxFuture;
use waljet_event::Lsn;
use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::parsed;
use crate::options::SourceOptions;
use crate::sql::{quote_ident, quote_literal};
use crate::store::checkpoint::{CHECKPOINT_TABLE, IS_ONLY_RELAY};

/// Counts the events of the transactions that end after `stored`, and not after `up_to`: inserts into an outbox table,
/// and logical messages with the configured prefix.
///
/// # Errors
///
/// Another session is reading the slot, its WAL is lost, or decoding exceeds the statement timeout.
pub fn unread_events<'a>(
    options: &'a SourceOptions,
    message_prefix: Option<&'a str>,
    stored: Lsn,
    up_to: Option<Lsn>,
) -> BoxFuture<'a, Result<u64, Fault>> {
    Box::pin(async move {
        let tables = format!("SELECT oidsend(oid) FROM {} listed", options.listed());
        // In `pgoutput`, an insert begins with `I` (73) and the OID of the table, which `oidsend` encodes in the same
        // way. A logical message begins with `M` (77), 9 bytes of flags and LSN, and its zero-terminated prefix.
        let is_row = format!("get_byte(data, 0) = 73 AND substr(data, 2, 4) = ANY (ARRAY({tables}))");
        let is_message = message_prefix.map_or_else(
            || "false".to_owned(),
            |prefix| {
                let bytes = format!("convert_to({}, 'UTF8') || decode('00', 'hex')", quote_literal(prefix));
                format!("get_byte(data, 0) = 77 AND substr(data, 11, {}) = {bytes}", prefix.len() + 1)
            },
        );
        // Count per transaction, whose highest LSN is its end, and then add up the transactions after `stored`.
        let sql = format!(
            "SELECT coalesce(sum(events), 0) AS events FROM ( \
               SELECT count(*) FILTER (WHERE {is_row} OR {is_message}) AS events, max(lsn) AS end_lsn \
               FROM {} GROUP BY xid::text) transactions WHERE end_lsn > '{stored}'",
            changes(options, up_to)
        );
        let control = ControlConnection::connect(&options.connect).await?;
        parsed(&control.row(&format!("count the events in slot {:?}", options.slot), &sql).await?, "events")
    })
}

/// Returns whether the slot passes `commit_lsn` without sending a transaction that commits there. `None` if the server
/// has not restarted since the checkpoint, as it does for any restore, or if the commit may be another relay's.
///
/// # Errors
///
/// The same as for [`unread_events`].
pub fn lacks_commit(options: &SourceOptions, commit_lsn: Lsn) -> BoxFuture<'_, Result<Option<bool>, Fault>> {
    Box::pin(async move {
        // A transaction begins with `B` (66) and the LSN of its commit.
        let sql = format!(
            "SELECT count(*) FILTER (WHERE get_byte(data, 0) = 66 AND substr(data, 2, 8) = pg_lsn_send('{commit_lsn}')) \
             AS commits FROM {}",
            changes(options, Some(Lsn(commit_lsn.0 + 1)))
        );
        let may_be_restored = format!(
            "SELECT FROM {CHECKPOINT_TABLE} own WHERE slot = {} AND updated_at < pg_postmaster_start_time() \
             AND {IS_ONLY_RELAY}",
            quote_literal(&options.slot)
        );
        let control = ControlConnection::connect(&options.connect).await?;
        if control.rows("read when the server started", &may_be_restored).await?.is_empty() {
            return Ok(None);
        }
        let row = control.row(&format!("look for a commit in slot {:?}", options.slot), &sql).await?;
        Ok(Some(parsed::<u64>(&row, "commits")? == 0))
    })
}

fn changes(options: &SourceOptions, up_to: Option<Lsn>) -> String {
    format!(
        "pg_logical_slot_peek_binary_changes({}, {}, NULL, 'proto_version', '1', 'messages', 'true', \
         'publication_names', {})",
        quote_literal(&options.slot),
        up_to.map_or_else(|| "NULL".to_owned(), |lsn| format!("'{lsn}'")),
        quote_literal(&quote_ident(&options.publication))
    )
}
