//! Correct streams that do not look like their tables.

use std::future::ready;

use anyhow::Result;
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::Config;
use futures_util::StreamExt;
use serde_json::{Value, json};
use waljet_integration::{LIMIT, broker, load, newest, oldest, sql_on, stream_config};
use waljet_testbed::{Direction, Mode, Proxy, STREAM, connect, large_transaction, wait_for};

use super::{commit, finds, holds, id, succeeds};

#[tokio::test(flavor = "multi_thread")]
async fn producers_and_clean_up_may_run_meanwhile() -> Result<()> {
    let mut rig = newest().await?;
    for (key, value) in [
        ("publisher.mode", "lanes"),
        ("retention.mode", "delete"),
        ("retention.keep", "1s"),
        ("retention.interval", "100ms"),
    ] {
        rig.set(key, value)?;
    }
    rig.up().await?;
    let load = load(&rig, 200.0).await?;
    let cleans =
        async || Ok::<_, anyhow::Error>(!rig.get("/metrics").await?.body.contains("waljet_outbox_deleted_total 0\n"));
    wait_for("the cleanup to begin", LIMIT, cleans).await?;
    let mut stored = 0;
    for wait in ["0s", "3s", "0s"] {
        let report = finds(&rig, &["--wait", wait], &[]).await?;
        assert_ne!(report["messages_without_row"], 0);
        stored += report["rows"]["stored"].as_u64().unwrap();
    }
    load.stop().await;
    assert!(stored > 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn tables_rules_cloud_events_and_other_publishers_are_understood() -> Result<()> {
    for mode in ["structured", "binary"] {
        let mut rig = newest().await?;
        rig.set("cloudevents.mode", mode)?;
        rig.set("cloudevents.source", "/shop")?;
        rig.set("outbox.message_prefix", "outbox")?;
        rig.set("replay.window", "1h")?;
        rig.set_raw("outbox.tables", r#"[{ table = "billing", preset = "debezium" }]"#)?;
        rig.set_raw("route.rules", r#"[{ column = "silent", values = ["t"], drop = true }]"#)?;
        sql_on(&rig, "CREATE TABLE billing (id serial PRIMARY KEY, aggregatetype char(9), aggregateid text, type text, payload bytea, silent bool)").await?;
        rig.init().await?;
        // With this filter, PostgreSQL would reject updates that are published.
        sql_on(&rig, "ALTER PUBLICATION waljet SET (publish = 'insert')").await?;
        sql_on(&rig, "ALTER PUBLICATION waljet SET TABLE billing, outbox WHERE (event_type <> 'hidden')").await?;
        rig.start_relay()?;
        // This transaction inserts first, and commits last.
        let slow = connect(&rig.postgres.url()).await?;
        slow.batch_execute(
            "BEGIN; INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'paid')",
        )
        .await?;
        commit(&rig, 1, 2).await?;
        slow.batch_execute(
            r#"INSERT INTO billing VALUES (1, 'order', '1', 'billed', '{}', NULL), (2, 'order', '1', 'billed', '{}', true);
               INSERT INTO outbox (aggregate_type, aggregate_id, event_type, headers)
               VALUES ('order', ' Zoë', 'a.b', '{"x": "ä: b", "empty": ""}'), ('order', '1', 'hidden', '{}');
               SELECT waljet.emit('order', '1', 'sent', '{}'); COMMIT"#,
        )
        .await?;
        holds(&rig, 6).await?;
        broker(&rig).await?.publish("outbox.other", "x".into()).await?.await?;
        let report = finds(&rig, &["--since", "1h", "--wait", "0s"], &[]).await?;
        let counts = ["/rows/total", "/rows/stored", "/rows/dropped", "/messages_without_row", "/messages_without_id"];
        assert_eq!(counts.map(|name| report.pointer(name).unwrap().as_u64().unwrap()), [6, 5, 1, 1, 1], "{report}");

        sql_on(&rig, &format!("UPDATE outbox SET payload = '7' WHERE id = '{}'", id(2))).await?;
        broker(&rig).await?.get_stream(STREAM).await?.delete_message(1).await?;
        finds(&rig, &["--wait", "1m"], &[("missing", 1), ("changed", 2)]).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dead_letters_may_be_open_edited_late_or_discarded() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("dead_letter.order", "pass")?;
    rig.up().await?;
    // Only the broker knows that these are too large.
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
               SELECT 'order', n, 'paid', to_jsonb(repeat('x', 1100000)) FROM generate_series(1, 4) n";
    sql_on(&rig, sql).await?;
    commit(&rig, 1, 4).await?;
    assert_eq!(finds(&rig, &["--wait", "1m"], &[]).await?["rows"]["dead_letters"], 4);
    std::fs::write(rig.config().with_file_name("small.json"), "{}")?;
    succeeds(&rig, "dead-letters edit 1 --payload small.json --reason test").await?;
    succeeds(&rig, "dead-letters edit 2 --payload small.json --set id=other --reason test").await?;
    succeeds(&rig, "dead-letters discard 3 --reason test --yes").await?;
    succeeds(&rig, "dead-letters retry 1 2 --wait 1m").await?;
    let report = finds(&rig, &[], &[]).await?;
    assert!(["stored", "dead_letters", "discarded"].map(|count| &report["rows"][count]) == [5, 1, 2], "{report}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_stream_is_read_completely_with_large_messages_and_a_broken_connection() -> Result<()> {
    for mut rig in [oldest().await?, newest().await?] {
        rig.up().await?;
        large_transaction(&rig.postgres.url(), 5000, 10).await?;
        large_transaction(&rig.postgres.url(), 20, 600_000).await?;
        holds(&rig, 5020).await?;
        rig.relay()?.terminate(LIMIT)?;
        let proxy = Proxy::start(rig.nats.port())?;
        rig.set("nats.url", &rig.nats.url_at(proxy.port()))?;
        proxy.set(Mode::Cut { direction: Direction::ToClient, after: 8_000_000 })?;
        assert_eq!(finds(&rig, &[], &[]).await?["rows"]["stored"], 5020);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_shared_stream_that_allows_no_further_consumer_is_read() -> Result<()> {
    let mut rig = newest().await?;
    let subjects = vec!["outbox.>".to_owned(), "other.>".to_owned()];
    let stream = broker(&rig).await?.create_stream(Config { max_consumers: 1, subjects, ..stream_config("") }).await?;
    stream.create_consumer(pull::Config { durable_name: Some("only".into()), ..pull::Config::default() }).await?;
    rig.up().await?;
    commit(&rig, 1, 10).await?;
    holds(&rig, 10).await?;
    broker(&rig).await?.publish("other.x", "x".into()).await?.await?;
    stream.delete_message(5).await?;
    assert_eq!(finds(&rig, &["--wait", "1m"], &[("missing", 5)]).await?["messages_without_id"], 0);
    stream.delete_consumer("only").await?;
    assert_eq!(finds(&rig, &[], &[("missing", 5)]).await?["messages_without_id"], 0);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_allows_only_short_lived_consumers_is_read_in_batches() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    commit(&rig, 1, 1000).await?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    let context = broker(&rig).await?;
    let mut info: Value = context.request(format!("STREAM.INFO.{STREAM}"), &json!({})).await?;
    info["config"]["consumer_limits"] = json!({ "inactive_threshold": 30_000_000_000_u64 });
    let updated: Value = context.request(format!("STREAM.UPDATE.{STREAM}"), &info["config"]).await?;
    assert_eq!(updated["config"]["consumer_limits"], info["config"]["consumer_limits"]);

    let client = async_nats::connect(rig.nats.url()).await?;
    let requests = client.subscribe("$JS.API.>").await?;
    client.flush().await?;
    assert_eq!(finds(&rig, &[], &[]).await?["rows"]["stored"], 1000);
    client.publish("$JS.API.END", "".into()).await?;
    let count = requests.take_while(|request| ready(request.subject.as_str() != "$JS.API.END")).count().await;
    assert!((1..50).contains(&count), "{count} requests");
    Ok(())
}
