//! Keeps the search for due timers (rows with scheduled events) cheap while a long transaction holds back vacuum.
//!
//! A timer is deleted when it fires, but its index entry stays as long as an old snapshot can see the row. A *full
//! poll*, which searches from the start of the index, has to skip all these dead entries. If that becomes slow,
//! most searches start at a *floor* (a low watermark): a time before which no timer was waiting at the last poll. These
//! searches miss only a timer that is set for a time in the past, or whose transaction commits long after its time.
//! Full polls still find those, but are spaced out so that they take about 1 % of the time.

use std::time::{Duration, Instant};

/// The floor as a `timestamptz`, in a transaction that has begun with [`statement`].
pub(super) const FLOOR: &str = "to_timestamp(current_setting('waljet.timer_floor')::float8)";

/// A full poll that takes longer than this is slow.
pub(super) const SLOW_POLL_THRESHOLD: Duration = Duration::from_millis(3);
/// After a slow full poll, the next one waits this many times its duration, up to [`MAX_FULL_POLL_INTERVAL`].
const PAUSE_FACTOR: u32 = 100;
const MAX_FULL_POLL_INTERVAL: Duration = Duration::from_secs(30);
/// The floor lags by this many seconds, for timers that are set for now and commit a moment later.
const MARGIN: f64 = 2.0;

/// The result of one poll.
#[derive(Clone, Copy, Debug)]
pub(super) struct PollResult {
    /// The time of the next timer or the present time, whichever is earlier, in seconds since 1970.
    pub(super) nothing_before: f64,
    /// How long the server has worked on it.
    pub(super) took: Duration,
}

/// The floor, and whether searches currently use it.
#[derive(Debug, Default)]
pub(super) struct Floor {
    /// The floor, in seconds since 1970.
    seconds: f64,
    /// How long the last full poll took.
    last_took: Duration,
    /// Until when the searches begin at the floor.
    used_until: Option<Instant>,
}

impl Floor {
    /// Returns the time at which a search begins, or `None` if a full poll is due.
    pub(super) fn at(&self, now: Instant) -> Option<f64> {
        self.used_until.is_some_and(|until| now < until).then_some(self.seconds)
    }

    /// Records the result of a poll that started at `floor`, or of a full poll if that is `None`.
    pub(super) fn record_poll(&mut self, floor: Option<f64>, poll: PollResult, now: Instant) {
        self.seconds = poll.nothing_before - MARGIN;
        if floor.is_none() {
            // Use the floor only if the last two full polls were both slow. A single one proves nothing: the server may
            // have been busy, or that poll itself may have cleaned the index.
            let took = poll.took.min(std::mem::replace(&mut self.last_took, poll.took));
            self.used_until =
                (took > SLOW_POLL_THRESHOLD).then(|| now + MAX_FULL_POLL_INTERVAL.min(took * PAUSE_FACTOR));
        }
    }
}

/// Returns the statement that sets a floor for the rest of its transaction.
pub(super) fn statement(floor: Option<f64>) -> String {
    let Some(seconds) = floor else { return "SET LOCAL waljet.timer_floor = '-Infinity';".to_owned() };
    // Use `set_config`, because before PostgreSQL 18 each value of a SET gets its own entry in `pg_stat_statements`.
    // The WHERE clause keeps it from returning a row.
    format!("SELECT WHERE set_config('waljet.timer_floor', '{seconds}', true) IS NULL;")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_floor_is_used_only_between_complete_looks_that_are_slow() {
        let (mut floor, start) = (Floor::default(), Instant::now());
        let mut poll = |after_ms, nothing_before, took_ms| {
            let now = start + Duration::from_millis(after_ms);
            let used = floor.at(now);
            floor.record_poll(used, PollResult { nothing_before, took: Duration::from_millis(took_ms) }, now);
            used
        };
        assert_eq!([poll(0, 100.0, 0), poll(200, 100.0, 50), poll(400, 100.0, 50)], [None; 3]);
        assert_eq!([poll(600, 101.0, 0), poll(5_300, 105.0, 0)], [Some(98.0), Some(99.0)]);
        assert_eq!([poll(5_400, 105.0, 0), poll(5_600, 105.0, 0)], [None; 2], "the snapshot has ended");
    }
}
