//! Reads a relay's status from the database, for commands that cannot reach its admin endpoint. The active process (the
//! leader) of `waljet serve` stores it with its lease: the row that it renews to show that it is alive.

use std::time::Duration;

use waljet_config::Config;
use waljet_job::units::format_duration;
use waljet_postgres::installation::Leader;

use super::RunningRelay;
use crate::served;

/// Returns the status and where it is from, or why there is none.
pub(super) async fn status(config: &Config) -> Result<(RunningRelay, String), String> {
    let leader = served::leader(config).await.map_err(|fault| fault.summary())?;
    let Leader { process, runs, silent_for, state, state_age } =
        leader.ok_or("no process of waljet serve is running")?;
    if !runs {
        let time = format_duration(Duration::from_secs(silent_for as u64));
        return Err(format!("waljet serve on {process} has not renewed its lease for {time}"));
    }
    let Some((relay, age)) = state.as_deref().and_then(RunningRelay::parse).zip(state_age) else {
        return Err(format!("waljet serve on {process} is starting, and has not stored its state yet"));
    };
    let from = format!("the database, where waljet serve on {process} stored it {age:.1} s ago");
    Ok((relay.with("state_age_seconds", &age), from))
}
