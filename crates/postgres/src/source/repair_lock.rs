//! The advisory lock that keeps relays from starting while `waljet repair` runs, and queries that name the process on
//! either side: the repair that holds the lock, or the relay that is still reading.
//!
//! A repair consists of several steps, which are planned in advance. Two of them, the refill (which rebuilds the
//! stream) and the catch-up (which publishes missing events from the table), take a lock of their own. The other steps
//! only [check](RepairLock::check) that this lock is still held.

use tokio_postgres::SimpleQueryRow;
use waljet_fault::{Action, Fault, process_name};

use crate::connect::control_connection::{ControlConnection, READ_COMMITTED};
use crate::connect::row::{flag, text};
use crate::connect::shared_connection::SharedControlConnection;
use crate::options::SourceOptions;
use crate::source::polling::is_owned;
use crate::sql::quote_literal;

/// The first half of the lock's key. WREP in ASCII.
const CLASS: i32 = 0x5752_4550;

/// While this lock is held, a relay of this slot waits as a standby when it starts or finds that events are missing.
#[derive(Debug)]
pub struct RepairLock {
    /// The connection whose open transaction holds the lock.
    transaction: ControlConnection,
}

/// Each method fails with any fault of the connection.
impl RepairLock {
    /// Takes the lock, unless another repair has it.
    pub async fn take(options: &SourceOptions) -> Result<Option<Self>, Fault> {
        const CONTEXT: &str = "take the lock of the repair";
        let control =
            ControlConnection::connect(&options.connect.named(&format!("waljet repair {}", process_name()))).await?;
        // The lock belongs to an open transaction, because a pooler keeps one server session only for that long. The
        // transaction writes nothing and so has no xid: creating a slot does not wait for it.
        control.begin(CONTEXT, READ_COMMITTED).await?;
        let slot = quote_literal(&options.slot);
        let sql = format!("SELECT pg_try_advisory_xact_lock({CLASS}, hashtext({slot})) AS is_taken");
        Ok(flag(&control.row(CONTEXT, &sql).await?, "is_taken").then_some(Self { transaction: control }))
    }

    /// Fails if the lock is lost. Relays or another repair may have worked since, so the plan is outdated.
    pub async fn check(&self) -> Result<(), Fault> {
        self.transaction.rows("check the lock of the repair", "SELECT").await.map(drop).map_err(|cause| {
            let what = "the repair lost its advisory lock in PostgreSQL, so it skips the remaining steps";
            Fault::acting(cause.code, Action::Gap, what).hint("repeat the command").cause(cause)
        })
    }

    /// Returns the name of the process that holds the lock. Uses the `shared` connection if it is open.
    pub async fn holder(options: &SourceOptions, shared: &SharedControlConnection) -> Result<Option<String>, Fault> {
        let holders = format!(
            "SELECT pid FROM pg_locks WHERE locktype = 'advisory' AND classid = {CLASS} AND objid = hashtext({})::oid \
             AND objsubid = 2 AND database = (SELECT oid FROM pg_database WHERE datname = current_database())",
            quote_literal(&options.slot)
        );
        name_session(options, shared, &holders).await
    }

    /// Names the process that reads the slot, or has the lease for polling.
    pub async fn reader(options: &SourceOptions) -> Result<Option<String>, Fault> {
        let slot = quote_literal(&options.slot);
        let readers = if options.polled.is_some() {
            format!("SELECT owner_pid FROM waljet.checkpoint WHERE slot = {slot} AND {}", is_owned())
        } else {
            format!("SELECT active_pid FROM pg_replication_slots WHERE slot_name = {slot} AND active")
        };
        name_session(options, &SharedControlConnection::default(), &readers).await
    }
}

/// Describes the first session whose pid the query `pids` returns, or returns `None` if it returns no row. The pid
/// may be NULL (for a lease behind a pooler), which gives just "a process".
async fn name_session(
    options: &SourceOptions,
    shared: &SharedControlConnection,
    pids: &str,
) -> Result<Option<String>, Fault> {
    const CONTEXT: &str = "look for other processes of waljet";
    let sql = format!(
        "SELECT concat(coalesce(nullif(application_name, ''), 'a process'), ' at ' || host(client_addr), \
         ' (pid ' || pid || ' in PostgreSQL)') AS name FROM ({pids}) found (pid) LEFT JOIN pg_stat_activity USING (pid)"
    );
    let rows = ask(options, shared, CONTEXT, &sql).await?;
    Ok(rows.first().map(|row| text(row, "name").to_owned()))
}

/// Runs a query without a new login if possible: over the connection that the startup checks have left in `shared`,
/// else over its current connection, else over one from `options`.
pub(crate) async fn ask(
    options: &SourceOptions,
    shared: &SharedControlConnection,
    context: &str,
    sql: &str,
) -> Result<Vec<SimpleQueryRow>, Fault> {
    match (shared.take_checked(), shared.current()) {
        (Some(checked), _) => checked.rows(context, sql).await.inspect(|_| shared.put_checked(checked)),
        (None, Some(control)) => control.rows(context, sql).await,
        (None, None) => options.connect.rows(context, sql).await,
    }
}
