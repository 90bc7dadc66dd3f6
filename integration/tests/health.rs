//! Readiness names a frozen server, even if no event waits for it.
//!
//! The relay's timeouts keep this below 10 s. The time is printed but not asserted, because the machine may be busy. With events in flight,
//! `bounds` freezes the broker for longer.

use std::time::Instant;

use anyhow::{Result, ensure};
use serde_json::Value;
use waljet_integration::{LIMIT, newest};
use waljet_testbed::Rig;

/// Waits until the relay is not ready, and makes sure that it names a port and gives a code.
async fn names(rig: &Rig, end: &str, port: u16) -> Result<()> {
    let frozen = Instant::now();
    let reason = rig.not_ready(LIMIT).await?;
    println!("after {:.1} s: {}", frozen.elapsed().as_secs_f64(), reason.trim());
    ensure!(reason.starts_with(end) && reason.contains(&format!("127.0.0.1:{port}")), "{reason}");
    let status: Value = serde_json::from_str(&rig.get("/status").await?.body)?;
    let code = status["code"].as_str().unwrap_or_default();
    ensure!(
        !code.is_empty() && status["reason"].as_str().is_some_and(|why| why.contains(&format!("[{code}]"))),
        "{status}"
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_relay_names_the_broker_that_is_frozen() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    rig.nats.freeze().await?;
    names(&rig, "sink: ", rig.nats.port()).await?;
    rig.nats.thaw().await?;
    rig.ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn an_idle_relay_names_the_database_that_is_frozen() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    rig.postgres.freeze().await?;
    names(&rig, "source: ", rig.postgres.port()).await?;
    rig.postgres.thaw().await?;
    rig.ready().await
}
