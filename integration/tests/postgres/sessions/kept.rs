//! If something keeps old WAL although the relay is up to date, the relay names it.

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    LIMIT, commit_singly, fails, newest, oldest, run_cli, slot_free, status, stored, unrelated_wal, without_patience,
};
use waljet_testbed::{Rig, connect, wait_for};

/// So much that the log and the status name what keeps it.
const MEGABYTES: u64 = 80;

async fn forgotten(mut rig: Rig) -> Result<()> {
    rig.postgres.set(&[("max_prepared_transactions", "5")]).await?;
    rig.postgres.restart().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute("SELECT pg_create_logical_replication_slot('relay_of_before', 'pgoutput')").await?;
    client.batch_execute("BEGIN; CREATE TABLE held (); PREPARE TRANSACTION 'forgotten'").await?;
    commit_singly(&client, 3).await?;
    stored(&rig, 3).await?;
    unrelated_wal(&client, MEGABYTES).await?;
    wait_for("the status to name what keeps WAL", LIMIT, async || {
        // The oldest position that a slot needs advances with the records that a checkpoint writes.
        client.batch_execute("CHECKPOINT").await?;
        let held = status(&rig).await?["postgres"]["held_back"].to_string();
        ensure!(held.contains("forgotten"), "{held}");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    ensure!(rig.log().contains("the server cannot remove old WAL"), "{}", rig.log());
    let shown = run_cli(&rig, &["slot", "show"]).await?.out;
    ensure!(shown.contains("the prepared transaction \"forgotten\" in database \"postgres\""), "{shown}");
    ensure!(shown.contains("ROLLBACK PREPARED 'forgotten'"), "{shown}");
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    ensure!(run_cli(&rig, &["slot", "drop", "--yes"]).await?.code == 0, "the slot cannot be dropped");
    let reported = without_patience(&rig, fails(&rig, &["slot", "create"], 1, "slot-blocked")).await?;
    reported.says(&["the prepared transaction \"forgotten\""]).hints(&["ROLLBACK PREPARED"]);
    client.batch_execute("ROLLBACK PREPARED 'forgotten'").await.context("end the transaction")?;
    ensure!(run_cli(&rig, &["slot", "create"]).await?.code == 0, "the slot cannot be created");
    // The earlier slot keeps WAL that this one no longer needs.
    let shown = run_cli(&rig, &["slot", "show"]).await?.out;
    ensure!(shown.contains("slot \"relay_of_before\", which nobody reads"), "{shown}");
    ensure!(shown.contains("pg_drop_replication_slot('relay_of_before')"), "{shown}");
    ensure!(!shown.contains("forgotten"), "{shown}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn forgotten_transactions_and_slots_are_named_on_the_newest_servers() -> Result<()> {
    forgotten(newest().await?).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn forgotten_transactions_and_slots_are_named_on_the_oldest_servers() -> Result<()> {
        forgotten(oldest().await?).await
    }
}
