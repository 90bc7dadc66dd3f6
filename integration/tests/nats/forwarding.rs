//! Consumers that publish a message to another stream, with its headers: the table in `docs/reference/messages.md`.

use anyhow::{Context, Result, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::stream::{Config, Republish};
use waljet_integration::{LIMIT, broker, edit_stream, insert, messages, messages_in, newest, oldest, sql_on, status};
use waljet_testbed::{Rig, wait_for};

const EXPECTED: &str = "Nats-Expected-Last-Sequence";

/// Stores a transaction in this mode. Its messages have exactly these instructions to the broker, and can be forwarded without them.
async fn forwards(rig: &mut Rig, mode: &str, instructions: &[&str]) -> Result<()> {
    let before = usize::try_from(rig.stored().await?)?;
    rig.set("publisher.mode", mode)?;
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
               SELECT 'order', '1', 'changed', '{}' FROM generate_series(1, 3)";
    sql_on(rig, sql).await?;
    rig.start_relay()?;
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    let broker = broker(rig).await?;
    broker.get_or_create_stream(Config { name: "copies".into(), ..Config::default() }).await?;
    // The two streams must not have the same sequence by chance.
    broker.publish("copies", "{}".into()).await?.await?;
    let mut found = Vec::new();
    for message in messages(rig).await?.split_off(before) {
        let (all, mut rest) = (message.headers.context("no headers")?, HeaderMap::new());
        for (name, values) in all.iter() {
            let text = name.to_string();
            if text.starts_with("Nats-Expected-") || text.starts_with("Nats-Batch-") {
                found.push(text);
            } else {
                rest.insert(name.clone(), values[0].clone());
            }
        }
        let ack = broker.publish_with_headers("copies", rest, message.payload).await?.await?;
        ensure!(!ack.duplicate, "{mode}: {all:?}");
    }
    found.sort();
    found.dedup();
    ensure!(found == instructions, "{mode}: {found:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn messages_have_only_the_documented_instructions_and_can_be_forwarded_without_them() -> Result<()> {
    let (mut old, mut new) = (oldest().await?, newest().await?);
    new.set("publisher.mode", "atomic")?;
    for rig in [&mut old, &mut new] {
        rig.init().await?;
        forwards(rig, "chain", &[EXPECTED]).await?;
        forwards(rig, "lanes", &[]).await?;
        forwards(rig, "serial", &[]).await?;
    }
    let atomic = ["Nats-Batch-Commit", "Nats-Batch-Id", "Nats-Batch-Sequence", EXPECTED];
    forwards(&mut new, "fast", &[EXPECTED]).await?;
    forwards(&mut new, "atomic", &atomic).await?;
    new.set_raw("publisher.shared", "true")?;
    for (mode, instructions) in [("auto", &[][..]), ("chain", &[]), ("atomic", &atomic[..3])] {
        forwards(&mut new, mode, instructions).await?;
    }
    new.set_raw("publisher.shared", "false")?;
    edit_stream(&new.nats.url(), |config| config.subjects.push("other".into())).await?;
    forwards(&mut new, "fast", &[]).await?;
    forwards(&mut new, "atomic", &atomic[..3]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_stores_what_the_relays_stream_republishes_gets_every_event_in_order() -> Result<()> {
    for (batches, before, after) in [(true, "fast", "fast"), (false, "chain", "serial")] {
        let mut rig = newest().await?;
        rig.init().await?;
        edit_stream(&rig.nats.url(), |config| config.allow_batch_publish = batches).await?;
        let copies = Config { name: "copies".into(), subjects: vec!["live.>".into()], ..Config::default() };
        broker(&rig).await?.create_stream(copies).await?;
        rig.start_relay()?;
        insert(&rig, 1..=3).await?;
        rig.settle(LIMIT).await?;
        ensure!(status(&rig).await?["sink"]["mode"] == before);

        let live = Republish { source: "outbox.>".into(), destination: "live.>".into(), headers_only: false };
        edit_stream(&rig.nats.url(), |config| config.republish = Some(live)).await?;
        let has_noticed = async || anyhow::Ok(rig.log().contains("now republishes"));
        wait_for("the relay to notice", LIMIT, has_noticed).await.with_context(|| rig.log())?;
        insert(&rig, 4..=50).await?;
        rig.settle(LIMIT).await?;
        let has_all = async || anyhow::Ok(messages_in(&rig, "copies").await?.len() == 47);
        wait_for("the copies", LIMIT, has_all).await.with_context(|| rig.log())?;
        let bodies = |all: Vec<async_nats::Message>| Vec::from_iter(all.into_iter().map(|message| message.payload));
        ensure!(bodies(messages_in(&rig, "copies").await?) == bodies(messages(&rig).await?.split_off(3)));
        ensure!(status(&rig).await?["sink"]["mode"] == after);
    }
    Ok(())
}
