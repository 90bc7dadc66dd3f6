//! Reads, creates, advances and drops logical replication slots, for the relay and for `waljet slot`.
//!
//! The public functions connect by themselves. Those ending in `_with` use an open connection.

pub(crate) mod creation;
mod state;
pub mod waits;

use std::time::{Duration, Instant};

use futures_util::future::BoxFuture;
use tokio::time::sleep;
use waljet_event::Lsn;
use waljet_fault::Remedy::{CatchUp, Init};
use waljet_fault::{Action, Fault, hint};

use self::creation::Creation;
pub use self::creation::{DEFAULT_CREATE_TIMEOUT, LONG_CREATE_TIMEOUT};
pub use self::state::SlotState;
pub(crate) use self::state::{named, packed, select};
use crate::connect::control_connection::ControlConnection;
use crate::connect::keepalives::CANCEL_WITHOUT_CLIENT;
use crate::connect::lazy_connection::LazyConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, optional, parsed, text};
use crate::error;
use crate::error::{SLOT_ACTIVE, SLOT_ADVANCE, SLOT_MISSING, SLOT_NAME, UNSUPPORTED};
use crate::setup::held_back;
use crate::setup::held_back::WalHolder;
use crate::setup::managed::has_patroni;
use crate::sql::{quote_ident, quote_literal};

/// How long creating a slot on a standby may take. It needs up to two reports of the primary's open transactions, and a
/// busy primary writes one every 15 s.
const STANDBY_CREATE_TIMEOUT: Duration = Duration::from_secs(35);

/// The result of moving a slot forward.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Advanced {
    /// The position before.
    pub from: Lsn,
    /// The position now. The server does not send events between the two any more.
    pub to: Lsn,
}

/// Checks that PostgreSQL accepts a name for a slot.
///
/// # Errors
///
/// The name is empty or too long, or contains another character.
pub(crate) fn validate_name(name: &str) -> Result<(), Fault> {
    let allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    if (1..=63).contains(&name.len()) && name.bytes().all(allowed) {
        return Ok(());
    }
    let message = format!("expected a slot name of 1 to 63 lower-case letters, digits and underscores, found {name:?}");
    Err(Fault::new(SLOT_NAME, message).hint("correct postgres.slot"))
}

/// Reads one slot.
pub fn show<'a>(options: &'a ConnectOptions, name: &'a str) -> BoxFuture<'a, Result<Option<SlotState>, Fault>> {
    Box::pin(async move {
        let connection = LazyConnection::common_for_reading(options);
        let control = connection.acquire(ControlConnection::connect(options)).await?;
        read(&control, name).await.inspect(|_| control.keep_open())
    })
}

/// Returns whether a transaction was ever decoded from a slot. The server forgets this when it crashes.
pub fn was_read<'a>(options: &'a ConnectOptions, name: &'a str) -> BoxFuture<'a, Result<bool, Fault>> {
    Box::pin(async move {
        let name = quote_literal(name);
        let sql =
            format!("SELECT total_txns FROM pg_stat_replication_slots WHERE slot_name = {name} AND total_txns > 0");
        Ok(!ControlConnection::connect(options).await?.rows("read the statistics of the slot", &sql).await?.is_empty())
    })
}

/// Reads all slots of the server.
pub fn list(options: &ConnectOptions) -> BoxFuture<'_, Result<Vec<SlotState>, Fault>> {
    Box::pin(async move {
        let rows = ControlConnection::connect(options).await?.rows("read the slots", &select("true")).await?;
        Ok(rows.iter().map(SlotState::from_row).collect())
    })
}

/// Reads what keeps WAL on the server, besides the reader of a slot: old transactions, and slots that nobody reads.
pub fn held_back<'a>(options: &'a ConnectOptions, name: &'a str) -> BoxFuture<'a, Result<Vec<WalHolder>, Fault>> {
    Box::pin(async move { held_back::read(&ControlConnection::connect(options).await?, name).await })
}

pub(crate) async fn read(control: &ControlConnection, name: &str) -> Result<Option<SlotState>, Fault> {
    let rows = control.rows(&format!("read slot {name:?}"), &select(&named(name))).await?;
    Ok(rows.first().map(SlotState::from_row))
}

/// Like [`read`], but waits while another session creates the slot: it disappears again if that attempt is cancelled.
pub(crate) async fn read_created(
    control: &ControlConnection,
    name: &str,
    limit: Duration,
) -> Result<Option<SlotState>, Fault> {
    let (began, mut wait) = (Instant::now(), waits::Wait::default());
    loop {
        let state = read(control, name).await?;
        let Some(fault) = unfinished(control, state.as_ref()).await else { return Ok(state) };
        if began.elapsed() >= limit {
            return Err(fault);
        }
        wait.report(fault);
        sleep(TAKEOVER_INTERVAL).await;
    }
}

/// If a session is still creating the slot, returns a fault that names the transaction it waits for.
pub(crate) async fn unfinished(control: &ControlConnection, state: Option<&SlotState>) -> Option<Fault> {
    let state = state.filter(|state| state.plugin.is_some() && state.confirmed_flush.is_none())?;
    let pid = state.active_pid?;
    let what = format!("pid {pid} is creating slot {:?}", state.name);
    Some(creation::blocked(control, &what, creation::find_blocker(control, pid).await.as_ref()))
}

/// Creates a `pgoutput` slot. Waits for older transactions, at most for `wait`.
///
/// # Errors
///
/// The slot already exists, or an older transaction did not end. The fault names this transaction, and no slot is
/// created.
pub fn create<'a>(
    options: &'a ConnectOptions,
    name: &'a str,
    failover: Failover,
    wait: Duration,
) -> BoxFuture<'a, Result<SlotState, Fault>> {
    Box::pin(async move {
        validate_name(name)?;
        let control = ControlConnection::connect(options).await?;
        create_with(&control, options, name, failover, wait).await
    })
}

/// Returns, as SQL, the key of the advisory lock for a catch-up, which replaces a lost slot.
pub(crate) fn catch_up_key(name: &str) -> String {
    format!("hashtextextended({}, 0)", quote_literal(&format!("catch-up of slot {name}")))
}

/// Whether a slot is copied to standbys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failover {
    /// The slot is not copied, unless the server is set up to hold events back until a standby has them.
    Off,
    /// Standbys copy it (PostgreSQL 17 and later).
    On,
}

impl Failover {
    /// Returns what a new slot needs on this server. `synchronized_standby_slots` applies only to failover slots, so
    /// with another slot, the relay would publish commits that a failover loses. Patroni copies slots itself, and does
    /// not advance a failover slot. A standby cannot have one.
    async fn on(self, control: &ControlConnection) -> Result<Self, Fault> {
        if self == Self::On || control.version < 170_000 || control.standby {
            return Ok(self);
        }
        let sql = "SELECT WHERE current_setting('synchronized_standby_slots') <> ''";
        let is_set = !control.rows("read synchronized_standby_slots", sql).await?.is_empty();
        Ok(if is_set && !has_patroni(control).await? { Self::On } else { Self::Off })
    }
}

pub(crate) async fn create_with(
    control: &ControlConnection,
    options: &ConnectOptions,
    name: &str,
    failover: Failover,
    wait: Duration,
) -> Result<SlotState, Fault> {
    if failover == Failover::On && control.version < 170_000 {
        let message = format!("failover slots need PostgreSQL 17, found {}", control.version_text);
        return Err(Fault::new(UNSUPPORTED, message).hint("create the slot without failover, or upgrade PostgreSQL"));
    }
    let failover = failover.on(control).await?;
    let context = format!("create slot {name:?}");
    let pid = parsed(&control.row("read the session's pid", "SELECT pg_backend_pid() AS pid").await?, "pid")?;
    let wait = if control.standby { STANDBY_CREATE_TIMEOUT } else { wait };
    let millis = wait.as_millis().max(1).to_string();
    // Ask the server to cancel the creation if this client goes away. Do so only on a direct connection, which
    // `has_keepalives` indicates: behind a pooler, the setting would stay for the next client. A server on Windows
    // rejects the setting, so an error is ignored.
    if control.has_keepalives {
        control.rows(&context, CANCEL_WITHOUT_CLIENT).await.ok();
    }
    // Set the time limits in a request of their own, because they only apply from the next request on.
    control.set(&[("statement_timeout", &millis), ("lock_timeout", &millis)]).await?;
    let sql = create_statement(name, failover);
    let request = control.rows_within(&context, &sql, wait + Duration::from_secs(5));
    let created = Creation { options, control, pid, context: &context }.run(request).await;
    control.reset().await?;
    created.map_err(|fault| Fault { action: Action::Halt, ..fault })?;
    read(control, name).await?.ok_or_else(|| missing(name))
}

/// How long a slot exists.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SlotLifetime {
    /// Until somebody drops it. It has this name.
    Kept(String, Failover),
    /// Until the end of its session.
    Temporary,
}

/// Returns the replication command that creates a slot and exports a snapshot of the transactions before it.
pub(crate) async fn export_command(slot: &SlotLifetime, control: &ControlConnection) -> Result<String, Fault> {
    let (name, failover) = match slot {
        SlotLifetime::Kept(name, failover) => (quote_ident(name), failover.on(control).await?),
        SlotLifetime::Temporary => (format!("{} TEMPORARY", temporary_name("catch_up")), Failover::Off),
    };
    Ok(match failover {
        Failover::On => format!("CREATE_REPLICATION_SLOT {name} LOGICAL pgoutput (SNAPSHOT 'export', FAILOVER true)"),
        Failover::Off if control.version >= 150_000 => {
            format!("CREATE_REPLICATION_SLOT {name} LOGICAL pgoutput (SNAPSHOT 'export')")
        }
        Failover::Off => format!("CREATE_REPLICATION_SLOT {name} LOGICAL pgoutput EXPORT_SNAPSHOT"),
    })
}

/// The number of random letters in the name of a temporary slot.
const NAME_LETTERS: usize = 12;

/// Returns a new name for a temporary slot.
pub(crate) fn temporary_name(purpose: &str) -> String {
    let letters = std::iter::repeat_with(fastrand::lowercase).take(NAME_LETTERS);
    format!("waljet_{purpose}_{}", letters.collect::<String>())
}

/// Returns the statement that creates a slot.
pub(crate) fn create_statement(name: &str, failover: Failover) -> String {
    let more = if failover == Failover::On { ", failover => true" } else { "" };
    format!("SELECT pg_create_logical_replication_slot({}, 'pgoutput', false, false{more})", quote_literal(name))
}

/// Drops a slot.
///
/// # Errors
///
/// The slot does not exist, or a session reads it. The fault names this session.
pub fn drop<'a>(options: &'a ConnectOptions, name: &'a str) -> BoxFuture<'a, Result<(), Fault>> {
    Box::pin(async move { drop_with(&ControlConnection::connect(options).await?, name).await })
}

pub(crate) async fn drop_with(control: &ControlConnection, name: &str) -> Result<(), Fault> {
    let state = read(control, name).await?.ok_or_else(|| missing(name))?;
    if let Some(pid) = state.active_pid {
        return Err(active(control, name, pid, Action::Halt).await);
    }
    let sql = format!("SELECT pg_drop_replication_slot({})", quote_literal(name));
    control.rows(&format!("drop slot {name:?}"), &sql).await.map(|_| ())
}

/// Moves a slot's confirmed position forward. The server does not send earlier transactions any more.
///
/// # Errors
///
/// The slot does not exist, a session reads it, or its position is already after `to`.
pub fn advance<'a>(options: &'a ConnectOptions, name: &'a str, to: Lsn) -> BoxFuture<'a, Result<Advanced, Fault>> {
    Box::pin(async move { advance_with(&ControlConnection::connect(options).await?, name, to).await })
}

pub(crate) async fn advance_with(control: &ControlConnection, name: &str, to: Lsn) -> Result<Advanced, Fault> {
    let state = read(control, name).await?.ok_or_else(|| missing(name))?;
    let from = state.confirmed_flush.unwrap_or(Lsn::ZERO);
    if let Some(pid) = state.active_pid {
        return Err(active(control, name, pid, Action::Halt).await);
    }
    if to < from {
        let message = format!("slot {name:?} cannot be moved back from {from} to {to}");
        return Err(Fault::new(SLOT_ADVANCE, message)
            .hint("choose a position after the current one; a slot cannot send confirmed events again"));
    }
    let sql = format!("SELECT end_lsn FROM pg_replication_slot_advance({}, '{to}')", quote_literal(name));
    // This can take long, because the server reads all WAL up to the new position.
    control.set(&[("statement_timeout", "0")]).await?;
    let rows = control.rows_within(&format!("advance slot {name:?}"), &sql, ADVANCE_TIMEOUT).await?;
    let row = rows.first().ok_or_else(|| error::protocol("it sent no row when a slot was advanced"))?;
    let to = text(row, "end_lsn").parse().map_err(error::protocol)?;
    Ok(Advanced { from, to })
}

/// How long moving a slot may take.
const ADVANCE_TIMEOUT: Duration = Duration::from_secs(3600);

/// How often a relay that waits for the slot tries again. Short, so that it takes over soon.
const TAKEOVER_INTERVAL: Duration = Duration::from_millis(500);

/// Returns the fault for a slot that another session reads.
pub(crate) async fn active(control: &ControlConnection, name: &str, pid: i32, action: Action) -> Fault {
    read_by(control, name, pid, action).await.0
}

/// Like [`active`], and also returns whether that session has the name of a relay.
pub(crate) async fn read_by(control: &ControlConnection, name: &str, pid: i32, action: Action) -> (Fault, bool) {
    let sql = format!(
        "SELECT {} AS name, application_name = current_setting('application_name') AS is_relay \
         FROM pg_stat_replication reader WHERE pid = {pid}",
        waits::session_name("reader.pid")
    );
    let row = control.rows("read who uses the slot", &sql).await.ok().and_then(|rows| rows.into_iter().next());
    let who = row.as_ref().and_then(|row| optional(row, "name")).unwrap_or_else(|| format!("pid {pid}"));
    let is_relay = row.is_some_and(|row| flag(&row, "is_relay"));
    let hint = if action == Action::Retry && is_relay {
        "this relay waits as a standby; unless it has logged another error, it takes over when the other one stops"
            .to_owned()
    } else {
        // The hint says to repeat the call, because a walsender whose socket is full survives the first
        // `pg_terminate_backend`, and then ignores `wal_sender_timeout`.
        format!("stop that reader, or repeat this until the slot is free: SELECT pg_terminate_backend({pid});")
    };
    let fault = Fault::acting(SLOT_ACTIVE, action, format!("slot {name:?} is read by {who}"));
    (fault.hint(hint).retry_within(TAKEOVER_INTERVAL), is_relay)
}

/// Returns the fault for a slot that does not exist.
pub(crate) fn missing(name: &str) -> Fault {
    Fault::new(SLOT_MISSING, format!("slot {name:?} does not exist")).hint(hint!(
        "if the relay has run before, {} publishes the missing events from the table; if the slot never \
         existed, {} creates it",
        CatchUp,
        Init
    ))
}

/// Waits until nobody reads the slot, at most until `deadline`.
pub(crate) async fn released(control: &ControlConnection, name: &str, deadline: Instant) -> Result<SlotState, Fault> {
    loop {
        let state = read(control, name).await?.ok_or_else(|| missing(name))?;
        if state.active_pid.is_none() || Instant::now() >= deadline {
            return Ok(state);
        }
        sleep(Duration::from_millis(50)).await;
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a missing fault fails the test")]
mod tests {
    use super::*;

    #[test]
    fn names_that_postgresql_would_refuse_are_refused_before() {
        assert!(validate_name("relay_1").is_ok());
        for name in ["", "Relay", "a-b", "a b", &"x".repeat(64)] {
            assert_eq!(validate_name(name).unwrap_err().code, SLOT_NAME, "{name:?}");
        }
    }
}
