//! Compares the master key with the one that the targets have their secrets from: at the start, and after each change.
//!
//! Another key does not stop the deliverer. The change may be intended, and events that a receiver refuses wait.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::watch;
use tracing::debug;
use waljet_deliver::error::TABLES;
use waljet_deliver::{Prepared, Targets};
use waljet_fault::Fault;
use waljet_pipeline::log_fault;
use waljet_postgres::ConnectOptions;

/// The pause after a fault of the database.
const TRY_AGAIN: Duration = Duration::from_secs(5);

/// Runs until it is dropped. It has a connection only while it compares.
pub(super) async fn watch(database: ConnectOptions, mut settings: watch::Receiver<Arc<Prepared>>) {
    loop {
        let prepared = settings.borrow_and_update().clone();
        let compared = Box::pin(compare(&Targets::new(&database), &prepared)).await;
        // Tables of an older version have no place for the fingerprint. The deliverer reports any other fault.
        if let Some(fault) = compared.err().filter(|fault| fault.code != TABLES) {
            debug!(error = fault.summary(), "the master key could not be compared; retrying");
            tokio::time::sleep(TRY_AGAIN).await;
        } else if settings.changed().await.is_err() {
            return;
        }
    }
}

async fn compare(targets: &Targets, prepared: &Prepared) -> Result<(), Fault> {
    let Some(fault) = targets.other_key(prepared).await? else { return targets.record_key(prepared).await };
    log_fault!(error, fault, "the master key has changed");
    Ok(())
}
