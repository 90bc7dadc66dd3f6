//! Ends the short pauses of stored events on time. The [search](super::search) finds them, too, but up to a second late.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep_until};

use crate::rules::{Command, LONGEST_PAUSE, Tried};

/// Has only the keys that have failed in the last seconds.
#[derive(Default)]
pub(super) struct QuickRetries {
    /// The pauses that the database is recording.
    unwritten: Vec<(Duration, Arc<str>)>,
    ends: BTreeSet<(Instant, Arc<str>)>,
}

impl QuickRetries {
    /// The database gets this command.
    pub(super) fn note<M>(&mut self, command: &Command<M>) {
        for (key, Tried { record, next, .. }) in command.tries() {
            let pause = next.filter(|pause| *pause <= LONGEST_PAUSE && record.attempts > 0 && !record.is_postponed);
            self.unwritten.extend(pause.map(|pause| (pause, key.clone())));
        }
    }

    /// The database has answered. It counts the pauses from an earlier moment, so they end there first.
    pub(super) fn written(&mut self) {
        self.ends.extend(self.unwritten.drain(..).map(|(pause, key)| (Instant::now() + pause, key)));
    }

    /// Waits for the end of the next pause, and returns its key. `None` if there is no pause.
    ///
    /// # Cancel safety
    ///
    /// It is cancel safe.
    pub(super) async fn next(&mut self) -> Option<Arc<str>> {
        sleep_until(self.ends.first()?.0).await;
        self.ends.pop_first().map(|(_, key)| key)
    }
}
