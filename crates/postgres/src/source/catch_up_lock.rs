//! The lock of a catch-up: only one relay at a time replaces a lost slot.

use futures_util::future::BoxFuture;
use tokio::time::sleep;
use waljet_fault::{Action, Fault};
use waljet_pipeline::Identity;

use crate::connect::commands;
use crate::connect::control::{Control, flag};
use crate::connect::wire::Wire;
use crate::error::{CATCH_UP, SLOT_ACTIVE};
use crate::options::SourceOptions;
use crate::setup::publication::Published;
use crate::setup::slot::catch_up_key;
use crate::source::polling::check_not_polled;
use crate::source::replication::watch::LOOK_AGAIN;

/// While this exists, no other relay of this slot starts a catch-up. It is an advisory lock of a session, so it ends
/// with the process. It does not expire: a frozen relay that wakes up could drop the slot that its successor has made.
#[derive(Debug)]
pub struct CatchUpLock {
    control: Control,
    server: Identity,
    filters: Vec<Option<String>>,
}

impl CatchUpLock {
    /// Takes the lock, and reads the identity of the server.
    ///
    /// # Errors
    ///
    /// [`SLOT_ACTIVE`]: another relay has the lock. Or the publication does not send the table's rows, or the
    /// connection has a fault.
    ///
    /// # Cancel safety
    ///
    /// A cancelled call releases the lock.
    pub fn take(options: &SourceOptions) -> BoxFuture<'_, Result<Self, Fault>> {
        Box::pin(async move {
            let SourceOptions { connect, slot, .. } = options;
            let control = Control::log_in(connect).await?;
            control.rows("keep the lock for the whole catch-up", "SET idle_session_timeout = 0").await?;
            let sql = format!("SELECT pg_try_advisory_lock({}) AS taken", catch_up_key(slot));
            if !flag(&control.row("lock the catch-up", &sql).await?, "taken") {
                let what = format!("another relay runs a catch-up for slot {slot:?}; if that process hangs, kill it");
                return Err(Fault::new(SLOT_ACTIVE, what));
            }
            check_not_polled(&control, slot).await?;
            let published = Published::read(&control, options).await?;
            if let Some(fault) = published.fault(options) {
                // The server would skip further rows after the catch-up.
                return Err(Fault { action: Action::Retry, ..fault });
            }
            let mut wire = Wire::connect(connect, &control.endpoint).await?;
            let system = commands::identity(&mut wire).await?;
            let server = Identity { publication: Some(published.fingerprint()), ..system };
            let filters = published.of(options).map(|(membership, _)| membership.filters.clone()).collect();
            Ok(Self { control, server, filters })
        })
    }

    /// Whether the server is a standby. A standby does not know which transactions are open on the primary.
    #[must_use]
    pub fn is_on_standby(&self) -> bool {
        self.control.standby
    }

    /// Checks that this relay still has the lock.
    ///
    /// # Errors
    ///
    /// [`CATCH_UP`]: the connection was lost and the lock with it. Another relay may have started a catch-up.
    ///
    /// # Cancel safety
    ///
    /// May be cancelled.
    pub async fn check(&self) -> Result<(), Fault> {
        self.control.rows("check the lock of the catch-up", "SELECT 1 AS one").await.map(drop).map_err(|cause| {
            Fault::new(CATCH_UP, "the lock of the catch-up was lost; another relay may have started one").cause(cause)
        })
    }

    /// Waits until the lock is lost, and returns the fault of [`check`](Self::check).
    pub async fn lost(&self) -> Fault {
        loop {
            sleep(LOOK_AGAIN).await;
            if let Err(fault) = self.check().await {
                return fault;
            }
        }
    }

    /// The publication's row filter for each table of the source; `None` for a table without one.
    #[must_use]
    pub fn filters(&self) -> &[Option<String>] {
        &self.filters
    }

    /// The identity of the server.
    #[must_use]
    pub fn server(&self) -> &Identity {
        &self.server
    }
}
