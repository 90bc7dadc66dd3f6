//! Timer coalescing: intervals that are aligned to the wall clock, so that they fire together.

use std::time::{Duration, SystemTime};

use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// Ticks at once, and then at whole seconds of the clock.
///
/// An idle dispatcher spends more on waking up than on what it then does. This way, the timers of all its consumers and
/// the requests of their idle workers share a few wake-ups.
///
/// Workers are other processes, so only the wall clock can align them. The relay aligns the timers of one thread
/// instead, because its simulations must not depend on the wall clock.
pub fn ticks(period: Duration) -> Interval {
    let clock = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    let now = Instant::now();
    let fraction = Duration::from_nanos(clock.subsec_nanos().into());
    let mut ticks = interval_at(now.checked_sub(fraction).unwrap_or(now), period);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    ticks
}
