//! The load and the status for the tests of publisher modes.

use anyhow::Result;
use waljet_integration::{load, status};
use waljet_testbed::{Rig, Workload};

/// A moderate load, so that a kill hits the servers in the middle of their work.
pub(crate) async fn moderate_load(rig: &Rig) -> Result<Workload> {
    // One message at a time is slow, and more so on a busy machine.
    load(rig, if mode(rig).await? == "serial" { 60.0 } else { 400.0 }).await
}

pub(crate) async fn mode(rig: &Rig) -> Result<String> {
    Ok(status(rig).await?["sink"]["mode"].as_str().unwrap_or_default().to_owned())
}
