//! Which seeds a simulation runs, and how it runs one.

use std::ops::Range;

/// Returns the seeds to run. `WALJET_SIM_SEEDS=5000` sets their number, and `WALJET_SIM_SEED=7` repeats one.
pub(crate) fn seeds(usual: u64) -> Range<u64> {
    let number = |variable| std::env::var(variable).ok().map(|value| value.parse::<u64>().unwrap());
    number("WALJET_SIM_SEED").map_or_else(|| 0..number("WALJET_SIM_SEEDS").unwrap_or(usual), |seed| seed..seed + 1)
}

pub(crate) fn with_paused_clock<T>(run: impl Future<Output = T>) -> T {
    tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap().block_on(run)
}
