//! A type counts from its declaration, whatever happens to stream and database afterwards.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, broker, newest, sql_on, stored};
use waljet_testbed::{STREAM, connect};

use super::puppet::Puppet;
use super::shop::Shop;

/// Commits an event of the only aggregate, and waits until the stream has so many.
pub(super) async fn publish(shop: &Shop, event_type: &str, in_stream: u64) -> Result<()> {
    shop.publish(event_type, "generate_series(1, 1)", 1).await?;
    stored(&shop.rig, in_stream).await
}

async fn purge(shop: &Shop) -> Result<()> {
    Ok(_ = broker(&shop.rig).await?.get_stream(STREAM).await?.purge().await?)
}

pub(super) async fn declare(shop: &Shop, name: &str, event_type: &str, start: &str) -> Result<()> {
    sql_on(&shop.rig, &format!("SELECT waljet.add_consumer('{name}', '{{order.{event_type}}}', '{start}')")).await
}

pub(super) async fn worker(shop: &Shop, name: &str, event_type: &str) -> Result<Puppet> {
    Puppet::new(shop, name, json!({ "types": [format!("order.{event_type}")] })).await
}

async fn first_id(shop: &Shop) -> Result<String> {
    let client = connect(&shop.rig.postgres.url()).await?;
    Ok(client.query_one("SELECT id::text FROM outbox ORDER BY seq LIMIT 1", &[]).await?.try_get(0)?)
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
async fn a_rewind_says_which_types_it_does_not_reach_and_reaches_them_with_a_flag() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    publish(&shop, "paid", 1).await?;
    declare(&shop, "audit", "paid", "new").await?;
    let mut audit = worker(&shop, "audit", "paid").await?;
    publish(&shop, "paid", 2).await?;
    assert_eq!(audit.work().await?.numbers, [2]);

    let rewind = ["consumers", "rewind", "audit", "--since", "1h", "--yes"];
    let said = audit.asking(shop.run(&rewind)).await?;
    ensure!(said.contains("events of order.paid from before") && said.contains("--before-declaration"), "{said}");
    assert_eq!(audit.work().await?.numbers, [2]);
    // No backfill reaches the first event, so a trace offers the rewind with that flag.
    let traced = audit.asking(shop.run(&["trace", &first_id(&shop).await?])).await?;
    let offered =
        traced.lines().find_map(|line| line.split_once("waljet consumers rewind ")).context(traced.clone())?.1;
    let offered = format!("consumers rewind --yes {offered}");
    let said = audit.asking(shop.run(&offered.split(' ').collect::<Vec<_>>())).await?;
    ensure!(!said.contains("are not delivered"), "{said}");
    assert_eq!((audit.work().await?.numbers, audit.work().await?.numbers), (vec![1], vec![2]));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn no_event_after_a_deleted_message_starts_until_the_gap_is_accepted() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    let mut billing = worker(&shop, "billing", "*").await?;
    publish(&shop, "created", 1).await?;
    billing.work().await?;
    billing.asking(shop.until("(SELECT done_to = 1 FROM waljet.consumer_position)")).await?;
    shop.dispatcher.terminate(LIMIT)?;
    publish(&shop, "paid", 2).await?;
    publish(&shop, "shipped", 3).await?;
    broker(&shop.rig).await?.get_stream(STREAM).await?.delete_message(2).await?;
    shop.dispatcher.start_again()?;

    billing.asking(shop.until_status("billing", |found| found["problem"]["code"] == "consumer-events-expired")).await?;
    // The dispatcher tries again soon, and must not give the event out then, either.
    billing.asking(shop.until("(SELECT epoch >= 3 FROM waljet.consumer)")).await?;
    ensure!(!billing.has_tasks());
    shop.until("(SELECT gap IS NOT NULL FROM waljet.consumer_dispatch)").await?;
    shop.run(&["consumers", "accept-gap", "billing", "--yes"]).await?;
    assert_eq!(billing.work().await?.numbers, [3]);
    Ok(())
}
