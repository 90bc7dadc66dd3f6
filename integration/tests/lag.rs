//! The lag that the relay reports, in each of its states.
//!
//! The lag between a restart and its first event is tested in the simulation, which can pause at that moment.

use anyhow::{Context, Result, ensure};
use async_nats::jetstream;
use serde_json::Value;
use waljet_integration::{LIMIT, commit_singly, edit_stream, newest, status};
use waljet_testbed::{Mode, Proxy, Rig, connect, wait_for};

/// Returns the two lags as the metrics have them; `None` if they are not there.
async fn lag(rig: &Rig) -> Result<(Option<f64>, Option<f64>)> {
    let page = rig.get("/metrics").await?.body;
    let value = |name: &str| page.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' ')?.parse().ok());
    Ok((value("waljet_lag_seconds"), value("waljet_lag_bytes")))
}

/// Waits until both lags are what they should be.
async fn shows(rig: &Rig, what: &str, good: impl Fn(f64, f64) -> bool) -> Result<()> {
    let what = format!("the lag of a relay {what}");
    let shown = wait_for(&what, LIMIT, async || {
        let (seconds, bytes) = lag(rig).await?;
        ensure!(seconds.zip(bytes).is_some_and(|(seconds, bytes)| good(seconds, bytes)), "{seconds:?} s, {bytes:?} B");
        Ok::<_, anyhow::Error>(true)
    });
    shown.await.with_context(|| rig.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_lag_is_right_whatever_is_frozen() -> Result<()> {
    let mut rig = newest().await?;
    let proxy = Proxy::start(rig.postgres.port())?;
    rig.set("postgres.url", &rig.postgres.url_at(proxy.port()))?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    shows(&rig, "that is idle", |seconds, bytes| seconds == 0.0 && bytes < 1e4).await?;

    rig.nats.freeze().await?;
    commit_singly(&client, 3000).await?;
    // More than the window holds, so that most of it is not even received.
    shows(&rig, "whose broker is frozen", |seconds, bytes| seconds > 2.0 && bytes > 3e5).await?;
    // Received again just now, but committed long ago.
    rig.relay()?.kill()?;
    rig.start_relay()?;
    wait_for("the next process to have received events", LIMIT, async || {
        let status = status(&rig).await?;
        let received = status["window"]["oldest_unacked_seconds"].as_f64().unwrap_or(0.0);
        let committed = status["lag_seconds"].as_f64().unwrap_or(0.0);
        ensure!(received > 0.0 && committed > received + 2.0, "{committed} s since the commit, {received} s received");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    shows(&rig, "with a backlog", |_, bytes| bytes > 3e5).await?;
    rig.nats.thaw().await?;
    shows(&rig, "that has worked off its backlog", |seconds, bytes| seconds == 0.0 && bytes < 1e4).await?;

    // Without a connection, the relay cannot know which events are committed.
    proxy.set(Mode::Reset)?;
    commit_singly(&client, 10).await?;
    shows(&rig, "that has lost the database", |seconds, _| seconds > 2.0).await?;
    proxy.set(Mode::Pass)?;
    shows(&rig, "that has found it again", |seconds, bytes| seconds == 0.0 && bytes < 1e4).await?;
    rig.settle(LIMIT).await?;

    proxy.set(Mode::Reset)?;
    rig.relay()?.kill()?;
    rig.start_relay()?;
    wait_for("a relay that knows nothing to say so", LIMIT, async || {
        Ok::<_, anyhow::Error>(rig.get("/metrics").await?.body.contains("waljet_ready 0"))
    })
    .await?;
    ensure!(lag(&rig).await? == (None, None), "{:?}", lag(&rig).await?);
    assert_eq!(status(&rig).await?["lag_seconds"], Value::Null);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catch_up_counts_from_the_last_position_before_the_gap() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("postgres.on_gap", "catch-up")?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 10).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    client.batch_execute("SELECT pg_drop_replication_slot('waljet')").await?;
    commit_singly(&client, 3000).await?;
    // So that it does not finish while the test reads the lag.
    let discard = jetstream::stream::DiscardPolicy::New;
    edit_stream(&rig.nats.url(), |config| (config.max_messages, config.discard) = (20, discard)).await?;
    rig.start_relay()?;
    shows(&rig, "that catches up", |seconds, bytes| seconds > 2.0 && bytes > 3e5).await?;
    edit_stream(&rig.nats.url(), |config| config.max_messages = -1).await?;
    shows(&rig, "that has caught up", |seconds, bytes| seconds == 0.0 && bytes < 1e4).await?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}
