//! The settings that the scheduling of webhooks depends on: `Policy` for one target (endpoint), and `DeliveryLimits`
//! for all of them.

use std::time::Duration;

use serde::{Deserialize, Serialize};

/// The settings of one target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Policy {
    pub(crate) ordering: Ordering,
    /// The maximum number of requests in flight.
    pub(crate) concurrency: u32,
    /// The average time between two requests; zero for no limit.
    pub(crate) interval: Duration,
    /// The deadline of a request.
    pub(crate) timeout: Duration,
    /// The statuses that make an event a dead letter at once.
    pub(crate) final_statuses: Statuses,
    pub(crate) paused: bool,
    /// If the target is paused and one of its events reaches this age, all its events get rows, so that they no longer
    /// need the stream.
    pub(crate) copy_after: Option<Duration>,
    /// A hash of the conditions that select the target's events. If it changes, the waiting events are selected and
    /// counted again.
    pub(crate) filter: i64,
}

/// A set of HTTP statuses from 400 to 655, as bits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Statuses([u64; 4]);

impl Statuses {
    pub(crate) const NONE: Self = Self([0; 4]);

    pub(super) fn contains(&self, status: u16) -> bool {
        let (word, bit) = Self::position(status);
        self.0.get(word).is_some_and(|word| word & bit != 0)
    }

    /// Returns the word index and bit mask of a status. A status below 400 wraps to an index that is out of range.
    fn position(status: u16) -> (usize, u64) {
        let number = usize::from(status.wrapping_sub(400));
        (number / 64, 1 << (number % 64))
    }
}

impl FromIterator<u16> for Statuses {
    fn from_iter<T: IntoIterator<Item = u16>>(statuses: T) -> Self {
        let mut set = Self::NONE;
        for (word, bit) in statuses.into_iter().map(Self::position) {
            if let Some(word) = set.0.get_mut(word) {
                *word |= bit;
            }
        }
        set
    }
}

/// Which events of a target wait for each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Ordering {
    /// The events of one aggregate are delivered in order.
    Aggregate,
    /// No event waits for another.
    None,
}

/// What happens to the later events of a dead letter's aggregate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterDeadLetter {
    /// The later events wait until the dead letter is delivered or discarded.
    Park,
    /// The later events are delivered.
    Pass,
}

/// The settings that all targets share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeliveryLimits {
    /// The maximum number of requests in flight, for all targets together.
    pub requests: usize,
    /// The initial backoff before a retry or a probe.
    pub first_pause: Duration,
    /// The maximum backoff.
    pub longest_pause: Duration,
    /// An event that has failed for this long, while its target was up, is a dead letter.
    pub retry_for: Duration,
    /// A target that has failed for this long is paused.
    pub longest_outage: Duration,
    /// What happens after a dead letter.
    pub after_dead_letter: AfterDeadLetter,
    /// The maximum number of events that are read ahead for one target.
    pub window: usize,
    /// The maximum number of a target's events that have failed or wait behind a failed event.
    pub failed_events: usize,
}

impl Default for DeliveryLimits {
    fn default() -> Self {
        Self {
            requests: 2048,
            first_pause: Duration::from_secs(5),
            longest_pause: Duration::from_secs(300),
            retry_for: Duration::from_secs(3 * 24 * 3600),
            longest_outage: Duration::from_secs(7 * 24 * 3600),
            after_dead_letter: AfterDeadLetter::Park,
            window: 1024,
            failed_events: 100_000,
        }
    }
}

impl DeliveryLimits {
    /// Returns an exponential backoff with jitter: the initial backoff, multiplied `steps` times by `factor`, plus a
    /// random part of up to a half. The jitter spreads out requests that failed together.
    pub(super) fn backoff(&self, factor: u32, steps: u32, random: &mut fastrand::Rng) -> Duration {
        // Leave headroom, so that the maximum backoff has jitter too.
        let cap = (self.longest_pause * 2 / 3).max(self.first_pause);
        let pause = self.first_pause.saturating_mul(factor.saturating_pow(steps)).min(cap);
        pause.mul_f64(1.0 + random.f64() / 2.0).min(self.longest_pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_up_to_the_limit_without_an_overflow() {
        let (limits, mut random) = (DeliveryLimits::default(), fastrand::Rng::with_seed(1));
        assert!((20..30).contains(&limits.backoff(2, 2, &mut random).as_secs()));
        for steps in [6, 20, 40, u32::MAX] {
            assert!((200..=300).contains(&limits.backoff(2, steps, &mut random).as_secs()));
        }
    }

    #[test]
    fn what_has_failed_together_is_spread_over_half_of_the_pause() {
        let (limits, mut random) = (DeliveryLimits::default(), fastrand::Rng::with_seed(1));
        let mut half_seconds = [0; 15];
        for _ in 0..1000 {
            half_seconds[limits.backoff(3, 0, &mut random).as_millis() as usize / 500] += 1;
        }
        assert_eq!(half_seconds[..10], [0; 10]);
        assert!(half_seconds[10..].iter().all(|count| (150..250).contains(count)), "{half_seconds:?}");
    }
}
