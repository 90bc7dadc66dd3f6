//! Timers: their SQL, how the relay moves them, and what an operator sees. Relay and service have the least privileges.

mod failover;
mod functions;
mod moving;
mod repeating;
mod setup;

use anyhow::{Context, Result};
use serde_json::Value;
use waljet_integration::{LIMIT, run_cli};
use waljet_testbed::{Rig, wait_for};

use crate::common::timers::{create_roles, header, init, published, set_up, until, url, value};

/// Returns the problems of timers in `waljet status`.
async fn problems(rig: &Rig) -> Result<Vec<Value>> {
    let status: Value = serde_json::from_str(&run_cli(rig, &["status", "--json"]).await?.out)?;
    let all = status["problems"].as_array().context("the status has no problems")?;
    Ok(all.iter().filter(|problem| problem["part"] == "timers").cloned().collect())
}

/// Waits until the relay's metrics have a line that begins with this.
async fn metric(rig: &Rig, beginning: &str) -> Result<()> {
    let has_it = async || anyhow::Ok(rig.get("/metrics").await?.body.lines().any(|line| line.starts_with(beginning)));
    wait_for(beginning, LIMIT, has_it).await
}
