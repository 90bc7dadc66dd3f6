//! Lets only one `waljet init` at a time change a database.

use std::time::{Duration, Instant};

use tokio::time::sleep;
use waljet_fault::Remedy::Init;
use waljet_fault::{Fault, hint};

use crate::connect::control::{Control, READ_COMMITTED, flag};
use crate::connect::options::ConnectOptions;
use crate::error::UNAVAILABLE;

/// How often to check whether another `waljet init` has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// How long another `waljet init` may take, without the wait for old transactions.
const INIT_LIMIT: Duration = Duration::from_secs(30);

/// Waits until no other `waljet init` runs in the database. Several instances of a service may start with it at the
/// same time. An object that one of them is creating is not visible to the others, and they cannot create it either.
/// Two grants on one object conflict, too.
pub(super) async fn wait_for_others(connect: &ConnectOptions, create_wait: Duration) -> Result<Control, Fault> {
    // It takes the common connection away, so that a waiting command has only one.
    let control = connect.turn().await?.into_control();
    // A transaction holds the lock, because a pooler may run each transaction in another session.
    control.begin("wait for other runs of waljet init", READ_COMMITTED).await?;
    let no_limits = "SELECT set_config(name, '0', true) FROM pg_settings \
                     WHERE name IN ('idle_in_transaction_session_timeout', 'transaction_timeout')";
    control.rows("wait for other runs of waljet init", no_limits).await?;
    let sql = "SELECT pg_try_advisory_xact_lock(hashtextextended('waljet init', 0)) AS taken";
    let deadline = Instant::now() + create_wait + INIT_LIMIT;
    while !flag(&control.row("wait for other runs of waljet init", sql).await?, "taken") {
        if Instant::now() >= deadline {
            let what = "another waljet init is running in this database and does not end";
            return Err(Fault::new(UNAVAILABLE, what).hint(hint!("run {} again when it has ended", Init)));
        }
        sleep(POLL_INTERVAL).await;
    }
    Ok(control)
}
