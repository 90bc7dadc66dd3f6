//! The fault bench: random schedules of faults under load, in every publisher mode, and a comparison of committed with stored events at the end.
//!
//! - [`schedule`]: when which fault comes, from a seed.
//! - [`fault`]: what is done to a relay between one broker and one database.
//! - [`bench`]: the servers, the proxies and the load that a run needs.
//! - [`tally`]: what was done, counted.
//! - [`runs`]: one run for each publisher mode; [`poison`]: events among them that are refused; [`history`]: servers that go back to an earlier time or get another [`change`]; [`cluster`]: three brokers.
//! - [`together`]: the relay and its [`readers`], with cleanup and dead letters, compared with a [`ledger`].
//!
//! The seed is printed, and `WALJET_SEED=7` repeats the schedule (but not the timing of the servers). `WALJET_SOAK_MINUTES`, set by `./test
//! --long soak`, is divided among the random runs, which then go one after the other, so that together they take about that long.

mod bench;
mod change;
mod cluster;
mod fault;
mod history;
mod ledger;
mod poison;
mod readers;
mod runs;
mod schedule;
mod steady;
mod tally;
mod together;

use std::time::Duration;

use waljet_testbed::Pair;

/// How long a run may take to finish after the last fault.
const LIMIT: Duration = Duration::from_secs(180);

/// The random runs that share the minutes: eight on one broker, two with poison, two on three brokers, seven with servers that are
/// changed, three with all parts.
const RUNS: u32 = 22;

/// How long a run lasts unless minutes are given.
const SHORT: Duration = Duration::from_secs(12);

/// Returns the minutes of `./test --long soak`, or `None` in a short run.
fn soak_minutes() -> Option<u64> {
    std::env::var("WALJET_SOAK_MINUTES").ok().map(|text| text.parse().unwrap())
}

/// Returns how long one run lasts.
fn length() -> Duration {
    soak_minutes().map_or(SHORT, |minutes| Duration::from_secs(minutes * 60) / RUNS)
}

/// Returns the servers for the runs of a mode, each with the name of its run: in a soak, all pairs that have the mode, otherwise one.
fn pairs(mode: &str) -> anyhow::Result<Vec<(String, Pair)>> {
    let newest = (format!("{mode}, newest servers"), Pair::newest()?);
    let oldest = (format!("{mode}, oldest servers"), Pair::oldest()?);
    let soak = soak_minutes().is_some();
    Ok(match mode {
        "chain" | "lanes" | "serial" if soak => vec![newest, oldest],
        "serial" => vec![oldest],
        _ => vec![newest],
    })
}

/// The seed of a run.
fn printed_seed(run: &str) -> anyhow::Result<u64> {
    let seed = waljet_integration::seed()?;
    println!("{run}: repeat with WALJET_SEED={seed}");
    Ok(seed)
}
