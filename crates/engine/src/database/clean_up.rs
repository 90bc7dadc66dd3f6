//! The advisory lock that keeps the relay's cleanup (its periodic removal of old events, in *rounds*) from removing the
//! events at which a consumer is about to start.

use waljet_schema::journal::clean_up_key;

use crate::sql::{Connection, SqlError, base64};

/// Returns an SQL condition that is true if no cleanup round is running. In that case, no round begins until the
/// transaction ends. `stream` is an SQL expression for the name of the stream.
pub(super) fn is_between_rounds(stream: &str) -> String {
    format!("pg_try_advisory_xact_lock_shared({})", clean_up_key(stream))
}

/// Blocks the cleanup until the transaction ends. Returns false if a cleanup round is already running.
pub(crate) async fn block_cleanup(tx: &mut dyn Connection, stream: &str) -> Result<bool, SqlError> {
    let condition = is_between_rounds(&format!("convert_from(decode('{}', 'base64'), 'UTF8')", base64(stream)));
    Ok(!tx.rows(&format!("SELECT '' WHERE {condition}"), &[]).await?.is_empty())
}
