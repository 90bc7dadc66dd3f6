//! Timer coalescing: periodic timers are aligned, so that an idle relay wakes the CPU once for all its regular work.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

thread_local! {
    /// The origin that ticks are aligned to. Each thread has its own, so that a simulated clock starts with its test.
    static BEGAN: Instant = Instant::now();
}

/// Returns the next whole multiple of `period`, counted from the first call on this thread. All tasks that wait for it
/// wake at the same time.
#[must_use]
pub fn next_aligned_tick(period: Duration) -> Instant {
    let (began, now) = (BEGAN.with(|began| *began), Instant::now());
    let since_last_tick = now.saturating_duration_since(began).as_nanos() % period.as_nanos().max(1);
    now + period.saturating_sub(Duration::from_nanos(u64::try_from(since_last_tick).unwrap_or_default()))
}

/// Returns an interval that ticks at once, and then at each aligned multiple of `period`. Missed ticks are skipped.
#[must_use]
pub fn aligned_interval(period: Duration) -> Interval {
    let last = next_aligned_tick(period).checked_sub(period).unwrap_or_else(Instant::now);
    let mut aligned_interval = interval_at(last, period);
    aligned_interval.set_missed_tick_behavior(MissedTickBehavior::Skip);
    aligned_interval
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tasks_that_start_waiting_at_any_time_wake_together() {
        const SECOND: Duration = Duration::from_secs(1);
        let first = next_aligned_tick(SECOND);
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(next_aligned_tick(SECOND), first);
        assert_eq!(next_aligned_tick(SECOND * 2), first + SECOND);
        let (mut aligned_interval, began) = (aligned_interval(SECOND), Instant::now());
        aligned_interval.tick().await;
        assert_eq!(Instant::now(), began, "the first tick comes at once");
        aligned_interval.tick().await;
        assert_eq!(next_aligned_tick(SECOND), first + SECOND, "the second tick comes at the next beat");
        tokio::time::sleep(SECOND * 5 / 2).await;
        aligned_interval.tick().await;
        aligned_interval.tick().await;
        assert_eq!(next_aligned_tick(SECOND), first + SECOND * 4, "missed ticks are skipped");
    }
}
