//! Shortens the pauses between reads of the replication socket if they block the server (multiplicative decrease, with
//! a slow increase). The reader pauses so that the server sends its messages in larger packets.
//!
//! A pause must end before the server's send buffer is full. The size of that buffer is unknown. But if it was full,
//! the server wrote nothing at the end of the pause, which the timestamps in its messages show.

use std::collections::VecDeque;
use std::time::Duration;

use waljet_event::Timestamp;

/// A pause at whose end the server wrote nothing adds this many points, and any other pause takes one away. A single
/// such pause does not prove that its buffer was full: the server may have waited for a CPU or read a transaction.
const IDLE_POINTS: u32 = 3;
/// With this many points, pauses are too long.
const MAX_IDLE_POINTS: u32 = 4 * IDLE_POINTS;
/// The factors by which pauses then become shorter, and by which they grow again otherwise.
const SHORTER: f64 = 0.75;
const LONGER: f64 = 1.01;
/// The smallest share of a pause. With a shorter pause, not even the receive buffer fills.
const MIN_SHARE: f64 = 0.1;

/// Scales the wanted length of pauses down to a length during which the server can keep writing.
#[derive(Debug)]
pub(super) struct PauseLength {
    /// The factor for the wanted length, between `MIN_SHARE` and 1.
    share: f64,
    /// The start and end of the last tenth of each pause, in microseconds of the server's clock. An entry is removed
    /// when a message arrives that was written at its start or later.
    pause_ends: VecDeque<(i64, i64)>,
    /// The points for recent pauses at whose end the server was idle.
    idle_points: u32,
}

impl PauseLength {
    pub(super) fn new() -> Self {
        Self { share: 1.0, pause_ends: VecDeque::new(), idle_points: 0 }
    }

    /// Returns the wanted length of a pause, scaled by the current share.
    pub(super) fn of(&self, wanted: Duration) -> Duration {
        wanted.mul_f64(self.share)
    }

    /// Records a pause that begins at `now` on the server's clock, and returns its length.
    pub(super) fn begin(&mut self, wanted: Duration, now: Timestamp) -> Duration {
        let length = self.of(wanted);
        let micros = length.as_micros() as i64;
        // This is a queue, because the messages that decide about an earlier pause may not have arrived yet.
        self.pause_ends.push_back((now.0.saturating_add(micros - micros / 10), now.0.saturating_add(micros)));
        length
    }

    /// Records when the server wrote the next message.
    #[inline]
    pub(super) fn message(&mut self, written: Timestamp) {
        while let Some(&(from, end)) = self.pause_ends.front()
            && written.0 >= from
        {
            self.pause_ends.pop_front();
            self.adjust_share(written, end);
        }
    }

    /// Adjusts the share after a pause, based on the first message written in the pause's last tenth or later.
    #[cold]
    fn adjust_share(&mut self, written: Timestamp, end: i64) {
        // A message from before the end shows that the server could still write, so pauses may grow.
        if written.0 <= end {
            (self.share, self.idle_points) = ((self.share * LONGER).min(1.0), self.idle_points.saturating_sub(1));
        } else if self.idle_points + IDLE_POINTS < MAX_IDLE_POINTS {
            self.idle_points += IDLE_POINTS;
        } else {
            (self.share, self.idle_points) = ((self.share * SHORTER).max(MIN_SHARE), 0);
        }
    }
}
