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
    let backend_pid = async |control: &ControlConnection, begin: &str| {
        let row = control.row("look for a pooler", &format!("{begin}SELECT pg_backend_pid() AS pid")).await?;
        Ok::<_, Fault>(text(&row, "pid").to_owned())
    };
    let second = ControlConnection::log_in(connect).await?;
    let first_pid = backend_pid(first, "").await?;
    let second_pid = backend_pid(&second, "BEGIN; ").await?;
    let is_shared = second_pid == first_pid || backend_pid(first, "").await? != first_pid;
    second.rows("look for a pooler", "ROLLBACK").await?;
    // A pooler that alternates between exactly two backends has given each client its own so far, so check again.
    Ok(is_shared || backend_pid(&second, "").await? != second_pid)
}
