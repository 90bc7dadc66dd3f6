//! The lock of a catch-up: only one relay at a time replaces a lost slot.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::sleep;
use waljet_event::Lsn;
use waljet_fault::{Action, Fault};
use waljet_pipeline::Identity;

use crate::connect::commands;
use crate::connect::control::Control;
use crate::connect::row::text;
use crate::connect::wire::Wire;
use crate::error::{CATCH_UP, SLOT_ACTIVE};
use crate::options::SourceOptions;
use crate::setup::publication::Published;
use crate::setup::slot::waits::{Wait, end_of_lock, holder_query};
use crate::setup::slot::{self, catch_up_key};
use crate::source::polling::check_not_polled;
use crate::source::replication::watch::LOOK_AGAIN;
use crate::store::checkpoint::CheckpointTable;

/// While this exists, no other relay of this slot starts a catch-up. It is an advisory lock of a session.
///
/// The server ends that session if the machine is cut off, and the relay may return after its successor has begun. So it
/// stores the checkpoint, and drops or moves the slot, only in this session.
#[derive(Debug)]
pub struct CatchUpLock {
    control: Arc<Control>,
    /// A check must not time out behind a long request.
    long_request: Mutex<()>,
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
            let control = Control::connect(connect).await?;
            control.rows("keep the lock for the whole catch-up", "SET idle_session_timeout = 0").await?;
            if !control.try_lock("lock the catch-up", &catch_up_key(slot)).await? {
                let ended = || Fault::new(SLOT_ACTIVE, format!("another relay has just locked slot {slot:?}"));
                return Err(holder(&control, slot).await?.unwrap_or_else(ended));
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
            Ok(Self { control: Arc::new(control), long_request: Mutex::default(), server, filters })
        })
    }

    /// Waits until nobody has the lock, and [says](slot::waits) who has it meanwhile.
    pub fn released(options: &SourceOptions) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async move {
            let (control, mut wait) = (Control::log_in(&options.connect).await?, Wait::default());
            while let Some(fault) = holder(&control, &options.slot).await? {
                wait.report(fault);
                sleep(LOOK_AGAIN).await;
            }
            Ok(())
        })
    }

    /// Says for whom all relays wait, if the slot is being created or somebody has the lock. It needs no privilege.
    pub fn obstacle(options: &SourceOptions) -> BoxFuture<'_, Result<Option<Fault>, Fault>> {
        Box::pin(async move {
            let control = options.connect.turn().await?;
            let state = slot::read(&control, &options.slot).await?;
            let found = slot::unfinished(&control, state.as_ref()).await.or(holder(&control, &options.slot).await?);
            control.keep();
            Ok(found)
        })
    }

    /// Returns the store in the database. It fails when the lock is lost.
    #[must_use]
    pub fn checkpoints(&self, options: &SourceOptions) -> CheckpointTable {
        CheckpointTable::in_session(options.connect.clone(), &options.slot, Arc::clone(&self.control))
    }

    /// Like [`slot::drop`], unless the lock is lost.
    pub fn drop_slot<'a>(&'a self, name: &'a str) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(slot::drop_with(&self.control, name))
    }

    /// Like [`slot::advance`], unless the lock is lost.
    pub fn advance_slot<'a>(&'a self, name: &'a str, to: Lsn) -> BoxFuture<'a, Result<(), Fault>> {
        Box::pin(async move {
            let _running = self.long_request.lock().await;
            slot::advance_with(&self.control, name, to).await.map(drop)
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
        drop(self.long_request.lock().await);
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

/// Names the session that has the lock.
async fn holder(control: &Control, slot: &str) -> Result<Option<Fault>, Fault> {
    let rows = control.rows("look for a catch-up", &holder_query(&catch_up_key(slot))).await?;
    Ok(rows.first().map(|row| {
        let what = format!("another relay runs a catch-up or a refill for slot {slot:?}: {}", text(row, "name"));
        Fault::new(SLOT_ACTIVE, what).hint(end_of_lock(text(row, "pid")))
    }))
}
