//! The main job: committed rows arrive once, in order, with their headers; and their position is confirmed.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream;
use async_nats::jetstream::stream::LastRawMessageErrorKind;
use waljet_integration::{LIMIT, newest, oldest, status};
use waljet_testbed::{Counters, Rig, STREAM, Workload, WorkloadOptions, connect};

pub(crate) use crate::common::delivery::message;

/// 20,000 events in transactions of mixed size on 50 keys, a tenth rolled back, a tenth with a savepoint that is rolled back.
async fn twenty_thousand_events(mut rig: Rig) -> Result<()> {
    rig.up().await?;
    rig.init().await.context("init a second time")?;
    let options = WorkloadOptions { transactions: Some(5_800), ..WorkloadOptions::new(rig.postgres.url()) };
    let counters = Workload::start(options).await?.finish().await;
    assert_eq!(Counters::get(&counters.failed), 0);
    assert!(Counters::get(&counters.rolled_back) > 300 && Counters::get(&counters.savepoints) > 300);
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    comparison.check()?;
    ensure!(comparison.committed >= 19_000, "{comparison}");

    let status = status(&rig).await?;
    assert_eq!(status["source"]["state"], "open");
    let exit = rig.relay()?.terminate(LIMIT)?.0;
    ensure!(exit.success(), "expected exit code 0 after SIGTERM, found {exit}; {}", rig.log());

    // After a clean stop nothing is sent again.
    rig.relay()?.start_again()?;
    rig.ready().await?;
    tokio::time::sleep(Duration::from_millis(500)).await;
    let again = waljet_integration::status(&rig).await?;
    assert_eq!(again["events"], serde_json::json!({ "stored": 0, "duplicate": 0, "skipped": 0 }));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn mixed_transactions_arrive_once_and_in_order_on_the_newest_servers() -> Result<()> {
    twenty_thousand_events(newest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn payloads_pass_byte_for_byte() -> Result<()> {
    let mut rig = newest().await?;
    let client = connect(&rig.postgres.url()).await?;
    // An existing table of Debezium's layout, with bytes, for a role whose settings would change their text form.
    client
        .batch_execute(
            "CREATE TABLE events (id bigint PRIMARY KEY, aggregatetype text, aggregateid text, type text, payload bytea);
             ALTER ROLE postgres SET bytea_output = 'escape'; ALTER ROLE postgres SET DateStyle = 'German'",
        )
        .await?;
    rig.set("outbox.table", "public.events")?;
    rig.set("outbox.preset", "debezium")?;
    if rig.polls() {
        client.batch_execute("ALTER TABLE events ADD seq bigserial, ADD xid xid8 DEFAULT pg_current_xact_id()").await?;
        rig.set_raw("outbox.columns", r#"{ sequence = "seq", xid = "xid" }"#)?;
    }
    rig.up().await?;
    let bodies: [Option<Vec<u8>>; 4] =
        [Some(vec![0, 0xff, 0x5c, 0x27]), Some(Vec::new()), None, Some((0..500_000).map(|n| (n * 7) as u8).collect())];
    for (id, body) in bodies.iter().enumerate() {
        let sql = "INSERT INTO events VALUES ($1, 'file', '1', 'stored', $2)";
        client.execute(sql, &[&(id as i64), body]).await?;
    }
    waljet_testbed::wait_for("four messages", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? >= 4)).await?;
    for (at, body) in bodies.iter().enumerate() {
        let message = message(&rig, at as u64 + 1).await?;
        assert_eq!(message.payload.as_ref(), body.as_deref().unwrap_or_default());
        assert_eq!(message.headers.get("Waljet-Payload").map(|v| v.as_str()), body.is_none().then_some("null"));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn only_inserts_of_the_outbox_are_events_whatever_else_happens_to_it() -> Result<()> {
    let mut rig = newest().await?;
    let client = connect(&rig.postgres.url()).await?;
    rig.init().await?;
    // Before the start: a running relay would answer the change with a catch-up, which counts no ignored rows.
    client.batch_execute("ALTER PUBLICATION waljet SET (publish = 'insert, update, delete, truncate')").await?;
    rig.start_relay()?;
    rig.ready().await?;
    let insert = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('a', '1', 'e', '{}')";
    client.batch_execute(&format!("BEGIN; {insert}; DELETE FROM outbox; COMMIT")).await?;
    client
        .batch_execute(&format!("{insert}; UPDATE outbox SET payload = '[]'; DELETE FROM outbox; TRUNCATE outbox"))
        .await?;
    // A table rewrite, and changes of the table in the middle of a transaction, neither add nor lose events.
    client
        .batch_execute(&format!(
            "BEGIN; {insert}; ALTER TABLE outbox ADD COLUMN extra text DEFAULT 'x'; {insert};
             ALTER TABLE outbox DROP COLUMN extra; {insert}; COMMIT"
        ))
        .await?;
    for rewrite in ["VACUUM FULL outbox", "CLUSTER outbox USING outbox_pkey"] {
        client.batch_execute(rewrite).await?;
    }
    client.batch_execute(&format!("{insert}; SELECT pg_logical_emit_message(true, 'other', 'x')")).await?;
    waljet_testbed::wait_for("six messages", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? >= 6)).await?;
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert_eq!(rig.stored().await?, 6);
    // The changes of a transaction without events are counted a little later.
    waljet_testbed::wait_for("all others to be counted", LIMIT, async || {
        let metrics = rig.get("/metrics").await.with_context(|| rig.log())?.body;
        for line in ["{operation=\"update\"} 1", "{operation=\"delete\"} 2", "{operation=\"truncate\"} 1"] {
            ensure!(metrics.contains(&format!("waljet_ignored_total{line}")), "{metrics}");
        }
        Ok::<_, anyhow::Error>(true)
    })
    .await
}

/// The server writes the file and reads it back: multi-insert WAL records, as COPY makes them.
const COPY: &str =
    "COPY (SELECT 'a', n::text, 'e', '{}' FROM generate_series(1, 1000) n) TO PROGRAM 'cat > copied.tsv';
    COPY outbox (aggregate_type, aggregate_id, event_type, payload) FROM PROGRAM 'cat copied.tsv'";

#[tokio::test(flavor = "multi_thread")]
async fn rows_of_a_copy_share_an_lsn_and_are_all_stored() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute(COPY).await?;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    comparison.check()?;
    assert_eq!(comparison.stored, 1000);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stream_that_init_makes_is_as_documented() -> Result<()> {
    let rig = newest().await?;
    rig.init().await?;
    let client = async_nats::connect(rig.nats.url()).await?;
    let mut stream = jetstream::new(client).get_stream(STREAM).await?;
    let config = stream.info().await?.config.clone();
    assert_eq!(config.subjects, ["outbox.>"]);
    assert_eq!(config.duplicate_window, Duration::from_secs(120));
    let error = stream.get_raw_message(1).await.unwrap_err();
    assert_eq!(error.kind(), LastRawMessageErrorKind::NoMessageFound);
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn mixed_transactions_arrive_once_and_in_order_on_the_oldest_servers() -> Result<()> {
        twenty_thousand_events(oldest().await?).await
    }
}
