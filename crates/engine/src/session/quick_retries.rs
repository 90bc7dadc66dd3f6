//! In-memory timers that retry stored events (which wait in the database) on time after a short backoff. The
//! [periodic scan](super::due_scan) also finds these events, but up to a second late.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::rules::{MAX_QUICK_BACKOFF, RetryUpdate, StorageCommand};

/// The retry timers of the keys that have failed in the last few seconds.
#[derive(Default)]
pub(super) struct QuickRetries {
    /// The backoffs, each with its key, whose command the database has not confirmed yet.
    unwritten: Vec<(Duration, Arc<str>)>,
    /// The running timers: when each backoff ends, and for which key (aggregate).
    timers: BTreeSet<(Instant, Arc<str>)>,
}

impl QuickRetries {
    /// Collects the short backoffs from a command that is being sent to the database.
    pub(super) fn note<M>(&mut self, command: &StorageCommand<M>) {
        for (key, RetryUpdate { record, next, .. }) in command.retry_updates() {
            let pause = next.filter(|pause| *pause <= MAX_QUICK_BACKOFF && record.attempts > 0 && !record.is_postponed);
            self.unwritten.extend(pause.map(|pause| (pause, key.clone())));
        }
    }

    /// Starts the timers after the database has replied. The database measures each backoff from an earlier moment, so
    /// the row is due when its timer fires.
    pub(super) fn written(&mut self) {
        self.timers.extend(self.unwritten.drain(..).map(|(pause, key)| (Instant::now() + pause, key)));
    }

    /// Waits for the next timer, and returns its key. Returns `None` if there is no timer.
    ///
    /// # Cancel safety
    ///
    /// It is cancel safe.
    pub(super) async fn next(&mut self) -> Option<Arc<str>> {
        sleep_until(self.timers.first()?.0).await;
        self.timers.pop_first().map(|(_, key)| key)
    }
}
