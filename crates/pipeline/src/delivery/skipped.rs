//! Reports on deduplication after a restart or a reconnect, when the source resends events that may already be stored.
//!
//! When the sink opens the stream, it reads the stream's end to find these events (the *read-back*), and the sink task
//! skips them. This module logs how many were skipped, in one line instead of one for each event. If the stream has
//! removed messages that the read-back needed, it also warns that an event may be stored twice.

use std::time::Duration;

use tracing::{info, warn};
use waljet_event::{Lsn, Timestamp};

use crate::delivery::window::WindowEntry;
use crate::error;
use crate::read_back::ReadBack;
use crate::status::StatusTracker;

/// Counts and logs the events that are skipped after a read-back.
#[derive(Debug, Default)]
pub(crate) struct SkippedEvents {
    read_back: ReadBack,
    /// How many were skipped since the count was last logged.
    skipped: u64,
    /// The value of `skipped` at the last tick.
    skipped_at_last_tick: u64,
    /// Whether the warning about the incomplete read-back was logged.
    warned: bool,
}

impl SkippedEvents {
    /// Logs and adopts the read-back of a newly opened stream.
    pub(crate) fn open(&mut self, stream: &str, read_back: &ReadBack) {
        self.log_skipped();
        let ReadBack { messages, found, took, .. } = read_back;
        if *messages > 0 {
            let seconds = took.as_millis() as f64 / 1e3;
            info!(%stream, messages, found, seconds, "stream read back; the events found are already stored and will \
                be skipped");
        }
        // Warn again only if this read-back is incomplete for another reason than the last one.
        self.warned &= self.read_back.missing == read_back.missing;
        self.read_back = read_back.clone();
    }

    /// Notes that an event was skipped.
    pub(crate) fn skipped(&mut self) {
        self.skipped += 1;
        if self.skipped == self.read_back.found {
            self.log_skipped();
        }
    }

    /// Logs how many events were skipped, once the count has stopped growing.
    pub(crate) fn tick(&mut self) {
        if self.skipped == self.skipped_at_last_tick {
            self.log_skipped();
        }
        self.skipped_at_last_tick = self.skipped;
    }

    /// Logs how many events were skipped since the last time.
    pub(crate) fn log_skipped(&mut self) {
        let skipped = std::mem::take(&mut self.skipped);
        self.skipped_at_last_tick = 0;
        if skipped > 0 {
            info!(skipped, "events that the stream held were skipped");
        }
    }

    /// Counts and warns about an event that is being sent although it may already be stored. No other relay has sent
    /// events that were committed at or after `others_end`.
    pub(crate) fn sent(
        &mut self,
        entry: &WindowEntry,
        others_end: Lsn,
        now: impl FnOnce() -> Timestamp,
        status_tracker: &StatusTracker,
    ) {
        let (Some(missing), Some(message)) = (&self.read_back.missing, &entry.message) else { return };
        let was_never_sent = entry.attempts == 0 && entry.position.commit_lsn >= others_end;
        // The read-back would have found the event if the removed messages are all older than it.
        let would_be_found = self.read_back.complete_since.is_some_and(|since| message.commit_time.0 > since.0)
            || !missing.concerns(&entry.position);
        // Within its duplicate window, NATS still knows the id of an earlier message, and drops the second one.
        let age = Duration::from_micros(now().0.saturating_sub(message.commit_time.0).max(0).unsigned_abs());
        if was_never_sent || would_be_found || age < self.read_back.duplicate_window {
            return;
        }
        status_tracker.metrics.read_back_unsure.inc();
        if !std::mem::replace(&mut self.warned, true) {
            let (position, code) = (entry.position, error::READ_BACK_INCOMPLETE);
            warn!(%code, %position, why = %missing, "the stream no longer shows which events it had stored; some may be duplicated");
        }
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test may fail by panicking")]
mod tests {
    use tokio::time::Instant;
    use waljet_event::{History, Position};

    use super::*;
    use crate::testing::{message, status_tracker};
    use crate::{Missing, WindowOptions};

    const WINDOW: Duration = Duration::from_secs(10);

    fn position(commit_lsn: u64) -> Position {
        Position { history: History { system_id: 1, timeline: 1 }, commit_lsn: Lsn(commit_lsn), ordinal: 0 }
    }

    /// Sends one event of this age, and returns whether it counted as possibly duplicated. Other relays may have sent
    /// the events before LSN 100.
    fn unsure(missing: Option<Missing>, commit_lsn: u64, attempts: u32, age_seconds: i64) -> bool {
        let status_tracker = status_tracker(WindowOptions::default());
        let mut skipped = SkippedEvents::default();
        skipped.open("S", &ReadBack { missing, duplicate_window: WINDOW, ..ReadBack::default() });
        let mut window = crate::delivery::window::Window::default();
        window.admit(message(position(commit_lsn), "1").into(), Instant::now());
        let entry = window.get_mut(0).unwrap();
        entry.attempts = attempts;
        skipped.sent(entry, Lsn(100), || Timestamp(age_seconds * 1_000_000), &status_tracker);
        status_tracker.metrics.read_back_unsure.get() > 0
    }

    #[test]
    fn an_event_is_only_unsure_if_an_earlier_process_may_have_sent_it() {
        let all = Some(Missing::Everything);
        assert!(unsure(all, 99, 0, 60));
        // The cases: nothing is missing; it was committed after this relay started; this relay sent it before; the
        // broker still knows the id.
        assert!(!unsure(None, 99, 0, 60));
        assert!(!unsure(all, 100, 0, 60));
        assert!(unsure(all, 100, 1, 60));
        assert!(!unsure(all, 99, 0, 9));
    }

    #[test]
    fn events_after_the_earliest_remaining_one_are_known() {
        let before = Some(Missing::Before(position(50)));
        assert!(unsure(before, 49, 0, 60));
        assert!(!unsure(before, 50, 0, 60));
        assert!(unsure(Some(Missing::Between), 50, 0, 60));
    }
}
