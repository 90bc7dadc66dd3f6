//! Detects a pooler in transaction mode that accepts every login, and so can only be recognized by shared sessions.

use waljet_fault::Fault;

use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::text;

/// Returns whether the clients of an address share server processes.
///
/// A second client opens a transaction. A pooler either gives it the process that the first client has just used, or
/// gives the first client another one. PostgreSQL itself does neither.
pub(crate) async fn shares_sessions(first: &ControlConnection, connect: &ConnectOptions) -> Result<bool, Fault> {
    let process = async |control: &ControlConnection, begin: &str| {
        let row = control.row("look for a pooler", &format!("{begin}SELECT pg_backend_pid() AS pid")).await?;
        Ok::<_, Fault>(text(&row, "pid").to_owned())
    };
    let second = ControlConnection::log_in(connect).await?;
    let before = process(first, "").await?;
    let of_second = process(&second, "BEGIN; ").await?;
    let is_shared = of_second == before || process(first, "").await? != before;
    second.rows("look for a pooler", "ROLLBACK").await?;
    // A pooler that alternates between exactly two backends has given each client its own so far, so check again.
    Ok(is_shared || process(&second, "").await? != of_second)
}
