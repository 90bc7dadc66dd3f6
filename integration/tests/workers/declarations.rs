//! A type counts from its declaration, whatever happens to stream and database afterwards.

use anyhow::Result;
use serde_json::{Value, json};
use waljet_integration::{LIMIT, broker, keep_database, newest, sql_on, stored, take_database_back};
use waljet_testbed::{STREAM, wait_for};

use super::puppet::Puppet;
use super::shop::Shop;

/// Commits an event of the only aggregate, and waits until the stream has so many.
async fn publish(shop: &Shop, event_type: &str, in_stream: u64) -> Result<()> {
    shop.publish(event_type, "generate_series(1, 1)", 1).await?;
    stored(&shop.rig, in_stream).await
}

async fn purge(shop: &Shop) -> Result<()> {
    Ok(_ = broker(&shop.rig).await?.get_stream(STREAM).await?.purge().await?)
}

async fn declare(shop: &Shop, name: &str, event_type: &str, start: &str) -> Result<()> {
    sql_on(&shop.rig, &format!("SELECT waljet.add_consumer('{name}', '{{order.{event_type}}}', '{start}')")).await
}

async fn worker(shop: &Shop, name: &str, event_type: &str) -> Result<Puppet> {
    Puppet::new(shop, name, json!({ "types": [format!("order.{event_type}")] })).await
}

/// Returns whether a consumer stops at a gap when a dispatcher finds it.
async fn has_gap(shop: &Shop, name: &str) -> Result<bool> {
    let is_gap = |consumer: &Value| consumer["problem"]["code"] == "consumer-events-expired";
    let found = std::cell::Cell::new(false);
    shop.until_status(name, |consumer| {
        found.set(is_gap(consumer));
        found.get() || consumer["state"] == "owner"
    })
    .await?;
    Ok(found.get())
}

#[tokio::test(flavor = "multi_thread")]
async fn what_the_stream_loses_between_declaration_and_first_dispatcher_is_a_gap() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    shop.dispatcher.kill()?;
    declare(&shop, "first", "*", "first").await?;
    declare(&shop, "new", "*", "new").await?;
    publish(&shop, "created", 1).await?;
    purge(&shop).await?;
    shop.until("(SELECT stream_sequence = 1 FROM waljet.checkpoint)").await?;
    // Workers repeat this while no dispatcher answers.
    declare(&shop, "first", "*", "first").await?;
    declare(&shop, "after the loss", "*", "new").await?;
    publish(&shop, "created", 1).await?;
    declare(&shop, "after an event", "*", "first").await?;
    shop.dispatcher.start_again()?;

    for (name, expected) in [("first", true), ("new", true), ("after the loss", false), ("after an event", false)] {
        assert_eq!(has_gap(&shop, name).await?, expected, "{name}");
    }
    shop.run(&["consumers", "accept-gap", "new", "--yes"]).await?;
    for name in ["new", "after the loss"] {
        assert_eq!(worker(&shop, name, "*").await?.work().await?.numbers, [2], "{name}");
    }

    // The consumer's database need not have a checkpoint. An empty stream still knows the time of its last message.
    shop.dispatcher.kill()?;
    shop.rig.relay()?.terminate(LIMIT)?;
    sql_on(&shop.rig, "DROP TABLE waljet.checkpoint").await?;
    declare(&shop, "before", "*", "new").await?;
    broker(&shop.rig).await?.publish("outbox.order.created", "3".into()).await?.await?;
    purge(&shop).await?;
    declare(&shop, "after", "*", "new").await?;
    shop.dispatcher.start_again()?;
    assert_eq!((has_gap(&shop, "before").await?, has_gap(&shop, "after").await?), (true, false));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restore_to_before_a_declaration_skips_no_event_in_silence() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    declare(&shop, "billing", "created", "first").await?;
    publish(&shop, "paid", 1).await?;
    shop.until("(SELECT done_to = 1 FROM waljet.consumer_position)").await?;
    sql_on(&shop.rig, "CREATE TABLE backup AS SELECT now() AS made_at").await?;
    let backup = keep_database(&shop.rig).await?;
    let declare_all = async |shop: &Shop| {
        declare(shop, "billing", "paid", "first").await?;
        declare(shop, "audit", "paid", "new").await
    };
    let both_get_the_event = async |shop: &Shop| {
        for name in ["billing", "audit"] {
            assert_eq!(worker(shop, name, "paid").await?.work().await?.numbers, [2], "{name}");
        }
        anyhow::Ok(())
    };
    declare_all(&shop).await?;
    publish(&shop, "paid", 2).await?;
    both_get_the_event(&shop).await?;

    // A dispatcher that keeps running knows what the database has lost, before any worker says it again.
    take_database_back(&shop.rig, &backup).await?;
    shop.until("(SELECT count(*) = 2 FROM waljet.consumer_type)").await?;
    declare_all(&shop).await?;
    both_get_the_event(&shop).await?;

    // Otherwise it is as docs/workers.md says.
    shop.dispatcher.kill()?;
    take_database_back(&shop.rig, &backup).await?;
    declare_all(&shop).await?;
    sql_on(&shop.rig, "UPDATE waljet.consumer_type SET since = (TABLE backup) WHERE since > (TABLE backup)").await?;
    shop.dispatcher.start_again()?;
    both_get_the_event(&shop).await?;

    // And if that is forgotten, the log tells.
    shop.dispatcher.kill()?;
    take_database_back(&shop.rig, &backup).await?;
    declare_all(&shop).await?;
    shop.dispatcher.start_again()?;
    wait_for("the warning", LIMIT, async || shop.dispatcher.log().contains("older than their type's declaration")).await
}
