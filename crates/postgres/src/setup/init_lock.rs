//! Advisory locks that let only one `waljet init`, or one setup of `waljet serve`, change a database at a time.
//!
//! Each lock is held by an open transaction, so it also works behind a pooler.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use waljet_fault::Fault;

use crate::connect::control_connection::{ControlConnection, READ_COMMITTED};
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, text};
use crate::error::UNAVAILABLE;
use crate::setup::slot::waits::{WAIT_REPORT_INTERVAL, Wait, end_of_lock, holder_query};
use crate::setup::slot::{LONG_CREATE_TIMEOUT, read_created};

/// How often to check whether the other process has ended, at first and during a long wait.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the other process may take, without the wait for old transactions.
const INIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Acquires the lock of `waljet init`, and returns the connection that holds it until it is dropped. The wait is
/// limited to `create_wait`, which the holder may need to create a slot, plus `INIT_TIMEOUT`.
///
/// Several instances of a service may run `waljet init` at once. An object that one of them is creating is not visible
/// to the others, and they cannot create it either. Two grants on one object conflict, too.
///
/// Each step is idempotent, so a holder that has lost this lock can at worst make a step fail.
pub(super) async fn acquire_init_lock(
    connect: &ConnectOptions,
    create_wait: Duration,
) -> Result<ControlConnection, Fault> {
    // Take ownership of the command's shared connection, so that a waiting command has only one connection.
    let control = connect.acquire().await?.into_connection();
    begin_with_init_lock(&control, create_wait).await?;
    Ok(control)
}

/// Begins a transaction that holds the lock of `waljet init`, without time limits. The caller can work in it.
pub(super) async fn begin_with_init_lock(control: &ControlConnection, create_wait: Duration) -> Result<(), Fault> {
    acquire_lock(control, "waljet init", create_wait).await?;
    let no_limits = "SELECT set_config(name, '0', true) FROM pg_settings \
                     WHERE name IN ('idle_in_transaction_session_timeout', 'transaction_timeout')";
    control.rows("keep the lock of waljet init", no_limits).await.map(drop)
}

/// Runs the setup of `waljet serve` under a lock, which it renews meanwhile.
///
/// # Errors
///
/// The setup failed, or the lock was lost. In the second case the setup is cancelled, since its choices may be
/// outdated.
pub async fn set_up_alone<T, E: From<Fault>>(
    connect: &ConnectOptions,
    slot: &str,
    set_up: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    // This timeout makes the server release the lock of a frozen process.
    const RENEW: &str = "SET LOCAL idle_in_transaction_session_timeout = '10min'";
    let control = ControlConnection::connect(connect).await?;
    acquire_lock(&control, "set-up of waljet serve", LONG_CREATE_TIMEOUT).await?;
    let renew_until_lost = async {
        loop {
            match control.rows("keep the lock for setting up", RENEW).await {
                Ok(_) => sleep(WAIT_REPORT_INTERVAL).await,
                Err(fault) => return fault,
            }
        }
    };
    let set_up = async {
        // A cancelled setup may still be creating a slot, which would look like an existing installation. So wait until
        // that has ended. If the query fails, continue: the setup itself then reports the fault.
        let session = connect.acquire().await?;
        if read_created(&session, slot, LONG_CREATE_TIMEOUT).await.is_ok() {
            session.keep_open();
        } else {
            drop(session);
        }
        set_up.await
    };
    tokio::select! {
        biased;
        fault = renew_until_lost => Err(fault.into()),
        result = set_up => result,
    }
}

/// Waits for the lock with this name, and leaves the transaction that holds it open. That transaction has no xid until
/// it writes, so creating a slot does not wait for it.
async fn acquire_lock(control: &ControlConnection, name: &str, create_wait: Duration) -> Result<(), Fault> {
    let (context, key) = (&format!("wait for another {name}"), format!("hashtextextended('{name}', 0)"));
    let (began, mut wait) = (Instant::now(), Wait::default());
    loop {
        control.begin(context, READ_COMMITTED).await?;
        if flag(&control.row(context, &format!("SELECT pg_try_advisory_xact_lock({key}) AS taken")).await?, "taken") {
            return Ok(());
        }
        // End the transaction while waiting: behind a pooler, the holder may need this server session.
        control.commit(context).await?;
        let is_long = began.elapsed() >= WAIT_REPORT_INTERVAL;
        if is_long && let Some(holder) = control.rows(context, &holder_query(&key)).await?.first() {
            let what = format!("another {name} is running in this database: {}", text(holder, "name"));
            let fault = Fault::new(UNAVAILABLE, what).hint(end_of_lock(text(holder, "pid")));
            if began.elapsed() >= create_wait + INIT_TIMEOUT {
                return Err(fault);
            }
            wait.report(fault);
        }
        sleep(if is_long { SLOW_POLL_INTERVAL } else { POLL_INTERVAL }).await;
    }
}
