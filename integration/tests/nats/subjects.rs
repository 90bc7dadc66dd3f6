//! Rows that would choose a subject, instruct the broker, or are larger than it takes.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, broker, edit_stream, insert, newest, rig, sql_on, status};
use waljet_testbed::{Rig, connect, wait_for};

use crate::delivery::message;

/// Waits until this many events are stored, and this many are dead letters.
async fn settled(rig: &Rig, stored: u64, dead: u64) -> Result<()> {
    let settled = async || {
        let found = (rig.stored().await?, status(rig).await?["dead_letters"].as_u64());
        ensure!(found == (stored, Some(dead)), "{found:?}");
        Ok::<_, anyhow::Error>(true)
    };
    wait_for(&format!("{stored} events and {dead} dead letters"), LIMIT, settled).await.with_context(|| rig.log())
}

/// A table that takes whatever is written.
const TABLE: &str =
    "CREATE TABLE outbox (seq bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, id text DEFAULT gen_random_uuid(),
    aggregate_type text DEFAULT 'item', aggregate_id text DEFAULT gen_random_uuid(), event_type text DEFAULT 'seen',
    payload text DEFAULT '{}', headers json, tenant_id text, schema_version text)";

#[tokio::test(flavor = "multi_thread")]
async fn whatever_a_row_holds_it_is_one_token_of_the_subject_or_a_dead_letter() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, TABLE).await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let tokens = [
        ("Order Item", Some("Order%20Item")),
        ("*", Some("%2A")),
        (">", Some("%3E")),
        (".x", Some("%2Ex")),
        ("x.", Some("x%2E")),
        ("$JS.API.STREAM.PURGE.OUTBOX", Some("$JS%2EAPI%2ESTREAM%2EPURGE%2EOUTBOX")),
        ("éß日本", Some("éß日本")),
        ("a\tb", None),
        ("a\u{1}b", None),
        ("", None),
        (" ", None),
    ];
    let long = "x".repeat(5000);
    let (mut stored, mut dead) = (0, 0);
    for (value, token) in tokens.into_iter().chain([(long.as_str(), None)]) {
        client.execute("INSERT INTO outbox (event_type) VALUES ($1)", &[&value]).await?;
        match token {
            Some(_) => stored += 1,
            None => dead += 1,
        }
        settled(&rig, stored, dead).await.with_context(|| format!("{value:.20}"))?;
        if let Some(token) = token {
            assert_eq!(message(&rig, stored).await?.subject.as_str(), format!("outbox.item.{token}"));
        }
    }
    ensure!(rig.get("/readyz").await?.status == 200);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn headers_that_instruct_the_broker_have_no_effect_on_it() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, TABLE).await?;
    rig.init().await?;
    // A stream that would do all of it.
    edit_stream(&rig.nats.url(), |config| (config.allow_rollup, config.allow_message_ttl) = (true, true)).await?;
    rig.start_relay()?;
    rig.ready().await?;
    sql_on(&rig, "INSERT INTO outbox SELECT FROM generate_series(1, 20)").await?;
    settled(&rig, 20, 0).await?;
    let attacks = [
        r#"{"Nats-Rollup": "all"}"#,
        r#"{"nats-rollup": "sub"}"#,
        r#"{"Nats-TTL": "1s"}"#,
        r#"{"Nats-Expected-Last-Sequence": "0"}"#,
        r#"{"Nats-Msg-Id": "another"}"#,
        r#"{"x": "a\r\nNats-Rollup: all"}"#,
        r#"{"x\r\nNats-Rollup": "all"}"#,
        r#"{"Waljet-Position": "1:1:0/1:0"}"#,
        r#"{"Status": "503"}"#,
    ];
    let client = connect(&rig.postgres.url()).await?;
    for attack in attacks {
        client.execute("INSERT INTO outbox (headers) VALUES ($1::text::json)", &[&attack]).await?;
    }
    sql_on(&rig, "INSERT INTO outbox SELECT FROM generate_series(1, 20)").await?;
    settled(&rig, 40, attacks.len() as u64).await?;
    let mut stream = broker(&rig).await?.get_stream(waljet_testbed::STREAM).await?;
    let state = stream.info().await?.state.clone();
    assert_eq!((state.first_sequence, state.messages), (1, 40), "the attacks removed messages");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_over_a_limit_is_a_dead_letter_and_is_published_once_the_limit_is_raised() -> Result<()> {
    let mut rig = rig(|options| options.nats.extra = "max_payload: 1MB".into()).await?;
    rig.up().await?;
    let large = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
                 VALUES ('order', '1', 'changed', jsonb_build_object('version', 2, 'text', repeat('x', 100000)))";
    insert(&rig, 1..=1).await?;
    settled(&rig, 1, 0).await?;
    // The server lowers its limit while the relay is connected, and the stream has its own limit.
    rig.nats.reload("max_payload: 64KB").await?;
    edit_stream(&rig.nats.url(), |config| config.max_message_size = 32_000).await?;
    sql_on(&rig, large).await?;
    insert(&rig, 3..=4).await?;
    settled(&rig, 1, 1).await?;
    let found = status(&rig).await?;
    ensure!(found["dead_letter_store"]["reasons"]["message-too-large"]["dead"] == 1, "{}", found["dead_letter_store"]);
    rig.nats.reload("max_payload: 1MB").await?;
    edit_stream(&rig.nats.url(), |config| config.max_message_size = -1).await?;
    let retried = rig.waljet(&["dead-letters", "retry", "1", "--wait", "2m"]).await?;
    ensure!(
        retried.status.success(),
        "{}{}",
        String::from_utf8_lossy(&retried.stdout),
        String::from_utf8_lossy(&retried.stderr)
    );
    settled(&rig, 4, 0).await?;
    rig.compare().await?.check()
}
