//! A first `waljet init` fails if the relay could not publish afterwards, and a later one never fails a deployment.

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::Config;
use waljet_integration::{
    LIMIT, broker, edit_stream, fails, insert, newest, oldest, run_cli, run_ends, slot_free, sql_on, stored,
    stream_config, until_true,
};
use waljet_testbed::{Rig, STREAM, connect, wait_for};

const BACKFILL: [&str; 2] = ["init", "--backfill"];

async fn with_one_row() -> Result<Rig> {
    let rig = newest().await?;
    let table =
        "CREATE TABLE outbox (id uuid PRIMARY KEY DEFAULT gen_random_uuid(), aggregate_type text DEFAULT 'order',
            aggregate_id text DEFAULT '1', event_type text DEFAULT 'paid', payload jsonb DEFAULT '{}', seq bigserial);
        INSERT INTO outbox DEFAULT VALUES";
    sql_on(&rig, table).await.map(|()| rig)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_cannot_store_the_events_stops_a_first_init() -> Result<()> {
    let mut rig = with_one_row().await?;
    let (broker, database) = (broker(&rig).await?, connect(&rig.postgres.url()).await?);
    let fitting = || stream_config("outbox.>");
    let conflicts = [
        (stream_config("outbox.*"), "auto", "stream-subjects"),
        (stream_config("other.>"), "auto", "stream-subjects"),
        (Config { no_ack: true, ..fitting() }, "auto", "stream-no-ack"),
        (Config { sealed: true, ..fitting() }, "auto", "stream-sealed"),
        (fitting(), "fast", "stream-without-batches"),
        (fitting(), "atomic", "stream-without-atomic-batches"),
    ];
    for (stream, mode, code) in &conflicts {
        // A stream can be sealed only by an update.
        broker.create_stream(Config { sealed: false, ..stream.clone() }).await?;
        broker.update_stream(stream).await?;
        rig.set("publisher.mode", mode)?;
        fails(&rig, &BACKFILL, 1, code).await?;
        sql_on(&rig, "ALTER TABLE outbox RENAME TO full_outbox; CREATE TABLE outbox (LIKE full_outbox)").await?;
        fails(&rig, &["init"], 1, code).await?;
        sql_on(&rig, "DROP TABLE outbox; ALTER TABLE full_outbox RENAME TO outbox").await?;
        let created = "SELECT FROM pg_publication UNION ALL SELECT FROM pg_namespace WHERE nspname = 'waljet'
            UNION ALL SELECT FROM pg_replication_slots";
        ensure!(database.query(created, &[]).await?.is_empty(), "{code}: the database was changed");
        broker.delete_stream(STREAM).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_hint_for_a_stream_with_a_narrower_filter_lets_the_backfill_finish() -> Result<()> {
    let mut rig = with_one_row().await?;
    broker(&rig).await?.create_stream(stream_config("orders.*")).await?;
    rig.set("route.subject", "orders.{event_type}")?;
    let hint = fails(&rig, &BACKFILL, 1, "stream-subjects").await?.hint;
    let value = hint.split_once("route.subjects = ").and_then(|(_, rest)| rest.split(';').next());
    rig.set_raw("route.subjects", value.with_context(|| hint.clone())?)?;
    let backfill = run_cli(&rig, &BACKFILL).await?;
    ensure!(backfill.code == 0 && !backfill.err.contains("cannot publish"), "{}", backfill.err);
    assert_eq!(rig.stored().await?, 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_first_init_creates_no_slot_for_a_mode_that_the_server_lacks() -> Result<()> {
    let mut rig = oldest().await?;
    rig.set("publisher.mode", "fast")?;
    fails(&rig, &["init"], 1, "stream-without-batches").await?;
    until_true(&rig, "NOT EXISTS (SELECT FROM pg_replication_slots)").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_with_a_dead_letter_fails_and_still_finishes() -> Result<()> {
    let mut rig = with_one_row().await?;
    sql_on(&rig, "INSERT INTO outbox (aggregate_id, event_type) VALUES ('2', E'a\\nb')").await?;
    let backfill = run_cli(&rig, &["init", "--backfill", "--where", "true"]).await?;
    ensure!(backfill.code == 3 && backfill.err.contains("1 dead letter"), "{}", backfill.err);
    rig.init().await?;
    rig.start_relay()?;
    rig.ready().await?;
    sql_on(&rig, "INSERT INTO outbox DEFAULT VALUES").await?;
    stored(&rig, 2).await
}

#[tokio::test(flavor = "multi_thread")]
async fn once_a_relay_has_run_a_lost_slot_or_an_unfit_stream_does_not_fail_init() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    insert(&rig, 1..=1).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    slot_free(&rig).await?;
    rig.postgres.set(&[("max_slot_wal_keep_size", "0")]).await?;
    let database = connect(&rig.postgres.url()).await?;
    let is_invalidated = async || {
        database.batch_execute("SELECT pg_logical_emit_message(false, 'x', 'x'), pg_switch_wal()").await?;
        database.batch_execute("CHECKPOINT").await?;
        database.query_opt("SELECT FROM pg_replication_slots WHERE wal_status = 'lost'", &[]).await
    };
    wait_for("the invalidation", LIMIT, is_invalidated).await?;
    rig.init().await?;
    run_ends(&mut rig, 4, "slot-invalidated").await?;

    edit_stream(&rig.nats.url(), |stream| stream.no_ack = true).await?;
    let init = run_cli(&rig, &["init"]).await?;
    ensure!(init.code == 0 && init.err.contains("warning: the relay cannot publish"), "{}", init.err);
    Ok(())
}
