//! Cancels the transaction of a task that the dispatcher has revoked, as after a takeover or a failover.
//!
//! Such a task can no longer commit. PostgreSQL normally ends its transaction, but a server that has vanished cannot
//! report that. Without this module, the handler would wait for it until its time limit.

use std::panic::AssertUnwindSafe;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::Notify;
use waljet_engine::rules::FailureKind;

use super::failure::Failed;

/// How long the handler may still take to end by itself after the revocation.
const GRACE_PERIOD: Duration = Duration::from_secs(2);

/// The revocation signal from a worker to a task. The default never fires, as for a consumer without a dispatcher.
#[derive(Clone, Default)]
pub(crate) struct Revocation(Option<Arc<Notify>>);

impl Revocation {
    pub(super) fn of_task() -> Self {
        Self(Some(Arc::default()))
    }

    /// Signals the revocation. It affects only a transaction that is open now; a call to a provider continues.
    pub(super) fn announce(&self) {
        if let Some(signal) = &self.0 {
            signal.notify_waiters();
        }
    }

    /// Runs a transaction to its end and returns its result in `Ok`, or cancels it `GRACE_PERIOD` after the signal.
    /// After an `Err`, the transaction's connection has to be closed.
    pub(super) async fn limit<T>(self, transaction: impl Future<Output = T>) -> Result<T, Failed> {
        let Some(signal) = self.0 else { return Ok(transaction.await) };
        let limited = async {
            tokio::select! {
                biased;
                ended = transaction => Ok(ended),
                () = signal.notified().then(|()| tokio::time::sleep(GRACE_PERIOD)) => {
                    // Not `Failed::hung`, which would close the pool's idle connections. After a takeover, they still
                    // work.
                    Err(Failed::new(FailureKind::Server, "the transaction was lost in a takeover or a failover"))
                }
            }
        };
        // A value of the handler can panic when it is dropped.
        AssertUnwindSafe(limited).catch_unwind().await.map_err(Failed::panicked)?
    }
}
