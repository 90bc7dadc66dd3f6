//! Exponential backoff for the checkpoints of an idle relay, whose position advances only with other sessions' WAL.

use std::time::Duration;

use tokio::time::Instant;

/// The initial delay before saving a position that has barely moved.
const FIRST_DELAY: Duration = Duration::from_secs(3);

/// The limit up to which the delay doubles. Each save writes WAL, so without backoff saves would trigger each other.
const MAX_DELAY: Duration = Duration::from_secs(300);

/// When a position must be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    At(Instant),
    /// After the current backoff delay.
    AfterDelay,
    Never,
}

/// The backoff state: since when a save has been pending, and how many consecutive saves were delayed.
#[derive(Debug, Default)]
pub(super) struct SaveSchedule {
    waits_since: Option<Instant>,
    delayed: u32,
}

impl SaveSchedule {
    /// Returns the time of the next save, if any. A save at a fixed time resets the backoff.
    pub(super) fn time_of(&mut self, due: Due) -> Option<Instant> {
        match due {
            Due::At(time) => {
                *self = Self::default();
                Some(time)
            }
            Due::AfterDelay => {
                let delay = FIRST_DELAY.saturating_mul(1 << self.delayed.min(16)).min(MAX_DELAY);
                Some(*self.waits_since.get_or_insert_with(Instant::now) + delay)
            }
            Due::Never => None,
        }
    }

    /// Notes a save, whatever its reason.
    pub(super) fn saved(&mut self) {
        self.delayed += u32::from(self.waits_since.take().is_some());
    }
}
