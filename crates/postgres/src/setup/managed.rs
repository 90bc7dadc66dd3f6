//! Recognizes a server that Patroni manages.

use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;

/// Returns whether Patroni has a session in the server. Every role can see the names of all sessions.
pub(crate) async fn has_patroni(control: &ControlConnection) -> Result<bool, Fault> {
    let sql =
        "SELECT 1 FROM pg_stat_activity WHERE application_name IN ('Patroni', 'Patroni heartbeat', 'Patroni restapi')";
    Ok(!control.rows("look for Patroni", sql).await?.is_empty())
}
