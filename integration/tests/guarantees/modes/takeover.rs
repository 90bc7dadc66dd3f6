//! The relay takes over a stream that already has a long history of another relay's messages.

use anyhow::{Context as _, Result, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::stream::Config;
use serde_json::Value;
use waljet_integration::{LIMIT, broker, newest, oldest, run_cli, sql_on, stored, stream_config};
use waljet_testbed::{Rig, http_get};

/// How many messages the server may send to one command.
const MAX_MESSAGES: u64 = 10_000;
const WARNING: &str = "may be published again";

/// Returns how many messages and responses the server has sent.
fn sent(rig: &Rig) -> Result<u64> {
    let counters: Value = serde_json::from_str(&http_get(rig.nats.monitor_port(), "/varz")?.body)?;
    counters["out_msgs"].as_u64().context("the server does not count its messages")
}

/// Runs a command that must not read the history, and returns what it has printed.
async fn without_history(rig: &Rig, args: &[&str], exit: i32) -> Result<String> {
    let before = sent(rig)?;
    let printed = run_cli(rig, args).await?;
    let (read, text) = (sent(rig)? - before, printed.out + &printed.err);
    ensure!(printed.code == exit && read <= MAX_MESSAGES, "{args:?} has read {read} messages:\n{text}");
    Ok(text)
}

/// Creates a poller's table, and its stream with the messages that have the ids from 1 to `history`.
async fn poller(rig: &mut Rig, subjects: &[&str], history: u64) -> Result<()> {
    let table = "CREATE TABLE outbox (id bigint PRIMARY KEY, subject text NOT NULL DEFAULT 'orders.paid',
        aggregate_id text NOT NULL DEFAULT '1', payload jsonb NOT NULL DEFAULT '{}',
        created_at timestamptz NOT NULL DEFAULT now(), published_at timestamptz)";
    sql_on(rig, table).await?;
    // The broker has forgotten the ids, so only reading the stream prevents a repeat.
    let duplicate_window = std::time::Duration::from_millis(100);
    let all = subjects.iter().map(|filter| (*filter).to_owned()).collect();
    broker(rig).await?.create_stream(Config { subjects: all, duplicate_window, ..stream_config("") }).await?;
    let client = async_nats::connect(rig.nats.url()).await?;
    for id in 1..=history {
        let mut headers = HeaderMap::new();
        headers.insert("Nats-Msg-Id", id.to_string());
        if id % 2_000 == 0 {
            client.request_with_headers("orders.paid", headers, "{}".into()).await?;
        } else {
            client.publish_with_headers("orders.paid", headers, "{}".into()).await?;
        }
    }
    stored(rig, history).await?;
    for (column, name) in [("subject", "subject"), ("event_type", "subject"), ("created_at", "created_at")] {
        rig.set(&format!("outbox.columns.{column}"), name)?;
    }
    for column in ["aggregate_type", "headers", "tenant_id", "schema_version", "sequence", "xid"] {
        rig.set(&format!("outbox.columns.{column}"), "")?;
    }
    rig.set_raw("route.subjects", &format!("{subjects:?}"))?;
    rig.set_raw("publisher.shared", "true")
}

async fn takes_over(mut rig: Rig, subjects: &[&str], history: u64) -> Result<()> {
    poller(&mut rig, subjects, history).await?;
    // The poller has published the first of these rows, and has stopped before it could mark that row.
    sql_on(&rig, &format!("INSERT INTO outbox (id) VALUES ({}), ({})", history - 5_000, history + 1)).await?;
    without_history(&rig, &["config", "detect"], 0).await?;
    without_history(&rig, &["check"], 3).await?;
    let mut printed = without_history(&rig, &["init", "--backfill", "--where", "published_at IS NULL"], 0).await?;
    assert_eq!(rig.stored().await?, history + 1, "{printed}");
    ensure!(!printed.contains(WARNING), "{printed}");

    // After a crash, the first events have to be found among the history.
    rig.set("checkpoint.interval", "1m")?;
    for id in history + 2..=history + 3 {
        rig.start_relay()?;
        sql_on(&rig, &format!("INSERT INTO outbox (id) VALUES ({id})")).await?;
        stored(&rig, id).await?;
        rig.relay()?.kill()?;
    }
    printed.push_str(&rig.log());
    ensure!(!printed.contains("read-back-incomplete"), "{printed}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_backfill_reads_only_the_newest_messages_and_skips_the_rows_that_they_show() -> Result<()> {
    takes_over(newest().await?, &["orders.>"], 30_000).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_start_reads_only_the_newest_messages_and_init_warns_of_older_unsent_rows() -> Result<()> {
    let (mut rig, history) = (newest().await?, 24_000);
    poller(&mut rig, &["orders.>", "payments.>"], history).await?;
    sql_on(&rig, "INSERT INTO outbox (id, created_at) VALUES (23999, now() - interval '1 hour')").await?;
    let printed = without_history(&rig, &["init", "--backfill", "--where", "published_at IS NULL"], 0).await?;
    ensure!(printed.contains(WARNING), "{printed}");
    without_history(&rig, &["check"], 0).await?;
    let before = sent(&rig)?;
    rig.start_relay()?;
    rig.ready().await?;
    ensure!(rig.relay()?.terminate(LIMIT)?.0.success(), "{}", rig.log());
    let read = sent(&rig)? - before;
    ensure!(read <= MAX_MESSAGES, "the start has read {read} messages:\n{}", rig.log());
    stored(&rig, history).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_takeover_does_not_read_two_million_messages() -> Result<()> {
        takes_over(newest().await?, &["orders.>"], 2_000_000).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_takeover_does_not_read_the_history_on_the_oldest_server() -> Result<()> {
        takes_over(oldest().await?, &["orders.>", "payments.>"], 30_000).await
    }
}
