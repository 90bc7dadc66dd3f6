//! What a relay reports of consumers.

use anyhow::{Result, ensure};
use tokio_postgres::NoTls;
use waljet_consumer::Database;
use waljet_integration::{LIMIT, broker, commit_singly, newest, status};
use waljet_testbed::{Rig, STREAM, connect, wait_for};

/// The grants that the manual of release 0.1.0 gave.
const GRANTS: &str = "
    CREATE ROLE watcher LOGIN;
    GRANT USAGE ON SCHEMA waljet TO watcher;
    GRANT SELECT ON waljet.consumer, waljet.consumer_position TO watcher;
    GRANT SELECT (consumer, dead) ON waljet.consumer_event TO watcher";

/// Starts a relay that watches a consumer which has stopped with three unprocessed events.
pub(crate) async fn watched(name: &str) -> Result<Rig> {
    let mut rig = newest().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 3).await?;
    rig.settle(LIMIT).await?;
    let consumer = waljet_consumer::connect(rig.nats.url(), Database::new(&rig.postgres.url(), NoTls)?).await?;
    consumer.named(name).stream(STREAM).events().await?.next().await?;
    client.batch_execute(GRANTS).await?;
    rig.set("consumers.databases", &format!("postgres://watcher@127.0.0.1:{}/postgres", rig.postgres.port()))?;
    rig.relay()?.start_again()?;
    metric(&rig, "waljet_consumer_lag_messages", 3).await?;
    Ok(rig)
}

async fn metric(rig: &Rig, name: &str, value: u32) -> Result<()> {
    wait_for(&format!("{name} to be {value}"), LIMIT, async || {
        let page = rig.get("/metrics").await?.body;
        let line = page.lines().find(|line| line.starts_with(name));
        ensure!(line.is_some_and(|line| line.ends_with(&format!("}} {value}"))), "{line:?}");
        anyhow::Ok(true)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopped_consumer_a_gap_and_an_unreadable_database_are_reported() -> Result<()> {
    let rig = watched("billing").await?;
    metric(&rig, "waljet_consumer_running", 0).await?;
    metric(&rig, "waljet_consumer_gap", 0).await?;
    ensure!(status(&rig).await?["consumers"][0]["lag_seconds"].as_f64() > Some(0.0));

    broker(&rig).await?.get_stream(STREAM).await?.purge().sequence(3).await?;
    metric(&rig, "waljet_consumer_gap", 1).await?;
    let rewind = rig.waljet(&["consumers", "rewind", "billing", "--since", "1h", "--yes"]).await?;
    let error = String::from_utf8_lossy(&rewind.stderr);
    ensure!(!rewind.status.success() && error.contains("consumer-events-expired"), "{error}");

    connect(&rig.postgres.url()).await?.batch_execute("REVOKE SELECT ON waljet.consumer FROM watcher").await?;
    metric(&rig, "waljet_consumers_readable", 0).await?;
    ensure!(!rig.get("/metrics").await?.body.contains("waljet_consumer_running"), "an old value is reported");
    ensure!(status(&rig).await?["consumer_faults"][0]["message"].is_string());
    rig.ready().await
}
