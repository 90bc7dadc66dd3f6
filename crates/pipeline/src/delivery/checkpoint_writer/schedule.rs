//! Decides when the checkpoint (the relay's saved WAL position) is saved next.
//!
//! An idle relay's position still advances, because other sessions write WAL. Saving that position writes WAL, too,
//! which advances it again. To keep an idle relay from saving constantly, these saves are delayed with exponential
//! backoff.

use std::time::Duration;

use tokio::time::Instant;

/// The initial delay before saving a position that has barely moved.
const FIRST_DELAY: Duration = Duration::from_secs(3);

/// The limit up to which the delay doubles.
const MAX_DELAY: Duration = Duration::from_secs(300);

/// When a position must be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    /// At a fixed time.
    At(Instant),
    /// After the current backoff delay.
    AfterDelay,
    /// There is nothing to save.
    Never,
}

/// The backoff state.
#[derive(Debug, Default)]
pub(super) struct SaveSchedule {
    /// Since when a delayed save has been pending.
    waits_since: Option<Instant>,
    /// How many consecutive saves were delayed. Each one doubles the delay.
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

    /// Notes a save, whatever its reason. If a delayed save was pending, the next delay is twice as long.
    pub(super) fn saved(&mut self) {
        self.delayed += u32::from(self.waits_since.take().is_some());
    }
}
