//! Checks, at startup and after each configuration change, that the master key is the one from which the signing
//! secrets of the targets (the webhook endpoints) were derived.
//!
//! A different key does not stop the sending of webhooks. The change may be intended, and events that a receiver
//! rejects are retried.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tracing::debug;
use waljet_deliver::{PreparedSettings, TargetStore};
use waljet_fault::Fault;
use waljet_pipeline::log_fault;
use waljet_postgres::ConnectOptions;

/// The pause after a fault of the database.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Runs until the future is dropped. It holds a connection only during a comparison.
pub(super) async fn watch(database: ConnectOptions, mut settings: watch::Receiver<Arc<PreparedSettings>>) {
    loop {
        let prepared = settings.borrow_and_update().clone();
        let check_result = Box::pin(check_master_key(&TargetStore::new(&database), &prepared)).await;
        // A fault is logged only at debug level, because the deliverer reports it too.
        if let Err(fault) = check_result {
            debug!(error = fault.summary(), "the master key could not be compared; retrying");
            tokio::time::sleep(RETRY_DELAY).await;
        } else if settings.changed().await.is_err() {
            return;
        }
    }
}

/// Logs an error if the database knows another key. Otherwise records this key's fingerprint.
async fn check_master_key(targets: &TargetStore, prepared: &PreparedSettings) -> Result<(), Fault> {
    let Some(fault) = targets.other_key(prepared).await? else { return targets.record_key(prepared).await };
    log_fault!(error, fault, "the master key has changed");
    Ok(())
}
