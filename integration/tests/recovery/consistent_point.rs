//! A slot without the snapshots of its server, as Patroni copies it to a standby, skips transactions without an error.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, insert, newest, repair, run_cli, run_ends, slot_free, sql_on};
use waljet_testbed::{Rig, connect, wait_for};

/// Leaves a stopped relay, and three unpublished events that the slot would skip.
async fn lose_snapshots(rig: &mut Rig) -> Result<()> {
    rig.up().await?;
    let url = rig.postgres.url();
    let (client, first, second) = (connect(&url).await?, connect(&url).await?, connect(&url).await?);
    client.batch_execute("CREATE TABLE other (n integer)").await?;
    // Decoding will restart where the first transaction is open, and then has to wait for the second one, too.
    first.batch_execute("BEGIN; INSERT INTO other VALUES (1)").await?;
    let restart: String = client.query_one("SELECT pg_current_wal_insert_lsn()::text", &[]).await?.get(0);
    client.batch_execute("CHECKPOINT").await?;
    second.batch_execute("BEGIN; INSERT INTO other VALUES (2)").await?;
    first.batch_execute("COMMIT").await?;
    let (has_moved, mut version) = (format!("SELECT restart_lsn >= '{restart}' FROM pg_replication_slots"), 0);
    wait_for("the slot to restart there", LIMIT, async || {
        version += 1;
        client.batch_execute("CHECKPOINT").await?;
        insert(rig, version..=version).await?;
        anyhow::Ok(client.query_one(&has_moved, &[]).await?.get::<_, bool>(0))
    })
    .await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(rig).await?;
    insert(rig, version + 1..=version + 3).await?;

    rig.postgres.stop_immediate().await?;
    for file in std::fs::read_dir(rig.postgres.data_dir().join("pg_logical/snapshots"))? {
        std::fs::remove_file(file?.path())?;
    }
    rig.postgres.start_again().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_still_waits_for_its_consistent_point_stops_the_relay_until_a_repair() -> Result<()> {
    let mut rig = newest().await?;
    lose_snapshots(&mut rig).await?;
    rig.start_relay()?;
    let status = rig.relay()?.wait(LIMIT)?;
    ensure!(status.code() == Some(4) && rig.log().contains("the slot skips"), "{status}\n{}", rig.log());
    repair(&rig, &[]).await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catch_up_publishes_the_events_before_a_late_consistent_point() -> Result<()> {
    let mut rig = newest().await?;
    lose_snapshots(&mut rig).await?;
    // Its record of the running transactions is the consistent point.
    connect(&rig.postgres.url()).await?.batch_execute("CHECKPOINT").await?;
    rig.set("postgres.on_gap", "catch-up")?;
    rig.start_relay()?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catch_up_that_reads_such_a_slot_stops_until_the_slot_is_dropped() -> Result<()> {
    let mut rig = newest().await?;
    lose_snapshots(&mut rig).await?;
    // A row that the publication omits starts a catch-up that keeps the slot.
    sql_on(&rig, "ALTER PUBLICATION waljet DROP TABLE outbox").await?;
    insert(&rig, 1000..=1000).await?;
    sql_on(&rig, "ALTER PUBLICATION waljet ADD TABLE outbox").await?;
    run_ends(&mut rig, 4, "slot-invalidated").await?.hints(&["waljet slot drop --yes", "waljet repair --yes"]);
    slot_free(&rig).await?;
    let dropped = run_cli(&rig, &["slot", "drop", "--yes"]).await?;
    ensure!(dropped.code == 0, "{}", dropped.err);
    repair(&rig, &[]).await?;
    rig.compare().await?.check()
}
