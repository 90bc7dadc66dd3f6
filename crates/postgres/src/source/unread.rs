//! Counts the events in a slot that the relay has not published, without advancing the slot.
//!
//! It peeks at the slot with `pg_logical_slot_peek_binary_changes`, and lets the server count the `pgoutput` messages
//! that are events: inserts into an outbox table, and logical messages with the configured prefix.

use futures_util::future::BoxFuture;
use waljet_event::Lsn;
use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;
use crate::connect::row::parsed;
use crate::options::SourceOptions;
use crate::sql::{quote_ident, quote_literal};

/// Counts the events of the transactions that end after `stored`, and not after `up_to`.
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
        let tables: Vec<String> = options.tables.iter().map(|table| format!("oidsend({})", table.name.oid())).collect();
        // In `pgoutput`, an insert begins with `I` (73) and the OID of the table, which `oidsend` encodes in the same
        // way. A logical message begins with `M` (77), 9 bytes of flags and LSN, and its zero-terminated prefix.
        let is_row =
            format!("get_byte(data, 0) = 73 AND substr(data, 2, 4) = ANY (ARRAY[{}]::bytea[])", tables.join(", "));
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
               FROM pg_logical_slot_peek_binary_changes({}, {}, NULL, 'proto_version', '1', 'messages', 'true', \
                 'publication_names', {}) GROUP BY xid::text) transactions WHERE end_lsn > '{stored}'",
            quote_literal(&options.slot),
            up_to.map_or_else(|| "NULL".to_owned(), |lsn| format!("'{lsn}'")),
            quote_literal(&quote_ident(&options.publication))
        );
        let control = ControlConnection::connect(&options.connect).await?;
        parsed(&control.row(&format!("count the events in slot {:?}", options.slot), &sql).await?, "events")
    })
}
