//! Which seeds a simulation runs, and how it runs one.

use std::ops::Range;
use std::panic::resume_unwind;
use std::thread;

use tokio::runtime::Builder;

/// Returns the seeds to run. `WALJET_SIM_SEEDS=5000` sets their number, `WALJET_SIM_FIRST_SEED=500` sets the first one,
/// and `WALJET_SIM_SEED=7` repeats one.
pub(crate) fn seeds(usual: u64) -> Range<u64> {
    let number = |variable| std::env::var(variable).ok().map(|value| value.parse::<u64>().unwrap());
    let first = number("WALJET_SIM_FIRST_SEED").unwrap_or(0);
    let count = number("WALJET_SIM_SEEDS").unwrap_or(usual);
    number("WALJET_SIM_SEED").map_or(first..first + count, |seed| seed..seed + 1)
}

/// Runs one simulation on a new thread. Each thread aligns its ticks to its first timer, so on a thread that has
/// already run a simulation, the result would depend on the real time that has passed since.
pub(crate) fn with_paused_clock<T: Send, F: Future<Output = T>>(run: impl FnOnce() -> F + Send) -> T {
    let runtime = || Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let ran = thread::scope(|scope| scope.spawn(|| runtime().block_on(run())).join());
    ran.unwrap_or_else(|panic| resume_unwind(panic))
}
