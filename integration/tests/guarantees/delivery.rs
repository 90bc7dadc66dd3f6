//! A plain client of NATS gets the committed events, with their headers.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, newest, oldest};
use waljet_testbed::{Pair, Rig, connect};

use crate::common::delivery::message;

async fn every_header(mut rig: Rig) -> Result<()> {
    for header in ["aggregate_type", "event_type", "schema_version", "tenant_id"] {
        rig.set_raw(&format!("headers.{header}"), "true")?;
    }
    rig.set("headers.content_type", "application/json")?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let clock = "SELECT (extract(epoch FROM clock_timestamp()) * 1e6)::bigint";
    let before: i64 = client.query_one(clock, &[]).await?.get(0);
    let payload: String = client
        .query_one(
            "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload, headers, tenant_id, schema_version)
             VALUES ('018f6b1e-0000-7000-8000-000000000001', 'order', '42', 'order.created', '{\"total\": 1.50}',
                     '{\"traceparent\": \"00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01\", \"n\": 7}', 'acme', 3)
             RETURNING payload::text",
            &[],
        )
        .await?
        .get(0);
    if rig.polls() {
        // A polling relay only knows when it found the row.
        rig.settle(LIMIT).await?;
    }
    let after: i64 = client.query_one(clock, &[]).await?.get(0);
    rig.settle(LIMIT).await?;
    let message = message(&rig, 1).await?;
    assert_eq!(message.subject.as_str(), "outbox.order.order%2Ecreated");
    assert_eq!(message.payload, payload.as_bytes());
    let header = |name: &str| message.headers.get(name).map(|value| value.as_str().to_owned());
    assert_eq!(header("Nats-Msg-Id").as_deref(), Some("018f6b1e-0000-7000-8000-000000000001"));
    assert_eq!(header("Aggregate-Id").as_deref(), Some("42"));
    assert_eq!(header("Aggregate-Type").as_deref(), Some("order"));
    assert_eq!(header("Event-Type").as_deref(), Some("order.created"));
    assert_eq!(header("Schema-Version").as_deref(), Some("3"));
    assert_eq!(header("Tenant-Id").as_deref(), Some("acme"));
    assert_eq!(header("Content-Type").as_deref(), Some("application/json"));
    assert_eq!(header("traceparent").as_deref(), Some("00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01"));
    assert_eq!(header("n").as_deref(), Some("7"));

    let system: String = client.query_one("SELECT system_identifier::text FROM pg_control_system()", &[]).await?.get(0);
    let position = header("Waljet-Position").context("the position")?;
    ensure!(position.starts_with(&format!("{system}:1:")) && position.ends_with(":0"), "{position}");
    let time = header("Waljet-Commit-Time").context("the commit time")?;
    let parse = "SELECT (extract(epoch FROM $1::text::timestamptz) * 1e6)::bigint";
    let committed: i64 = client.query_one(parse, &[&time]).await?.get(0);
    ensure!(time.ends_with('Z') && (before..=after).contains(&committed), "{time}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_message_carries_every_header_on_the_newest_servers() -> Result<()> {
    every_header(newest().await?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_prepared_transaction_is_published_when_it_is_committed_and_never_when_it_is_rolled_back() -> Result<()> {
    let mut options = waljet_integration::options(&Pair::newest()?)?;
    options.postgres.settings.push(("max_prepared_transactions".into(), "5".into()));
    let mut rig = Rig::start(options).await?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    let insert = |key: &str| {
        format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) VALUES ('a', '{key}', 'e', '{{}}')"
        )
    };
    let prepare = |key: &str, gid: &str| format!("BEGIN; {}; PREPARE TRANSACTION '{gid}'", insert(key));
    client.batch_execute(&prepare("kept", "g1")).await?;
    client.batch_execute(&prepare("gone", "g2")).await?;
    client.batch_execute(&insert("between")).await?;
    client.batch_execute("ROLLBACK PREPARED 'g2'").await?;
    client.batch_execute("COMMIT PREPARED 'g1'").await?;
    rig.settle(LIMIT).await?;
    let key = async |sequence| -> Result<String> {
        let message = message(&rig, sequence).await?;
        Ok(message.headers.get("Aggregate-Id").context("the key")?.as_str().to_owned())
    };
    let mut keys = [key(1).await?, key(2).await?];
    if rig.polls() {
        // Different aggregates have no order.
        keys.sort();
    }
    assert_eq!(keys, ["between", "kept"]);
    assert_eq!(rig.stored().await?, 2);
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_message_carries_every_header_on_the_oldest_servers() -> Result<()> {
        every_header(oldest().await?).await
    }
}
