//! Writes the attempts to the database, and removes them again. It sends no statement while the table is empty.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use waljet_fault::Fault;
use waljet_pipeline::log_fault;

use crate::attempts::{ATTEMPTS_AGE, Logged, Unsaved};
use crate::store::Database;

/// The pause between two batches.
const EVERY: Duration = Duration::from_secs(1);
/// The longest pause between two searches for old attempts, each of which reads the whole table.
const CLEAN_UP_EVERY: Duration = Duration::from_secs(600);
/// How long a deliverer that stops may take for its last attempts.
const LAST_BATCHES: Duration = Duration::from_secs(3);

/// Its task ends when it is dropped.
pub(super) struct AttemptTable {
    shared: Arc<Shared>,
    task: JoinSet<()>,
}

#[derive(Default)]
struct Shared {
    unsaved: Mutex<Unsaved>,
    has_lost_target: AtomicBool,
    stop: Notify,
}

impl AttemptTable {
    /// `keep` is `None` if NATS keeps the new attempts. The rows from before a move to that server still have to expire.
    pub(super) fn start(database: Database, keep: Option<Duration>) -> Self {
        let (shared, mut task) = (Arc::<Shared>::default(), JoinSet::new());
        task.spawn(write(database, Arc::clone(&shared), keep.unwrap_or(ATTEMPTS_AGE)));
        Self { shared, task }
    }

    pub(super) fn push(&self, logged: Logged) {
        self.shared.unsaved().push(logged);
    }

    /// Removes the attempts of the targets that no longer exist.
    pub(super) fn forget_removed(&self) {
        self.shared.has_lost_target.store(true, Ordering::Relaxed);
    }

    /// Writes the last attempts, if that is possible soon.
    pub(super) async fn finish(mut self) {
        self.shared.stop.notify_one();
        let _ = timeout(LAST_BATCHES, self.task.join_next()).await;
    }
}

impl Shared {
    fn unsaved(&self) -> MutexGuard<'_, Unsaved> {
        self.unsaved.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

async fn write(database: Database, shared: Arc<Shared>, keep: Duration) {
    let (mut has_rows, mut clean_up_at) = (true, Instant::now());
    let (mut is_stopping, mut has_failed) = (false, false);
    loop {
        is_stopping = is_stopping || timeout(EVERY, shared.stop.notified()).await.is_ok();
        let batch = shared.unsaved().take();
        if is_stopping && batch.is_empty() {
            return;
        }
        let step = async {
            if !batch.is_empty() {
                has_rows = true;
                database.keep_attempts(batch).await?;
                has_failed = false;
            }
            if has_rows && (shared.has_lost_target.swap(false, Ordering::Relaxed) || Instant::now() >= clean_up_at) {
                clean_up_at = Instant::now() + keep.min(CLEAN_UP_EVERY);
                has_rows = database.forget_attempts(keep).await?;
            }
            Ok::<_, Fault>(())
        };
        if let Err(fault) = step.await
            && !std::mem::replace(&mut has_failed, true)
        {
            log_fault!(warn, fault, "attempts may not be logged; events are still delivered");
        }
    }
}
