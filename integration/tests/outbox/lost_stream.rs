//! Cleanup without a journal, and a broker that has lost events: the rows are their only copy.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, broker, fails, insert, newest, oldest, run_cli, run_ends, slot_free, sql_on};
use waljet_testbed::{Rig, STREAM, connect, wait_for};

use super::events;

async fn rows(rig: &Rig) -> Result<i64> {
    Ok(connect(&rig.postgres.url()).await?.query_one("SELECT count(*) FROM outbox", &[]).await?.get(0))
}

/// Stores 30 events, and stops the relay once cleanup could delete all their rows.
async fn with_removable_rows(mut rig: Rig) -> Result<Rig> {
    rig.set("retention.keep", "0s")?;
    rig.set_raw("checkpoint.journal", "false")?;
    rig.up().await?;
    insert(&rig, 1..=30).await?;
    wait_for("all rows to be removable", LIMIT, async || {
        let report: serde_json::Value = serde_json::from_slice(&rig.waljet(&["retention", "--json"]).await?.stdout)?;
        Ok::<_, anyhow::Error>(report[0]["due"] == 30)
    })
    .await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    Ok(rig)
}

async fn recreate_stream(rig: &Rig) -> Result<()> {
    broker(rig).await?.delete_stream(STREAM).await?;
    rig.init().await
}

async fn catch_up(rig: &mut Rig) -> Result<()> {
    run_ends(rig, 4, "stream-went-back").await?;
    slot_free(rig).await?;
    rig.start_relay_with(&["run", "--catch-up"])?;
    rig.ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn no_row_is_deleted_while_the_broker_is_away_or_the_stream_is_new() -> Result<()> {
    let mut rig = with_removable_rows(oldest().await?).await?;
    rig.nats.kill().await?;
    ensure!(!rig.waljet(&["retention", "--yes"]).await?.status.success());
    ensure!(rig.waljet(&["retention"]).await?.status.success(), "a preview needs no broker");
    rig.nats.start_again().await?;
    recreate_stream(&rig).await?;
    let refused = fails(&rig, &["retention", "--yes"], 4, "stream-went-back").await?;
    refused.says(&["no row is deleted"]).hints(&["waljet repair --yes"]);
    assert_eq!(rows(&rig).await?, 30);
    catch_up(&mut rig).await?;
    events(&rig, 30).await?;
    ensure!(rig.log().contains("the outbox has the rows of all messages"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_messages_that_a_limit_removed_are_deleted() -> Result<()> {
    let rig = with_removable_rows(newest().await?).await?;
    broker(&rig).await?.get_stream(STREAM).await?.purge().await?;
    ensure!(rig.waljet(&["retention", "--yes"]).await?.status.success());
    assert_eq!(rows(&rig).await?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_catch_up_says_how_many_lost_events_have_no_row() -> Result<()> {
    let mut rig = with_removable_rows(newest().await?).await?;
    sql_on(&rig, "DELETE FROM outbox WHERE (payload->>'version')::int <= 12").await?;
    recreate_stream(&rig).await?;
    // New events must not hide the missing ones.
    insert(&rig, 31..=50).await?;
    catch_up(&mut rig).await?;
    events(&rig, 38).await?;
    ensure!(rig.log().contains("12 of the 30 messages that the stream lost cannot be restored"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_repair_is_incomplete_if_lost_events_have_no_row() -> Result<()> {
    let rig = with_removable_rows(newest().await?).await?;
    sql_on(&rig, "DELETE FROM outbox WHERE (payload->>'version')::int <= 12").await?;
    recreate_stream(&rig).await?;
    let repaired = run_cli(&rig, &["repair", "--yes"]).await?;
    ensure!(repaired.code == 3 && repaired.out.contains("12 events without a row"), "{}{}", repaired.out, repaired.err);
    events(&rig, 18).await.map(drop)
}
