//! Delays a graceful shutdown until the events of the most recently fired timers are published.
//!
//! An operator who has stopped all services expects that nothing is unread when the relay has ended, and may drop the
//! slot. But the relay itself inserts events until its last moment, by moving due timers (scheduled events) into the
//! outbox. So it adds each moved batch to its count of stored events, and at shutdown waits until that sum is reached.

use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::{Instant, sleep};
use tracing::warn;

use crate::assemble::StatusViews;

/// The longest delay of a stop. The events are in the outbox, so the next relay publishes those that take longer.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);
/// Timer events that are still unpublished after this long are part of a backlog, and shutdown does not wait for them.
const BACKLOG_AGE: Duration = Duration::from_secs(10);
const STORED_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// Tracks the timer events that the relay itself has written to the outbox.
#[derive(Default)]
pub(super) struct LastEvents(Mutex<State>);

#[derive(Clone, Copy, Default)]
struct State {
    is_stopping: bool,
    /// Whether a statement that moves timers is running.
    is_moving: bool,
    /// When timers were last moved, and the count of settled (stored) events at which theirs will be stored too,
    /// provided that nobody else writes events.
    expected: Option<(Instant, u64)>,
}

impl LastEvents {
    pub(super) fn is_stopping(&self) -> bool {
        self.state().is_stopping
    }

    /// Runs a statement that moves timers, and remembers how many events a shutdown has to wait for. `moved` extracts
    /// the number of moved timers from the statement's result.
    pub(super) async fn track_move<T>(
        &self,
        views: &StatusViews,
        statement: impl Future<Output = T>,
        moved: impl FnOnce(&T) -> u64,
    ) -> T {
        let settled = views.settled();
        self.state().is_moving = true;
        let result = statement.await;
        let mut state = self.state();
        state.is_moving = false;
        if let moved @ 1.. = moved(&result) {
            state.expected = Some((Instant::now(), state.awaited_count().max(settled) + moved));
        }
        result
    }

    /// Forbids further moves, and waits until the events of the earlier ones are stored.
    pub(super) async fn finish(&self, views: &StatusViews) {
        self.state().is_stopping = true;
        let deadline = Instant::now() + SHUTDOWN_TIMEOUT;
        loop {
            let state = *self.state();
            if !state.is_moving && views.settled() >= state.awaited_count() {
                return;
            }
            if Instant::now() >= deadline {
                let hint = "the next start publishes them; do not drop the slot or accept a gap before that";
                return warn!(hint, "stopping, although events of the last timers may be unread");
            }
            sleep(STORED_POLL_INTERVAL).await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl State {
    /// Returns the count of settled (stored) events to wait for, or 0 if no timers were moved recently.
    fn awaited_count(&self) -> u64 {
        self.expected.filter(|(at, _)| at.elapsed() < BACKLOG_AGE).map_or(0, |(_, count)| count)
    }
}
