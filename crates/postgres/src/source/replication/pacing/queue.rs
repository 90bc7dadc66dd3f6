//! Estimates from queueing delay whether messages are waiting in the server's send buffer. The reader of the
//! replication socket pauses between reads so that the server sends larger packets, but it must not pause while
//! messages wait.
//!
//! Each message carries the time at which the server wrote it. The smallest observed delay is the network latency plus
//! the offset between the two clocks. A message with a larger delay was queued. The size of a read would not show this,
//! because a network also delivers a long queue in small pieces.

use std::time::Duration;

use tokio::time::Instant;
use waljet_event::Timestamp;

/// How fast two clocks may drift apart: NTP's limit.
const DRIFT: f64 = 0.0005;
/// A message counts as queued only if its delay exceeds the smallest one by more than this plus half a round trip.
const JITTER: Duration = Duration::from_micros(500);
/// How often pauses are suspended to measure the smallest delay anew. Otherwise a slowly growing queue would look like
/// the drift of a clock.
const MEASURE_INTERVAL: Duration = Duration::from_secs(1);

/// What a message says about the queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueState {
    /// The message was queued, so later messages are probably queued, too.
    Waiting,
    /// The message was queued no longer than allowed.
    Short,
    /// The queue is short, but the reader must not pause, so that the smallest delay can be measured.
    Measuring,
}

/// The queue in the server's socket, as seen from here.
#[derive(Debug)]
pub(super) struct ServerQueue {
    /// The origin of our own clock.
    began: Instant,
    /// The extra delay that does not count as queueing.
    tolerance: Duration,
    /// The smallest observed delay of a message, in seconds. It includes the offset between the clocks.
    smallest_delay: f64,
    /// When the last measurement without pauses began.
    measurement_began: Instant,
}

impl ServerQueue {
    pub(super) fn new(now: Instant, round_trip: Duration) -> Self {
        Self { began: now, tolerance: JITTER + round_trip / 2, smallest_delay: f64::INFINITY, measurement_began: now }
    }

    /// Records the arrival of a message that was written at this time of the server. It may have been queued for
    /// `allowed` without counting as waiting.
    pub(super) fn arrived(&mut self, written: Timestamp, now: Instant, allowed: Duration) -> QueueState {
        let delay = self.seconds(now) - written.0 as f64 / 1e6;
        self.smallest_delay = self.smallest_delay.min(delay);
        let waited = delay - self.smallest_delay - self.tolerance.as_secs_f64();
        if waited > allowed.as_secs_f64() {
            return QueueState::Waiting;
        }
        if waited <= 0.0 && now >= self.measurement_began + MEASURE_INTERVAL {
            self.measurement_began = now;
        }
        // A pause delays messages, and so would distort the measurement. The result is therefore `Measuring` from when
        // a measurement is due until four times the tolerance after it has begun.
        if (4 * self.tolerance..MEASURE_INTERVAL).contains(&(now - self.measurement_began)) {
            QueueState::Short
        } else {
            QueueState::Measuring
        }
    }

    /// Estimates the server's clock: returns the timestamp that a message would carry if it arrived now without
    /// queueing.
    pub(super) fn server_time(&self, now: Instant) -> Timestamp {
        Timestamp(((self.seconds(now) - self.smallest_delay) * 1e6) as i64)
    }

    /// Returns the seconds on our clock, reduced by the largest possible drift.
    fn seconds(&self, now: Instant) -> f64 {
        (now - self.began).as_secs_f64() * (1.0 - DRIFT)
    }
}
