//! A background task that writes attempts to `waljet.target_attempt` in batches, and deletes expired ones. It sends no
//! statement while the table is empty.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use waljet_fault::Fault;
use waljet_pipeline::log_fault;

use crate::attempts::{ATTEMPTS_AGE, Logged, Unsaved};
use crate::store::WebhookDatabase;

/// The pause between two batches.
const BATCH_INTERVAL: Duration = Duration::from_secs(1);
/// The longest pause between two searches for old attempts, each of which reads the whole table.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(600);
/// How long a deliverer that stops may take for its last attempts.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(3);

/// The handle of the background task, which ends when the handle is dropped.
pub(super) struct AttemptTable {
    shared: Arc<WriterState>,
    task: JoinSet<()>,
}

#[derive(Default)]
struct WriterState {
    unsaved: Mutex<Unsaved>,
    /// Set when a webhook target was removed, so that the task deletes its attempts.
    has_removed_target: AtomicBool,
    stop: Notify,
}

impl AttemptTable {
    /// Starts the task. `keep` is how long attempts stay in the table. It is `None` if new attempts go to NATS instead.
    /// The task then still runs, to delete rows from the time when they went to the table.
    pub(super) fn start(database: WebhookDatabase, keep: Option<Duration>) -> Self {
        let (shared, mut task) = (Arc::<WriterState>::default(), JoinSet::new());
        task.spawn(write(database, Arc::clone(&shared), keep.unwrap_or(ATTEMPTS_AGE)));
        Self { shared, task }
    }

    pub(super) fn push(&self, logged: Logged) {
        self.shared.unsaved().push(logged);
    }

    /// Removes the attempts of the targets that no longer exist.
    pub(super) fn forget_removed(&self) {
        self.shared.has_removed_target.store(true, Ordering::Relaxed);
    }

    /// Writes the last attempts, if that is possible soon.
    pub(super) async fn finish(mut self) {
        self.shared.stop.notify_one();
        let _ = timeout(FLUSH_TIMEOUT, self.task.join_next()).await;
    }
}

impl WriterState {
    fn unsaved(&self) -> MutexGuard<'_, Unsaved> {
        self.unsaved.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The task: writes one batch per interval, and deletes attempts older than `keep`. On a stop, it writes the rest.
async fn write(database: WebhookDatabase, shared: Arc<WriterState>, keep: Duration) {
    let mut may_have_rows = true;
    let mut clean_up_at = Instant::now();
    let mut is_stopping = false;
    let mut has_failed = false;
    loop {
        is_stopping = is_stopping || timeout(BATCH_INTERVAL, shared.stop.notified()).await.is_ok();
        let batch = shared.unsaved().take();
        if is_stopping && batch.is_empty() {
            return;
        }
        let step = async {
            if !batch.is_empty() {
                may_have_rows = true;
                database.keep_attempts(batch).await?;
                has_failed = false;
            }
            if may_have_rows
                && (shared.has_removed_target.swap(false, Ordering::Relaxed) || Instant::now() >= clean_up_at)
            {
                clean_up_at = Instant::now() + keep.min(CLEANUP_INTERVAL);
                may_have_rows = database.forget_attempts(keep).await?;
            }
            Ok::<_, Fault>(())
        };
        // Only the first of consecutive failures is logged.
        if let Err(fault) = step.await
            && !std::mem::replace(&mut has_failed, true)
        {
            log_fault!(warn, fault, "attempts may not be logged; events are still delivered");
        }
    }
}
