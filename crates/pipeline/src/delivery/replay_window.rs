//! The replay window: keeps the slot a fixed time behind the confirmed position, so that PostgreSQL retains recent WAL
//! for replays.
//!
//! ```text
//!  slot ◄──── window ────► confirmed ◄─ in flight ─► received
//!   └─ the server may remove the WAL up to here
//! ```
//!
//! Any position at or before the confirmed one is safe to report: the server sends again whatever was committed past
//! it. See `docs/contributing/decisions/0008`.

use std::collections::VecDeque;
use std::time::Duration;

use tokio::time::Instant;
use waljet_event::{Lsn, Timestamp};

use crate::{Checkpoint, Confirmed};

/// How many steps a window is divided into. The position moves in these steps.
const STEPS: u32 = 256;

/// How much WAL stays available before the confirmed position.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ReplayWindow {
    /// How long WAL is retained; zero disables the window.
    pub age: Duration,
    /// The maximum size of the retained WAL, regardless of its age; `None` means no limit.
    pub max_bytes: Option<u64>,
}

impl ReplayWindow {
    /// Returns whether the slot stays behind the confirmed position.
    #[must_use]
    pub(crate) fn is_on(&self) -> bool {
        !self.age.is_zero()
    }
}

/// Delays confirmed positions by the replay window before they are reported to PostgreSQL.
#[derive(Debug)]
pub(crate) struct ReplayWindowTracker {
    window: ReplayWindow,
    /// Samples of the confirmed position with the time of their confirmation, oldest first. They are at least
    /// `window.age / STEPS` apart, which bounds their number.
    marks: VecDeque<(Instant, Lsn)>,
    confirmed: Lsn,
    /// The latest position that was confirmed longer ago than the window's age.
    last_expired: Lsn,
}

impl ReplayWindowTracker {
    pub(crate) fn new(window: ReplayWindow) -> Self {
        Self { window, marks: VecDeque::new(), confirmed: Lsn::ZERO, last_expired: Lsn::ZERO }
    }

    pub(crate) fn is_on(&self) -> bool {
        self.window.is_on()
    }

    /// Starts a connection at a position that is already confirmed. If an earlier process confirmed the position, its
    /// age is measured from that process's checkpoint. `clock` is the wall-clock time that corresponds to `now`.
    pub(crate) fn begin(&mut self, start: Confirmed, stored: Option<&Checkpoint>, clock: Timestamp, now: Instant) {
        // Forget positions past the start. They may be from an abandoned timeline, and must not be reported to this
        // slot.
        self.marks.retain(|(_, lsn)| *lsn <= start.lsn);
        self.last_expired = self.last_expired.min(start.lsn);
        self.confirmed = start.lsn;
        let earlier_checkpoint = stored.filter(|stored| self.marks.is_empty() && stored.confirmed == start);
        let age_micros =
            earlier_checkpoint.map_or(0, |stored| clock.0.saturating_sub(stored.at.0).max(0).unsigned_abs());
        let confirmed_at = now.checked_sub(Duration::from_micros(age_micros).min(self.window.age)).unwrap_or(now);
        if self.marks.back().is_none_or(|(_, lsn)| *lsn < start.lsn) {
            self.marks.push_back((confirmed_at, start.lsn));
        }
    }

    /// Records that a position was confirmed at `now`.
    pub(crate) fn confirm(&mut self, lsn: Lsn, now: Instant) {
        self.confirmed = self.confirmed.max(lsn);
        let is_next_sample =
            |(at, last): &(Instant, Lsn)| now.duration_since(*at) >= self.window.age / STEPS && *last < lsn;
        if self.is_on() && self.marks.back().is_none_or(is_next_sample) {
            self.marks.push_back((now, lsn));
        }
    }

    /// Returns the position that can be reported to the server.
    pub(crate) fn reportable_position(&mut self, now: Instant) -> Lsn {
        if !self.is_on() {
            return self.confirmed;
        }
        while let Some((_, lsn)) =
            self.marks.front().filter(|(at, _)| now.saturating_duration_since(*at) >= self.window.age)
        {
            self.last_expired = *lsn;
            self.marks.pop_front();
        }
        // Advance further if the retained WAL would otherwise exceed `max_bytes`.
        let limit = self.window.max_bytes.map_or(Lsn::ZERO, |limit| Lsn(self.confirmed.0.saturating_sub(limit)));
        self.last_expired.max(limit)
    }

    /// How often to check whether a later position can be reported.
    pub(crate) fn poll_interval(&self) -> Duration {
        (self.window.age / STEPS).clamp(Duration::from_millis(100), Duration::from_secs(10))
    }
}

#[cfg(test)]
mod tests {
    use waljet_event::History;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn window(seconds: u64, max_bytes: Option<u64>) -> ReplayWindow {
        ReplayWindow { age: Duration::from_secs(seconds), max_bytes }
    }

    fn at(lsn: u64) -> Confirmed {
        Confirmed { history: History { system_id: 1, timeline: 1 }, lsn: Lsn(lsn) }
    }

    #[test]
    fn without_a_window_every_confirmed_position_is_reported() {
        let (mut replay_window, now) = (ReplayWindowTracker::new(ReplayWindow::default()), Instant::now());
        replay_window.begin(at(10), None, Timestamp(0), now);
        assert_eq!(replay_window.reportable_position(now), Lsn(10));
        replay_window.confirm(Lsn(20), now);
        assert_eq!(replay_window.reportable_position(now), Lsn(20));
        assert!(replay_window.marks.len() <= 1);
    }

    #[test]
    fn a_position_is_reported_after_the_time_of_the_window() {
        let (mut replay_window, start) = (ReplayWindowTracker::new(window(256, None)), Instant::now());
        replay_window.begin(at(10), None, Timestamp(0), start);
        for second in 1..=300 {
            let now = start + SECOND * second;
            replay_window.confirm(Lsn(10 + u64::from(second)), now);
            let released = replay_window.reportable_position(now);
            assert!(released <= Lsn(10 + u64::from(second).saturating_sub(256)), "{second}: {released}");
            // In steps of a 256th.
            assert!(second < 256 || released >= Lsn(10 + u64::from(second) - 257), "{second}: {released}");
        }
        // After a long idle time, all of it.
        assert_eq!(replay_window.reportable_position(start + SECOND * 600), Lsn(310));
    }

    #[test]
    fn no_more_wal_is_held_than_the_limit() {
        let (mut replay_window, now) = (ReplayWindowTracker::new(window(3600, Some(100))), Instant::now());
        replay_window.begin(at(1000), None, Timestamp(0), now);
        assert_eq!(replay_window.reportable_position(now), Lsn(900));
        replay_window.confirm(Lsn(5000), now);
        assert_eq!(replay_window.reportable_position(now), Lsn(4900));
    }

    #[test]
    fn a_new_process_counts_from_the_time_of_the_checkpoint() {
        let (mut replay_window, now) = (ReplayWindowTracker::new(window(60, None)), Instant::now());
        let stored = Checkpoint::new(at(500), Timestamp(1_000_000));
        replay_window.begin(at(500), Some(&stored), Timestamp(51_000_000), now);
        assert_eq!(replay_window.reportable_position(now), Lsn(0));
        // The machine may have started less than that long ago.
        let early = replay_window.marks.front().is_some_and(|(at, _)| *at < now);
        assert_eq!(replay_window.reportable_position(now + SECOND * if early { 10 } else { 60 }), Lsn(500));
    }

    #[test]
    fn later_positions_of_an_old_timeline_are_not_reported_to_the_next() {
        let (mut replay_window, now) = (ReplayWindowTracker::new(window(60, None)), Instant::now());
        replay_window.begin(at(500), None, Timestamp(0), now);
        replay_window.confirm(Lsn(900), now + SECOND);
        let next = Confirmed { history: History { system_id: 1, timeline: 2 }, lsn: Lsn(700) };
        replay_window.begin(next, None, Timestamp(0), now + SECOND * 2);
        assert_eq!(replay_window.reportable_position(now + SECOND * 61), Lsn(500));
        assert_eq!(replay_window.reportable_position(now + SECOND * 70), Lsn(700));
    }

    #[test]
    fn memory_is_bounded_however_often_something_is_confirmed() {
        let (mut replay_window, start) = (ReplayWindowTracker::new(window(256, None)), Instant::now());
        for millis in 0..100_000 {
            replay_window.confirm(Lsn(millis), start + Duration::from_millis(millis));
        }
        assert!(replay_window.marks.len() <= 257, "{}", replay_window.marks.len());
    }

    #[test]
    fn only_the_checkpoint_of_the_first_position_shortens_its_wait() {
        let now = Instant::now() + SECOND * 600;
        for (checkpoint, released) in [(500, 500), (400, 0)] {
            let (mut replay_window, stored) =
                (ReplayWindowTracker::new(window(512, None)), Checkpoint::new(at(checkpoint), Timestamp(0)));
            replay_window.begin(at(500), Some(&stored), Timestamp(500_000_000), now);
            replay_window.begin(at(500), None, Timestamp(0), now);
            replay_window.confirm(Lsn(500), now + SECOND * 5);
            assert_eq!((replay_window.marks.len(), replay_window.poll_interval()), (1, SECOND * 2));
            assert_eq!(replay_window.reportable_position(now + SECOND * 12), Lsn(released));
        }
    }
}
