//! The advisory lock for a catch-up, which replaces a lost slot and publishes the missed events from the outbox table.
//!
//! Normally the slot itself keeps a second relay out, because it has only one reader. During a catch-up nobody reads
//! the slot, so this lock takes over that job. A refill, which republishes events that NATS has lost, uses the same
//! lock.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use tokio::sync::Mutex;
use tokio::time::sleep;
use waljet_event::Lsn;
use waljet_fault::{Action, Fault};
use waljet_pipeline::Identity;

use crate::connect::commands;
use crate::connect::control_connection::ControlConnection;
use crate::connect::row::text;
use crate::connect::wire::Wire;
use crate::error::{CATCH_UP, SLOT_ACTIVE};
use crate::options::SourceOptions;
use crate::setup::publication::Published;
use crate::setup::slot::waits::{Wait, end_of_lock, holder_query};
use crate::setup::slot::{self, catch_up_key};
use crate::source::polling::check_not_polled;
use crate::source::replication::publication_watch::RECHECK_INTERVAL;
use crate::store::checkpoint::CheckpointTable;

/// A session-level advisory lock. While it is held, no other relay of this slot starts a catch-up.
///
/// The server ends the session if the relay's machine is cut off, and the relay may come back after its successor has
/// started. To fence off a stale relay, the checkpoint (the relay's position) is stored, and the slot is dropped or
/// advanced, only in the session that holds the lock.
#[derive(Debug)]
pub struct CatchUpLock {
    control: Arc<ControlConnection>,
    /// Held during a long request, so that [`Self::check`] waits for the request instead of timing out behind it.
    long_request: Mutex<()>,
    server: Identity,
    /// The publication's row filter for each table; `None` for a table without one.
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
            let control = ControlConnection::connect(connect).await?;
            control.rows("keep the lock for the whole catch-up", "SET idle_session_timeout = 0").await?;
            if !control.try_lock("lock the catch-up", &catch_up_key(slot)).await? {
                // The holder may have released the lock before it can be looked up.
                let ended = || Fault::new(SLOT_ACTIVE, format!("another relay has just locked slot {slot:?}"));
                return Err(holder(&control, slot).await?.unwrap_or_else(ended));
            }
            check_not_polled(&control, slot).await?;
            let published = Published::read(&control, options).await?;
            if let Some(fault) = published.fault(options) {
                // A catch-up is pointless until the publication is correct: the new slot would skip rows again.
                return Err(Fault { action: Action::Retry, ..fault });
            }
            let mut wire = Wire::connect(connect, &control.endpoint).await?;
            let system = commands::identity(&mut wire).await?;
            let server = Identity { publication: Some(published.fingerprint()), ..system };
            let filters = published.of(options).map(|(membership, _)| membership.filters.clone()).collect();
            Ok(Self { control: Arc::new(control), long_request: Mutex::default(), server, filters })
        })
    }

    /// Waits until the lock is free, and meanwhile [logs](slot::waits) which session holds it.
    pub fn released(options: &SourceOptions) -> BoxFuture<'_, Result<(), Fault>> {
        Box::pin(async move {
            let (control, mut wait) = (ControlConnection::log_in(&options.connect).await?, Wait::default());
            while let Some(fault) = holder(&control, &options.slot).await? {
                wait.report(fault);
                sleep(RECHECK_INTERVAL).await;
            }
            Ok(())
        })
    }

    /// Returns a fault that names the session that blocks all relays, if the slot is being created or the lock is held.
    /// Needs no privilege.
    pub fn block_reason(options: &SourceOptions) -> BoxFuture<'_, Result<Option<Fault>, Fault>> {
        Box::pin(async move {
            let control = options.connect.acquire().await?;
            let state = slot::read(&control, &options.slot).await?;
            let found = slot::unfinished(&control, state.as_ref()).await.or(holder(&control, &options.slot).await?);
            control.keep_open();
            Ok(found)
        })
    }

    /// Returns a checkpoint store that uses the lock's session, and therefore fails once the lock is lost.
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
        // Wait for a running long request on the same connection.
        drop(self.long_request.lock().await);
        self.control.rows("check the lock of the catch-up", "SELECT 1 AS one").await.map(drop).map_err(|cause| {
            Fault::new(
                CATCH_UP,
                "lost the advisory lock during the catch-up from the outbox table; \
             another relay may have started its own catch-up",
            )
            .cause(cause)
        })
    }

    /// Waits until the lock is lost, and returns the fault of [`check`](Self::check).
    pub async fn lost(&self) -> Fault {
        loop {
            sleep(RECHECK_INTERVAL).await;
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

/// Returns a fault that names the session that holds the lock, if there is one.
async fn holder(control: &ControlConnection, slot: &str) -> Result<Option<Fault>, Fault> {
    let rows = control.rows("look for a catch-up", &holder_query(&catch_up_key(slot))).await?;
    Ok(rows.first().map(|row| {
        let what = format!("another relay runs a catch-up or a refill for slot {slot:?}: {}", text(row, "name"));
        Fault::new(SLOT_ACTIVE, what).hint(end_of_lock(text(row, "pid")))
    }))
}
