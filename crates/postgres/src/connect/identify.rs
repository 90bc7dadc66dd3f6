//! Reads a server's history: its system identifier and timeline. LSNs are comparable only within one history.
//!
//! `IDENTIFY_SYSTEM` on a replication connection is exact. Behind a pooler, or without the privilege, SQL is used.

use futures_util::future::BoxFuture;
use waljet_event::{History, Lsn};
use waljet_fault::{Action, Fault};

use super::commands;
use super::control_connection::ControlConnection;
use super::options::ConnectOptions;
use super::row::parsed;
use super::server_error::ServerError;
pub(crate) use super::wal_functions::TIMELINE;
use super::wal_functions::{FIRST_POSITION, WalFunctions};
use super::wire::Wire;

/// The system identifier, as SQL. `pg_control_system` returns it signed, so it is made unsigned modulo 2^64.
pub(crate) const SYSTEM_ID: &str =
    "(SELECT mod(system_identifier + 18446744073709551616, 18446744073709551616) FROM pg_control_system())";

/// Reads the cluster and the timeline of the server.
///
/// # Cancel safety
///
/// May be cancelled.
pub fn identify(connect: &ConnectOptions) -> BoxFuture<'_, Result<History, Fault>> {
    Box::pin(async move {
        let control = ControlConnection::connect(connect).await?;
        identify_at(connect, &control).await
    })
}

/// Like [`identify`], but opens a replication connection only if SQL is not enough. On a standby, SQL shows a new
/// timeline too late.
pub fn identify_preferring_sql(connect: &ConnectOptions) -> BoxFuture<'_, Result<History, Fault>> {
    Box::pin(async move {
        let control = ControlConnection::connect(connect).await?;
        if !control.standby
            && let Ok((history, _)) = identify_by_sql(&control, "pg_current_wal_lsn()").await
        {
            return Ok(history);
        }
        identify_at(connect, &control).await
    })
}

/// Reads the position at which a timeline of the server began.
pub fn timeline_start(connect: &ConnectOptions, timeline: u32) -> BoxFuture<'_, Result<Lsn, Fault>> {
    Box::pin(async move { Ok(switch_points(connect, timeline).await?.last().map_or(Lsn::ZERO, |(_, lsn)| *lsn)) })
}

/// Reads the ancestors of a timeline, each with the position at which the server left it.
pub fn switch_points(connect: &ConnectOptions, timeline: u32) -> BoxFuture<'_, Result<Vec<(u32, Lsn)>, Fault>> {
    Box::pin(async move {
        let control = ControlConnection::connect(connect).await?;
        let mut wire = Wire::connect(connect, &control.endpoint).await?;
        commands::switch_points(&mut wire, timeline).await
    })
}

/// Reads the server's system identifier and timeline, and its WAL insert position. Needs no replication connection.
pub fn last_position(connect: &ConnectOptions) -> BoxFuture<'_, Result<(History, Lsn), Fault>> {
    Box::pin(async move {
        identify_by_sql(&ControlConnection::connect(connect).await?, "pg_current_wal_insert_lsn()").await
    })
}

/// Reads where the WAL ends, without writing any. `None` on a standby, which may not have replayed everything yet, and
/// on a server that rejects the WAL functions.
pub fn primary_wal_end(connect: &ConnectOptions) -> BoxFuture<'_, Result<Option<Lsn>, Fault>> {
    Box::pin(async move {
        let control = ControlConnection::connect(connect).await?;
        if control.standby || control.wal != WalFunctions::Allowed {
            return Ok(None);
        }
        Ok(Some(identify_by_sql(&control, "pg_current_wal_insert_lsn()").await?.1))
    })
}

/// Like [`identify`], for the server of this control connection.
pub(crate) async fn identify_at(connect: &ConnectOptions, control: &ControlConnection) -> Result<History, Fault> {
    Ok(identify_with_end(connect, control).await?.0)
}

/// Like [`identify_at`], with the end of the WAL.
pub(crate) async fn identify_with_end(
    connect: &ConnectOptions,
    control: &ControlConnection,
) -> Result<(History, Lsn), Fault> {
    if !connect.pooled {
        match Wire::connect(connect, &control.endpoint).await {
            // The role of a read-only command may lack `REPLICATION`. Fall back to SQL.
            Err(fault) if connect.only_reads && fault.action == Action::Halt => {}
            wire => return commands::identify_system(&mut wire?).await.map(|system| (system.history, system.wal_end)),
        }
    }
    identify_by_sql(control, "pg_current_wal_lsn()").await
}

/// Reads the history and the end of the WAL with SQL. `end` is the function for that end, if the server allows it.
async fn identify_by_sql(control: &ControlConnection, end: &str) -> Result<(History, Lsn), Fault> {
    // Some servers, such as Aurora without logical replication, reject the WAL functions. `wal_functions` then supplies
    // a synthetic position, which is computed from transaction ids and the relay's own tables.
    let (timeline, end) = if control.standby {
        ("(pg_control_checkpoint()).timeline_id", "pg_last_wal_replay_lsn()")
    } else if control.wal == WalFunctions::Allowed {
        (control.wal.timeline(), end)
    } else {
        (TIMELINE, control.wal.position())
    };
    let sql = |end: &str| format!("SELECT {SYSTEM_ID} AS system, {timeline} AS timeline, {end} AS wal_end");
    let row = match control.row("identify the server", &sql(end)).await {
        // The relay's tables do not exist yet, or this role may not read them.
        Err(fault) if control.wal == WalFunctions::Refused && ServerError::has_sqlstate(&fault, "42") => {
            control.row("identify the server", &sql(FIRST_POSITION)).await?
        }
        row => row?,
    };
    Ok((History { system_id: parsed(&row, "system")?, timeline: parsed(&row, "timeline")? }, parsed(&row, "wal_end")?))
}
