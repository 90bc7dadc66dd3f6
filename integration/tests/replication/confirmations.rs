//! What is confirmed, and when.

use anyhow::{Result, ensure};
use async_nats::jetstream::stream::DiscardPolicy;
use serde_json::json;
use waljet_integration::{CONFIRMED, END, LIMIT, edit_stream, insert, newest, not_ready, position, status, stored};
use waljet_testbed::{Mode, Proxy, connect, large_transaction, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn a_part_of_a_transaction_confirms_nothing_of_it() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    edit_stream(&rig.nats.url(), |config| (config.max_messages, config.discard) = (150, DiscardPolicy::New)).await?;
    large_transaction(&rig.postgres.url(), 250, 10).await?;
    let committed = position(&rig, END).await?;
    not_ready(&rig, "[stream-full]", LIMIT).await?;
    stored(&rig, 150).await?;
    let held = position(&rig, CONFIRMED).await?;
    ensure!(held < committed, "{held} was confirmed, the transaction ends at {committed}");

    rig.relay()?.kill()?;
    edit_stream(&rig.nats.url(), |config| config.max_messages = -1).await?;
    rig.relay()?.start_again()?;
    rig.settle(LIMIT).await?;
    assert_eq!(status(&rig).await?["events"], json!({ "stored": 100, "duplicate": 0, "skipped": 150 }));
    let comparison = rig.compare().await?;
    comparison.check()?;
    assert_eq!(comparison.stored, 250);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_somebody_else_moved_is_a_gap_to_a_relay_that_runs() -> Result<()> {
    let mut rig = newest().await?;
    let proxy = Proxy::start(rig.postgres.port())?;
    rig.set("postgres.url", &rig.postgres.url_at(proxy.port()))?;
    rig.up().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await?;
    proxy.set(Mode::Refuse)?;
    insert(&rig, 4..=6).await?;
    let client = connect(&rig.postgres.url()).await?;
    wait_for("the slot to be free", LIMIT, async || {
        let row = client.query_one("SELECT active FROM pg_replication_slots", &[]).await?;
        Ok::<_, anyhow::Error>(!row.try_get::<_, bool>(0)?)
    })
    .await?;
    client.execute("SELECT pg_replication_slot_advance('waljet', pg_current_wal_lsn())", &[]).await?;
    proxy.set(Mode::Pass)?;
    let exit = rig.relay()?.wait(LIMIT)?;
    let log = rig.log();
    ensure!(exit.code() == Some(4) && log.contains("slot-moved"), "{exit}: {log}");
    assert_eq!(rig.stored().await?, 3);
    Ok(())
}
