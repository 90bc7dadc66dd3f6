//! Lets only one `waljet init` or setup of `waljet serve` at a time change a database.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use waljet_fault::Fault;

use crate::connect::control::{Control, READ_COMMITTED};
use crate::connect::options::ConnectOptions;
use crate::connect::row::{flag, text};
use crate::error::UNAVAILABLE;
use crate::setup::slot::waits::{NOTICEABLE, Wait, end_of_lock, holder_query};
use crate::setup::slot::{LONG_CREATE_WAIT, read_created};

/// How often to check whether the other process has ended, at first and during a long wait.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const SLOW_POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How long the other process may take, without the wait for old transactions.
const INIT_LIMIT: Duration = Duration::from_secs(30);

/// Waits until no other `waljet init` runs in the database. Several instances of a service may start with it at the
/// same time. An object that one of them is creating is not visible to the others, and they cannot create it either.
/// Two grants on one object conflict, too.
///
/// Each step only adds what is missing. So a holder that has lost this lock can at worst let a step fail.
pub(super) async fn wait_for_others(connect: &ConnectOptions, create_wait: Duration) -> Result<Control, Fault> {
    // It takes the common connection away, so that a waiting command has only one.
    let control = connect.turn().await?.into_control();
    begin_alone(&control, create_wait).await?;
    Ok(control)
}

/// Begins a transaction that has the lock of [`wait_for_others`]. Work that fits into it needs no second session.
pub(super) async fn begin_alone(control: &Control, create_wait: Duration) -> Result<(), Fault> {
    take(control, "waljet init", create_wait).await?;
    let no_limits = "SELECT set_config(name, '0', true) FROM pg_settings \
                     WHERE name IN ('idle_in_transaction_session_timeout', 'transaction_timeout')";
    control.rows("keep the lock of waljet init", no_limits).await.map(drop)
}

/// Runs the setup of `waljet serve` when no other one runs.
///
/// # Errors
///
/// That of the setup, or the lock is lost. The setup is cancelled then, since its choices may be outdated.
pub async fn set_up_alone<T, E: From<Fault>>(
    connect: &ConnectOptions,
    slot: &str,
    set_up: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    // The server takes the lock from a frozen process.
    const RENEW: &str = "SET LOCAL idle_in_transaction_session_timeout = '10min'";
    let control = Control::connect(connect).await?;
    take(&control, "set-up of waljet serve", LONG_CREATE_WAIT).await?;
    let lost = async {
        loop {
            match control.rows("keep the lock for setting up", RENEW).await {
                Ok(_) => sleep(NOTICEABLE).await,
                Err(fault) => return fault,
            }
        }
    };
    let set_up = async {
        // The slot of a cancelled setup would look like an installation. The setup reports a fault of this question.
        let session = connect.turn().await?;
        if read_created(&session, slot, LONG_CREATE_WAIT).await.is_ok() {
            session.keep();
        } else {
            drop(session);
        }
        set_up.await
    };
    tokio::select! {
        biased;
        fault = lost => Err(fault.into()),
        result = set_up => result,
    }
}

/// Waits for the lock with this name. A transaction holds it, because a pooler may run each one in another session. It
/// has no id until it writes, so a new slot does not wait for it.
async fn take(control: &Control, name: &str, create_wait: Duration) -> Result<(), Fault> {
    let (context, key) = (&format!("wait for another {name}"), format!("hashtextextended('{name}', 0)"));
    let (began, mut wait) = (Instant::now(), Wait::default());
    loop {
        control.begin(context, READ_COMMITTED).await?;
        if flag(&control.row(context, &format!("SELECT pg_try_advisory_xact_lock({key}) AS taken")).await?, "taken") {
            return Ok(());
        }
        // The holder may need this session of a pooler.
        control.commit(context).await?;
        let is_long = began.elapsed() >= NOTICEABLE;
        if is_long && let Some(holder) = control.rows(context, &holder_query(&key)).await?.first() {
            let what = format!("another {name} is running in this database: {}", text(holder, "name"));
            let fault = Fault::new(UNAVAILABLE, what).hint(end_of_lock(text(holder, "pid")));
            if began.elapsed() >= create_wait + INIT_LIMIT {
                return Err(fault);
            }
            wait.report(fault);
        }
        sleep(if is_long { SLOW_POLL_INTERVAL } else { POLL_INTERVAL }).await;
    }
}
