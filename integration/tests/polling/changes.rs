//! Changes of the configuration after which the checkpoint does not show which rows are stored.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    LIMIT, fails, insert, not_ready_for, rig, run_cli, run_ends, settings, slot_free, sql_on, stored,
};
use waljet_testbed::{Rig, connect, wait_for};

use super::{all_stored, count, done, events, polled, wait_for_count};

async fn with_logical_wal(source: &str) -> Result<Rig> {
    let mut rig = rig(|options| settings(options, &[("wal_level", "logical")])).await?;
    rig.set("postgres.source", source)?;
    rig.set("nats.duplicate_window", "100ms")?;
    Ok(rig)
}

/// Runs a catch-up, after which the stream has this many events.
async fn catch_up(rig: &mut Rig, events: u64) -> Result<()> {
    // The broker must not hide duplicates.
    tokio::time::sleep(Duration::from_secs(1)).await;
    rig.start_relay_with(&["run", "--catch-up"])?;
    wait_for_count(rig, "waljet.checkpoint WHERE publication <> 'poll' OR gap IS NOT NULL", 0).await?;
    rig.ready().await?;
    assert_eq!(rig.stored().await?, events);
    Ok(())
}

/// Leaves a checkpoint whose snapshot shows ten events, and everything before them.
async fn publish_ten_from_the_slot(rig: &mut Rig) -> Result<()> {
    rig.start_relay()?;
    insert(rig, 1..=10).await?;
    stored(rig, 10).await?;
    let shown = "outbox o, waljet.checkpoint WHERE pg_visible_in_snapshot(o.xmin::text::xid8, snapshot::pg_snapshot)";
    wait_for_count(rig, shown, 10).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(rig).await?;
    // The relay itself gets there only after a minute.
    sql_on(rig, "UPDATE waljet.checkpoint SET snapshot_after = confirmed_lsn").await
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_a_table_that_was_not_polled_are_kept_and_published() -> Result<()> {
    let mut rig = polled().await?;
    rig.set("retention.keep", "0s")?;
    rig.set("nats.duplicate_window", "100ms")?;
    rig.set("outbox.table", "public.second")?;
    rig.up().await?;
    sql_on(&rig, &events("b", 1, 2).replace("outbox", "second")).await?;
    stored(&rig, 2).await?;
    rig.relay()?.terminate(LIMIT)?;

    // An empty table is no gap. Its rounds pass the new rows of the other one.
    rig.set("outbox.table", "public.outbox")?;
    rig.up().await?;
    sql_on(&rig, &events("b", 3, 5).replace("outbox", "second")).await?;
    insert(&rig, 1..=1).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;

    rig.set("outbox.table", "public.second")?;
    done(&rig, &["retention", "--yes"]).await?;
    assert_eq!(count(&rig, "second").await?, 5);
    run_ends(&mut rig, 4, "gap-pending").await?.says(&["public.second has rows"]).hints(&["waljet repair --yes"]);
    catch_up(&mut rig, 6).await?;
    done(&rig, &["retention", "--yes"]).await?;
    assert_eq!(count(&rig, "second").await?, 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_checkpoint_has_a_gap_if_a_relay_ran_before() -> Result<()> {
    let mut rig = with_logical_wal("wal").await?;
    rig.set("checkpoint.store", "nats")?;
    rig.init().await?;
    rig.set("checkpoint.store", "postgres")?;
    rig.set("postgres.source", "poll")?;
    // Only the slot shows it.
    insert(&rig, 1..=5).await?;
    let printed = run_cli(&rig, &["init"]).await?;
    ensure!(printed.code == 0 && printed.err.contains("waljet repair --yes"), "{}", printed.err);
    run_ends(&mut rig, 4, "gap-pending").await?;
    catch_up(&mut rig, 5).await?;
    rig.relay()?.terminate(LIMIT)?;

    // Under another name, only the stream shows it, and its events may be another relay's.
    insert(&rig, 6..=10).await?;
    rig.set("postgres.slot", "renamed")?;
    let asked = run_cli(&rig, &["init"]).await?;
    ensure!(asked.code == 2 && asked.err.contains("already has events from waljet"), "{}", asked.err);
    let backfill = run_cli(&rig, &["init", "--backfill"]).await?;
    ensure!(backfill.code == 0, "{}", backfill.err);
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn columns_that_are_added_for_polling_duplicate_nothing() -> Result<()> {
    let mut rig = with_logical_wal("wal").await?;
    rig.init().await?;
    sql_on(&rig, "ALTER TABLE outbox DROP xid, DROP seq").await?;
    publish_ten_from_the_slot(&mut rig).await?;
    insert(&rig, 11..=15).await?;
    sql_on(&rig, "ALTER TABLE outbox ADD xid xid8 NOT NULL DEFAULT pg_current_xact_id()").await?;
    sql_on(&rig, "ALTER TABLE outbox ADD seq bigint GENERATED ALWAYS AS IDENTITY").await?;
    rig.set("postgres.source", "poll")?;
    rig.init().await?;
    catch_up(&mut rig, 15).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_catch_up_for_a_slot_waits_for_a_polling_relay() -> Result<()> {
    let mut rig = with_logical_wal("poll").await?;
    rig.up().await?;
    sql_on(&rig, "CREATE PUBLICATION waljet FOR TABLE outbox WITH (publish = 'insert')").await?;
    insert(&rig, 1..=5).await?;
    all_stored(&rig).await?;
    rig.set("postgres.source", "wal")?;
    rig.set("postgres.on_gap", "catch-up")?;
    let second = rig.second_relay()?;
    let tried = async || second.log().matches("the repair waits for another relay").count() >= 3;
    wait_for("several attempts", LIMIT, tried).await.with_context(|| second.log())?;
    assert_eq!(count(&rig, "pg_replication_slots").await?, 0);
    rig.relay()?.terminate(LIMIT)?;
    insert(&rig, 6..=10).await?;
    stored(&rig, 10).await.with_context(|| second.log())?;
    rig.compare().await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_polling_relay_waits_for_the_catch_up_of_a_slot() -> Result<()> {
    let mut rig = polled().await?;
    rig.init().await?;
    insert(&rig, 1..=5).await?;
    // Between its steps, such a catch-up has no active slot, only this lock.
    let other = connect(&rig.postgres.url()).await?;
    other.batch_execute("SELECT pg_advisory_lock(hashtextextended('catch-up of slot waljet', 0))").await?;
    rig.start_relay()?;
    not_ready_for(&rig, "another relay owns checkpoint").await?;
    assert_eq!(rig.stored().await?, 0);
    drop(other);
    all_stored(&rig).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_a_table_that_is_added_with_the_change_to_polling_are_published() -> Result<()> {
    let mut rig = with_logical_wal("wal").await?;
    rig.init().await?;
    sql_on(&rig, "CREATE TABLE second (LIKE outbox INCLUDING ALL)").await?;
    sql_on(&rig, &events("b", 1, 3).replace("outbox", "second")).await?;
    publish_ten_from_the_slot(&mut rig).await?;
    rig.set("postgres.source", "poll")?;
    rig.set_raw("outbox.tables", r#"[{ table = "public.second" }]"#)?;
    fails(&rig, &["init"], 2, "existing-rows").await?.says(&["public.second"]);
    done(&rig, &["init", "--backfill"]).await?;
    catch_up(&mut rig, 13).await
}
