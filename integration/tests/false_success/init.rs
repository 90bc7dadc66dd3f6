//! `waljet init` says so if the relay cannot publish to an existing stream, and a backfill then changes nothing.

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::stream::Config;
use waljet_integration::{broker, fails, newest, run_cli, sql_on, stream_config};
use waljet_testbed::{Rig, STREAM, connect};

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
async fn a_stream_that_cannot_store_the_events_stops_a_backfill_and_is_a_warning_of_init() -> Result<()> {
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
    for is_backfill in [true, false] {
        for (stream, mode, code) in &conflicts {
            // A stream can be sealed only by an update.
            broker.create_stream(Config { sealed: false, ..stream.clone() }).await?;
            broker.update_stream(stream).await?;
            rig.set("publisher.mode", mode)?;
            if is_backfill {
                fails(&rig, &BACKFILL, 1, code).await?;
                let created = "SELECT FROM pg_publication UNION ALL SELECT FROM pg_namespace WHERE nspname = 'waljet'";
                ensure!(database.query(created, &[]).await?.is_empty(), "{code}: the database was changed");
            } else {
                let init = run_cli(&rig, &["init"]).await?;
                ensure!(
                    init.code == 0 && init.err.contains("warning: the relay cannot publish"),
                    "{code}: {}",
                    init.err
                );
            }
            broker.delete_stream(STREAM).await?;
        }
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
