//! The connection to NATS, JetStream, and events that a broker refuses temporarily.

use anyhow::{Result, ensure};
use waljet_integration::{
    LIMIT, broker, confirmed_at_most, fails, found, good, insert, newest, not_ready, rig, sql_on, wal_end,
};

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_does_not_answer_is_reported_at_once_and_waited_for() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    rig.nats.stop().await?;
    let address = format!("nats://127.0.0.1:{}", rig.nats.port());
    found(&rig, "nats-unreachable").await?.says(&[&address]).hints(&["start the server, or correct nats.url"]);
    rig.start_relay()?;
    let reason = not_ready(&rig, "[nats-unreachable]", LIMIT).await?;
    assert!(reason.contains(&address), "{reason}");
    insert(&rig, 1..=3).await?;
    rig.nats.start_again().await?;
    rig.ready().await?;
    rig.settle(LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_without_jetstream_is_named_with_the_block_that_enables_it() -> Result<()> {
    let mut rig = rig(|options| options.nats.jetstream = None).await?;
    let hint = ["jetstream {} in the server's configuration", "nats.domain"];
    fails(&rig, &["init"], 1, "jetstream-unavailable").await?.hints(&["enable JetStream on the server"]);
    found(&rig, "jetstream-unavailable").await?.hints(&hint);
    // `init` has created nothing, and a relay waits for the broker only if the database is prepared.
    sql_on(&rig, include_str!("../../../migrations/0001_outbox.up.sql")).await?;
    sql_on(&rig, "CREATE PUBLICATION waljet FOR TABLE outbox WITH (publish = 'insert')").await?;
    sql_on(&rig, "SELECT pg_create_logical_replication_slot('waljet', 'pgoutput')").await?;
    rig.start_relay()?;
    not_ready(&rig, "[jetstream-unavailable]", LIMIT).await?;
    insert(&rig, 1..=3).await?;
    rig.nats.reload(&format!("jetstream {{ store_dir: {:?} }}", rig.nats.store_dir())).await?;
    rig.init().await?;
    rig.ready().await?;
    rig.settle(LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_is_missing_is_waited_for_and_then_gets_everything_in_order() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    broker(&rig).await?.delete_stream(waljet_testbed::STREAM).await?;
    found(&rig, "stream-missing").await?.says(&["stream \"OUTBOX\""]).hints(&["waljet init"]);
    rig.start_relay()?;
    not_ready(&rig, "[stream-missing]", LIMIT).await?;
    let end = wal_end(&rig).await?;
    insert(&rig, 1..=50).await?;
    // It has tried again with the events in its window, and confirmed nothing.
    waljet_testbed::wait_for("events in the window", LIMIT, async || {
        let status = waljet_integration::status(&rig).await?;
        ensure!(status["window"]["events"] == 50, "{}", status["window"]);
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    ensure!(confirmed_at_most(&rig, &end).await?, "the slot was moved");
    rig.init().await?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    comparison.check()?;
    ensure!(comparison.stored == 50, "{comparison}");
    // While the relay runs, `check` would report that its slot is in use.
    rig.relay()?.terminate(LIMIT)?;
    good(&rig).await?;
    Ok(())
}
