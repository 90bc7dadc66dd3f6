//! `waljet seek` and `waljet trace`: finding a position in the stream, and one event.

use std::process::Output;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::consumer::{DeliverPolicy, PullConsumer};
use futures_util::StreamExt;
use serde_json::Value;
use tokio_postgres::Client;
use waljet_integration::{LIMIT, broker, commit_singly, fails, newest, oldest, server_time, status};
use waljet_testbed::{Rig, STREAM, connect, stored_ids, wait_for};

/// A relay that has stored some events.
async fn relayed(mut rig: Rig, events: u32) -> Result<(Rig, Client)> {
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, events).await?;
    rig.settle(LIMIT).await?;
    Ok((rig, client))
}

fn run_cli(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

async fn asked(rig: &Rig, args: &[&str]) -> Result<Value> {
    let all: Vec<&str> = args.iter().chain([&"--json"]).copied().collect();
    let output = rig.waljet(&all).await?;
    serde_json::from_slice(&output.stdout).with_context(|| run_cli(&output))
}

/// Takes one message from a consumer and acknowledges it; returns the event's id.
async fn take(rig: &Rig, consumer: &str) -> Result<String> {
    let consumer: PullConsumer = broker(rig).await?.get_consumer_from_stream(consumer, STREAM).await?;
    let mut batch = consumer.fetch().max_messages(1).expires(LIMIT).messages().await?;
    let message = batch.next().await.context("no message")?.map_err(anyhow::Error::msg)?;
    message.double_ack().await.map_err(anyhow::Error::msg)?;
    let headers = message.headers.as_ref().context("no headers")?;
    Ok(headers.get("Nats-Msg-Id").context("no id")?.as_str().to_owned())
}

async fn first_past_a_position(rig: Rig) -> Result<()> {
    // More than the steps of the search.
    let (rig, client) = relayed(rig, 3000).await?;
    let row = client.query_one("SELECT pg_current_wal_lsn()::text, pg_sleep(0.01)::text", &[]).await?;
    let lsn: String = row.try_get(0)?;
    let time = server_time(&client).await?;
    commit_singly(&client, 200).await?;
    rig.settle(LIMIT).await?;
    let ids = stored_ids(&rig.nats.url(), STREAM).await?;

    for place in [["--lsn", &lsn], ["--time", &time]] {
        let found = asked(&rig, &["seek", place[0], place[1]]).await?;
        ensure!(found["sequence"] == 3001 && found["messages"] == 200, "{place:?}: {found}");
        ensure!(found["commit_time"].as_str().is_some_and(|at| *at >= *time), "{found} is before {time}");
    }
    let all = asked(&rig, &["seek", "--lsn", "0/0"]).await?;
    ensure!(all["sequence"] == 1 && all["messages"] == 3200, "{all}");
    let none = asked(&rig, &["seek", "--time", "2100-01-01T00:00:00Z"]).await?;
    ensure!(none["sequence"] == 3201 && none["position"].is_null(), "{none}");

    let args = ["seek", "--lsn", lsn.as_str(), "--consumer", "orders"];
    asked(&rig, &args).await?;
    assert_eq!(take(&rig, "orders").await?, ids[3000]);
    assert_eq!(take(&rig, "orders").await?, ids[3001]);
    let refused = rig.waljet(&args).await?;
    ensure!(
        refused.status.code() == Some(2) && run_cli(&refused).contains("[confirmation-missing]"),
        "{}",
        run_cli(&refused)
    );
    assert_eq!(take(&rig, "orders").await?, ids[3002]);
    let stream = broker(&rig).await?.get_stream(STREAM).await?;
    let before = stream.consumer_info("orders").await?.config;
    assert_eq!(before.max_ack_pending, 1);
    let moved = rig.waljet(&[&args[..], &["--yes"]].concat()).await?;
    println!("{}", String::from_utf8_lossy(&moved.stdout));
    ensure!(moved.status.success(), "{}", run_cli(&moved));
    assert_eq!(take(&rig, "orders").await?, ids[3000]);
    assert_eq!(stream.consumer_info("orders").await?.config, before);

    // No server moves a consumer to before the start in its configuration.
    asked(&rig, &["seek", "--event", &ids[7], "--consumer", "orders", "--yes"]).await?;
    assert_eq!(take(&rig, "orders").await?, ids[7]);
    fails(&rig, &["seek", "--event", "none", "--consumer", "new"], 1, "event-not-found").await?.hints(&["--lsn 0/0"]);
    asked(&rig, &["seek", "--lsn", "0/0", "--consumer", "new", "--subject", "outbox.*.*.0"]).await?;
    let new = stream.consumer_info("new").await?.config;
    assert_eq!((&*new.filter_subject, new.deliver_policy), ("outbox.*.*.0", DeliverPolicy::All));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_first_event_past_a_position_is_found_and_a_consumer_begins_there() -> Result<()> {
    first_past_a_position(newest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_place_beyond_the_wal_moves_no_consumer_and_one_before_the_kept_events_is_named() -> Result<()> {
    let (rig, client) = relayed(newest().await?, 5).await?;
    let ids = stored_ids(&rig.nats.url(), STREAM).await?;
    let whole = asked(&rig, &["seek", "--time", "1h", "--consumer", "orders"]).await?;
    ensure!(whole["sequence"] == 1 && whole["expired_before"].is_null(), "{whole}");
    let history: Vec<_> = whole["position"].as_str().context("no position")?.split(':').take(2).collect();
    for beyond in ["FF/0".to_owned(), format!("{}:FF/0:0", history.join(":"))] {
        fails(&rig, &["seek", "--lsn", &beyond, "--consumer", "orders", "--yes"], 1, "position-unclear").await?;
    }
    assert_eq!(take(&rig, "orders").await?, ids[0]);
    let now: String = client.query_one("SELECT pg_current_wal_insert_lsn()::text", &[]).await?.try_get(0)?;
    for place in [["--lsn", &now], ["--time", "0s"]] {
        let moved = asked(&rig, &["seek", place[0], place[1], "--consumer", "orders", "--yes"]).await?;
        ensure!(moved["sequence"] == 6 && moved["consumer"]["placed"] == true, "{moved}");
    }

    broker(&rig).await?.get_stream(STREAM).await?.purge().sequence(3).await?;
    for place in [["--lsn", "0/1"], ["--time", "1h"]] {
        assert_eq!(asked(&rig, &["seek", place[0], place[1]]).await?["expired_before"], 3);
    }
    let text = rig.waljet(&["seek", "--time", "1h"]).await?.stdout;
    ensure!(String::from_utf8_lossy(&text).contains("before sequence 3 are no longer kept"));
    let first = asked(&rig, &["tail", "--since", "1h", "--count", "1"]).await?;
    assert_eq!(first["left_out"], serde_json::json!([{ "from": 1, "to": 2, "reason": "expired" }]));
    ensure!(asked(&rig, &["tail", "--count", "1"]).await?["left_out"].is_null());
    Ok(())
}

async fn last_id(client: &Client) -> Result<String> {
    Ok(client.query_one("SELECT id::text FROM outbox ORDER BY seq DESC LIMIT 1", &[]).await?.try_get(0)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_is_traced_from_its_commit_to_the_stream_and_out_of_it() -> Result<()> {
    let (mut rig, client) = relayed(newest().await?, 50).await?;
    let id = last_id(&client).await?;
    let found = asked(&rig, &["trace", &id]).await?;
    println!("{found:#}");
    ensure!(found["state"] == "stored" && found["stream"]["sequence"] == 50, "{found}");
    let capitals = asked(&rig, &["trace", &id.to_uppercase()]).await?;
    ensure!(capitals["state"] == "stored", "{capitals}");
    ensure!(found["stream"]["subject"] == "outbox.single.happened" && found["table"]["committed"] == true, "{found}");

    // The rows of an open transaction are not visible.
    let other = connect(&rig.postgres.url()).await?;
    let insert = "BEGIN; INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type)
                  VALUES ('00000000-0000-0000-0000-000000000001', 'a', 'b', 'c')";
    other.batch_execute(insert).await?;
    let open = "00000000-0000-0000-0000-000000000001";
    let unknown = rig.waljet(&["trace", open]).await?;
    let text = String::from_utf8_lossy(&unknown.stdout);
    ensure!(unknown.status.code() == Some(3) && text.contains("unknown"), "{text}{}", run_cli(&unknown));
    rig.nats.freeze().await?;
    other.batch_execute("COMMIT").await?;
    rig.not_ready(LIMIT).await?;
    rig.nats.thaw().await?;
    wait_for("the event to be stored", LIMIT, async || {
        Ok::<_, anyhow::Error>(asked(&rig, &["trace", open]).await?["state"] == "stored")
    })
    .await?;

    rig.relay()?.kill()?;
    commit_singly(&client, 1).await?;
    let pending = asked(&rig, &["trace", &last_id(&client).await?]).await?;
    ensure!(pending["state"] == "pending" && pending["relay"]["answers"] == false, "{pending}");

    // An event that is stored according to the checkpoint is not pending.
    rig.start_relay()?;
    rig.ready().await?;
    rig.settle(LIMIT).await?;
    let stored = async || {
        let trace =
            "SELECT bool_and(pg_visible_in_snapshot(xid, snapshot::pg_snapshot)) FROM outbox, waljet.checkpoint";
        Ok::<_, anyhow::Error>(client.query_one(trace, &[]).await?.try_get::<_, Option<bool>>(0)? == Some(true))
    };
    wait_for("the checkpoint to know of all events", LIMIT, stored).await.with_context(|| rig.log())?;
    broker(&rig).await?.get_stream(STREAM).await?.purge().await?;
    let removed = asked(&rig, &["trace", &id]).await?;
    ensure!(removed["state"] == "missing", "{removed}\n{}", status(&rig).await?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_is_traced_in_the_stream_by_a_role_that_may_not_read_the_table() -> Result<()> {
    let (mut rig, client) = relayed(oldest().await?, 5).await?;
    client.batch_execute("CREATE ROLE relay LOGIN REPLICATION").await?;
    rig.set("postgres.url", &rig.postgres.url().replace("postgres@", "relay@"))?;
    let found = asked(&rig, &["trace", &last_id(&client).await?]).await?;
    ensure!(found["state"] == "stored" && found["table"]["committed"].is_null(), "{found}");
    ensure!(found["table"]["hint"].as_str().is_some_and(|hint| hint.starts_with("GRANT SELECT")), "{found}");
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_first_event_past_a_position_is_found_on_the_oldest_servers() -> Result<()> {
        first_past_a_position(oldest().await?).await
    }
}
