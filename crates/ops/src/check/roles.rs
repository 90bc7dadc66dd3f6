//! The checks about other roles than the one that has connected.

use waljet_fault::Check;
use waljet_postgres::check_access;
use waljet_relay::RelayOptions;

/// Names the roles that can read or write events. The other checks report a database that does not answer.
pub(super) async fn with_access(relay: &RelayOptions) -> Vec<Check> {
    let outboxes: Vec<_> = relay.tables().map(|(table, name)| (name.clone(), table.columns.payload.clone())).collect();
    check_access(&relay.source, &outboxes).await.unwrap_or_default()
}
