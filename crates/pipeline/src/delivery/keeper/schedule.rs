//! Delays the saves of an idle relay, whose position moves only with the WAL of other sessions.

use std::time::Duration;

use tokio::time::Instant;

/// How long a position waits that is hardly worth a save.
const FIRST_DELAY: Duration = Duration::from_secs(3);

/// The wait doubles with each such save, up to this. So saves that cause new WAL cannot cause each other endlessly.
const LONGEST_DELAY: Duration = Duration::from_secs(300);

/// When a position must be stored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Due {
    At(Instant),
    /// Once it has waited for a while.
    AfterDelay,
    Never,
}

/// Since when a position waits, and how many saves in a row were delayed.
#[derive(Debug, Default)]
pub(super) struct Schedule {
    waits_since: Option<Instant>,
    delayed: u32,
}

impl Schedule {
    pub(super) fn time_of(&mut self, due: Due) -> Option<Instant> {
        match due {
            Due::At(time) => {
                *self = Self::default();
                Some(time)
            }
            Due::AfterDelay => {
                let delay = FIRST_DELAY.saturating_mul(1 << self.delayed.min(16)).min(LONGEST_DELAY);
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
