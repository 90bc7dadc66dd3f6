//! Creates a slot and reports what blocks it. A new slot waits for all older transactions on the server, including
//! those in other databases.
//!
//! A second attempt would have to wait for newer transactions, so there is one long attempt instead of many short ones.

use std::convert::Infallible;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use waljet_fault::Fault;

use super::waits::{WAIT_REPORT_INTERVAL, Wait, session_name};
use crate::connect::control_connection::ControlConnection;
use crate::connect::options::ConnectOptions;
use crate::connect::row::{optional, text};
use crate::connect::server_error::ServerError;
use crate::error::{SILENT, SLOT_BLOCKED, STANDBY};
use crate::setup::held_back::{self, WalHolder};

/// How long `waljet init` and `waljet slot create` wait for older transactions.
pub const DEFAULT_CREATE_TIMEOUT: Duration = Duration::from_secs(120);
/// How long a relay or a repair waits for older transactions. No event is published without the slot.
pub const LONG_CREATE_TIMEOUT: Duration = Duration::from_secs(3600);

/// An attempt to create a slot.
pub(crate) struct Creation<'a> {
    pub(crate) options: &'a ConnectOptions,
    /// A session on the same server, which is free when the attempt has ended.
    pub(crate) control: &'a ControlConnection,
    /// The server's process that creates the slot.
    pub(crate) pid: i32,
    /// A verb and its object, for messages.
    pub(crate) context: &'a str,
}

impl Creation<'_> {
    /// Runs the request, and reports the transaction that blocks it. The fault after a timeout names that transaction,
    /// too.
    pub(crate) async fn run<T>(self, request: impl Future<Output = Result<T, Fault>>) -> Result<T, Fault> {
        let (began, mut blocker) = (Instant::now(), None);
        let created = tokio::select! {
            biased;
            created = request => created,
            never = Box::pin(self.report_blockers(&mut blocker)) => match never {},
        };
        let fault = match created {
            Err(fault) if fault.code == SILENT || ServerError::is_time_limit(&fault) => fault,
            ended => return ended,
        };
        if blocker.is_none() {
            blocker = held_back::oldest_transaction(self.control).await;
        }
        let what = format!("could not {} within {} s", self.context, began.elapsed().as_secs());
        Err(blocked(self.control, &what, blocker.as_ref()).cause(fault))
    }

    /// Reports each blocking transaction in turn, and keeps the latest in `last` for the fault after a timeout, when
    /// the server no longer shows it. Never returns.
    async fn report_blockers(&self, last: &mut Option<WalHolder>) -> Infallible {
        let (mut wait, mut session) = (Wait::default(), None);
        loop {
            sleep(WAIT_REPORT_INTERVAL).await;
            if session.as_ref().is_none_or(ControlConnection::is_closed) {
                session = ControlConnection::connect_to(self.options, &self.control.endpoint).await.ok();
            }
            if let Some(session) = &session {
                *last = find_blocker(session, self.pid).await.or(last.take());
            }
            // Report the wait if there is a blocking transaction, if the server does not respond, or if it is a
            // standby, which waits for its primary. Otherwise the server is merely slow.
            if last.is_some() || session.is_none() || self.control.standby {
                wait.report(blocked(self.control, &format!("waiting to {}", self.context), last.as_ref()));
            }
        }
    }
}

/// Returns a fault with the text `what` and the reason why the slot is not created yet.
pub(super) fn blocked(control: &ControlConnection, what: &str, blocker: Option<&WalHolder>) -> Fault {
    if control.standby {
        let why = "the server is a standby and waits until the primary reports its open transactions";
        return Fault::new(STANDBY, format!("{what}: {why}"))
            .hint("while an attempt waits, connect to the primary, and run: SELECT pg_log_standby_snapshot();");
    }
    match blocker {
        Some(WalHolder { what: who, remedy }) => {
            Fault::new(SLOT_BLOCKED, format!("{what}: blocked by {who}")).hint(remedy.clone())
        }
        None => Fault::new(SLOT_BLOCKED, format!("{what}: all older transactions must end first")),
    }
}

/// Finds the transaction for which a process waits.
pub(super) async fn find_blocker(control: &ControlConnection, waiter: i32) -> Option<WalHolder> {
    let sql = format!(
        "SELECT b.pid, {} AS name, p.gid, coalesce(p.database, a.datname) AS database \
         FROM unnest(pg_blocking_pids({waiter})) AS b (pid) LEFT JOIN pg_stat_activity a ON a.pid = b.pid \
         LEFT JOIN pg_prepared_xacts p ON p.transaction IN (SELECT transactionid FROM pg_locks WHERE pid = {waiter})",
        session_name("b.pid")
    );
    let row = control.rows("find the transaction that blocks the slot", &sql).await.ok()?.into_iter().next()?;
    let (pid, name, database) = (text(&row, "pid"), text(&row, "name"), text(&row, "database"));
    let gid = optional(&row, "gid");
    let what = match &gid {
        Some(gid) => format!("the prepared transaction {gid:?} in database {database:?}"),
        None => format!("a transaction of {name} in database {database:?}"),
    };
    Some(WalHolder::transaction(what, gid.as_deref(), pid))
}
