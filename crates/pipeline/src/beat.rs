//! Timers that fire together, so that an idle relay wakes its processor once for all regular work.

use std::time::Duration;

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

thread_local! {
    /// The time from which beats are counted. Each thread has its own, so that a simulated clock starts with its test.
    static BEGAN: Instant = Instant::now();
}

/// Returns the next whole multiple of `period`, counted from the first call on this thread. All tasks that wait for it
/// wake at the same time.
#[must_use]
pub fn next_beat(period: Duration) -> Instant {
    let (began, now) = (BEGAN.with(|began| *began), Instant::now());
    let past = now.saturating_duration_since(began).as_nanos() % period.as_nanos().max(1);
    now + period.saturating_sub(Duration::from_nanos(u64::try_from(past).unwrap_or_default()))
}

/// Ticks at once, and then at every beat. Missed ticks are skipped.
#[must_use]
pub fn beats(period: Duration) -> Interval {
    let last = next_beat(period).checked_sub(period).unwrap_or_else(Instant::now);
    let mut beats = interval_at(last, period);
    beats.set_missed_tick_behavior(MissedTickBehavior::Skip);
    beats
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn tasks_that_start_waiting_at_any_time_wake_together() {
        const SECOND: Duration = Duration::from_secs(1);
        let first = next_beat(SECOND);
        tokio::time::sleep(Duration::from_millis(300)).await;
        assert_eq!(next_beat(SECOND), first);
        assert_eq!(next_beat(SECOND * 2), first + SECOND);
        let (mut beats, began) = (beats(SECOND), Instant::now());
        beats.tick().await;
        assert_eq!(Instant::now(), began, "the first tick comes at once");
        beats.tick().await;
        assert_eq!(next_beat(SECOND), first + SECOND, "the second tick comes at the next beat");
        tokio::time::sleep(SECOND * 5 / 2).await;
        beats.tick().await;
        beats.tick().await;
        assert_eq!(next_beat(SECOND), first + SECOND * 4, "missed ticks are skipped");
    }
}
