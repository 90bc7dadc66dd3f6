//! Exponential backoff with full jitter, for the relay's attempts to reach a server.
//!
//! A pause is a random time up to a limit. The limit doubles with each failure, up to a maximum, and begins anew when
//! a success has lasted. Consumers and webhooks have their own rules for retries.

use std::time::Duration;

use tokio::time::Instant;

/// The limit of the first pause after a failure. It is between the duration of a conflict with another publisher and
/// that of a leader election.
pub(crate) const DEFAULT_MIN_BACKOFF: Duration = Duration::from_millis(50);

/// The longest pause between two attempts: how long an operator is ready to wait after fixing the cause.
pub(crate) const DEFAULT_MAX_BACKOFF: Duration = Duration::from_secs(5);

/// How failures are retried.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RetryOptions {
    /// The maximum of the first pause.
    pub min: Duration,
    /// The maximum of all pauses.
    pub max: Duration,
}

impl Default for RetryOptions {
    fn default() -> Self {
        Self { min: DEFAULT_MIN_BACKOFF, max: DEFAULT_MAX_BACKOFF }
    }
}

/// If a success lasts this long, the next failure counts as the first one.
const STABLE_PERIOD: Duration = Duration::from_secs(10);

/// Counts the attempts, and returns the pause before the next one.
#[derive(Debug)]
pub struct Backoff {
    options: RetryOptions,
    attempts: u32,
    /// When the current period of success began.
    succeeded: Option<Instant>,
    /// The state of the xorshift generator, never 0.
    random: u64,
}

impl Backoff {
    /// Starts without attempts. `seed` determines the jitter, so that a simulation can be repeated.
    #[must_use]
    pub fn new(options: RetryOptions, seed: u64) -> Self {
        Self { options, attempts: 0, succeeded: None, random: seed | 1 }
    }

    /// Returns the pause before the next attempt: a random time up to a limit that doubles each time, and that is never
    /// longer than `within`.
    pub fn next_pause(&mut self, now: Instant, within: Option<Duration>) -> Duration {
        if self.succeeded.take().is_some_and(|since| now.duration_since(since) >= STABLE_PERIOD) {
            self.attempts = 0;
        }
        let max_pause = within.unwrap_or(self.options.max).min(self.options.max);
        let limit = self.options.min.saturating_mul(1 << self.attempts.min(20)).min(max_pause);
        self.attempts = self.attempts.saturating_add(1);
        limit.mul_f64(self.fraction())
    }

    /// Notes that an attempt succeeded.
    pub fn succeeded(&mut self, now: Instant) {
        self.succeeded.get_or_insert(now);
    }

    /// Makes the next failure count as the first one, because there was progress.
    pub fn reset(&mut self) {
        self.attempts = 0;
    }

    /// Returns how many attempts have failed since the last stable period.
    #[must_use]
    pub fn attempts(&self) -> u32 {
        self.attempts
    }

    /// Returns a number from 0 to 1 by xorshift: this is good enough for jitter, and a seed makes it repeatable.
    fn fraction(&mut self) -> f64 {
        self.random ^= self.random << 13;
        self.random ^= self.random >> 7;
        self.random ^= self.random << 17;
        (self.random >> 11) as f64 / (1u64 << 53) as f64
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OPTIONS: RetryOptions = RetryOptions { min: Duration::from_millis(50), max: Duration::from_secs(5) };

    #[tokio::test(start_paused = true)]
    async fn pauses_grow_up_to_the_cap_and_never_pass_it() {
        let mut backoff = Backoff::new(OPTIONS, 7);
        let pauses: Vec<_> = (0..40).map(|_| backoff.next_pause(Instant::now(), None)).collect();
        assert!(pauses.iter().all(|pause| *pause <= OPTIONS.max));
        assert!(pauses[0] <= OPTIONS.min);
        assert!(pauses[20..].iter().any(|pause| *pause > Duration::from_secs(2)), "{pauses:?}");
        let within = Duration::from_millis(500);
        assert!((0..40).all(|_| backoff.next_pause(Instant::now(), Some(within)) <= within));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_lasting_success_resets_the_pause() {
        let mut backoff = Backoff::new(OPTIONS, 7);
        for _ in 0..10 {
            backoff.next_pause(Instant::now(), None);
        }
        backoff.succeeded(Instant::now());
        tokio::time::advance(Duration::from_secs(1)).await;
        backoff.next_pause(Instant::now(), None);
        assert_eq!(backoff.attempts(), 11);

        backoff.succeeded(Instant::now());
        tokio::time::advance(STABLE_PERIOD).await;
        assert!(backoff.next_pause(Instant::now(), None) <= OPTIONS.min);
        assert_eq!(backoff.attempts(), 1);
    }
}
