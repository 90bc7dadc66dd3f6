//! Estimates from queueing delay whether messages are waiting in the server's send buffer.
//!
//! Each message carries the time at which the server wrote it. The smallest observed delay is the network latency plus
//! the offset between the two clocks. A message with a larger delay was queued. The size of a read would not show this,
//! because a network also delivers a long queue in small pieces.

use std::time::Duration;

use tokio::time::Instant;
use waljet_event::Timestamp;

/// How fast two clocks may drift apart: NTP's limit.
const DRIFT: f64 = 0.0005;
/// A message that took this much longer than the fastest one, and half a round trip, has not waited.
const JITTER: Duration = Duration::from_micros(500);
/// How often the shortest time is measured without pauses. Otherwise a slowly growing queue would look like the drift
/// of a clock.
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
    shortest: f64,
    /// When the last measurement without pauses began.
    measured: Instant,
}

impl ServerQueue {
    pub(super) fn new(now: Instant, round_trip: Duration) -> Self {
        Self { began: now, tolerance: JITTER + round_trip / 2, shortest: f64::INFINITY, measured: now }
    }

    /// Records the arrival of a message that was written at this time of the server. It may have been queued for
    /// `allowed` without counting as waiting.
    pub(super) fn arrived(&mut self, written: Timestamp, now: Instant, allowed: Duration) -> QueueState {
        let took = self.seconds(now) - written.0 as f64 / 1e6;
        self.shortest = self.shortest.min(took);
        let waited = took - self.shortest - self.tolerance.as_secs_f64();
        if waited > allowed.as_secs_f64() {
            return QueueState::Waiting;
        }
        if waited <= 0.0 && now >= self.measured + MEASURE_INTERVAL {
            self.measured = now;
        }
        // A measurement forbids pauses for four tolerances, and is due again after the interval.
        if (4 * self.tolerance..MEASURE_INTERVAL).contains(&(now - self.measured)) {
            QueueState::Short
        } else {
            QueueState::Measuring
        }
    }

    /// Returns the time in a message that arrives now without having waited.
    pub(super) fn server_time(&self, now: Instant) -> Timestamp {
        Timestamp(((self.seconds(now) - self.shortest) * 1e6) as i64)
    }

    /// Returns the seconds on our clock, reduced by the largest possible drift.
    fn seconds(&self, now: Instant) -> f64 {
        (now - self.began).as_secs_f64() * (1.0 - DRIFT)
    }
}
