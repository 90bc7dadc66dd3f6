//! What the rules for limits and retries need from real servers. The simulation in `crates/dispatch` tests the rules.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::json;
use tokio_postgres::NoTls;
use waljet_consumer::{Database, Event, RetryLater, connect};
use waljet_integration::{newest, oldest, sql_on};

use super::batches::{Billing, EFFECTS, beside};
use super::puppet::Puppet;
use super::shop::{EFFECT, Shop, url};

fn database(shop: &Shop) -> Result<Database> {
    Ok(Database::new(&url(&shop.rig, "billing"), NoTls)?)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_backlog_moves_aside_for_another_handler_and_both_survive_a_takeover() -> Result<()> {
    let mut shop = Shop::open(oldest().await?).await?;
    let worker = connect(shop.rig.nats.url(), database(&shop)?).await?.named("billing").worker_for("order.created");
    let payments = worker.another_handler("order.paid");
    let has_paused = AtomicBool::new(false);
    let insert = async |tx: &tokio_postgres::Transaction<'_>, events: &[Event]| {
        let (aggregates, numbers) = Billing::columns(events)?;
        anyhow::Ok(tx.execute(EFFECTS, &[&aggregates, &numbers]).await.map(drop)?)
    };
    let creating = worker.lanes(1).run_batches(200, async |tx, events| {
        ensure!(has_paused.swap(true, Relaxed), RetryLater::after(Duration::from_secs(3600)).pause());
        insert(tx, events).await
    });
    let paying = payments.run_batches(1, async |tx, events| insert(tx, events).await);
    let steps = async {
        shop.publish("created", "generate_series(0, 0)", 1).await?;
        shop.until("EXISTS (SELECT FROM waljet.consumer_event WHERE is_postponed AND attempts = 0)").await?;
        // More than the dispatcher keeps in memory, and than one search for due rows returns.
        shop.publish("created", "generate_series(1, 2100)", 2).await?;
        shop.publish("paid", "generate_series(9000, 9000)", 1).await?;
        shop.until("(SELECT count(*) = 1 FROM effect)").await?;

        shop.dispatcher.kill()?;
        shop.dispatcher.start_again()?;
        shop.publish("paid", "generate_series(9001, 9001)", 1).await?;
        shop.until("(SELECT array_agg(aggregate ORDER BY n) = '{9000,9001}' FROM effect)").await?;
        let listed = shop.run(&["dead-letters", "list", "--consumer", "billing", "--json"]).await?;
        ensure!(listed.matches("aggregate_id").count() == 1, "only the postponed event has failed: {listed}");

        shop.run(&["consumers", "resume", "billing"]).await?;
        shop.run(&["dead-letters", "retry", "1", "--consumer", "billing"]).await?;
        shop.check().await
    };
    beside(Box::pin(async { tokio::try_join!(creating, paying).map(drop) }), Box::pin(steps)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn serialization_failures_are_no_attempts_and_all_events_get_through() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let objects = "CREATE TABLE total AS SELECT 0 AS events; GRANT SELECT, UPDATE ON total TO billing;
        ALTER ROLE billing SET default_transaction_isolation = 'repeatable read'";
    sql_on(&shop.rig, objects).await?;
    let worker = connect(shop.rig.nats.url(), database(&shop)?).await?.named("billing").worker_for("order.*");
    let working = worker.lanes(8).attempts(1).run(async |tx, event| {
        tx.batch_execute("UPDATE total SET events = events + 1; SELECT pg_sleep(0.005)").await?;
        tx.execute(EFFECT, &[&event.aggregate_id().context("an id")?, &event.json::<i32>()?]).await?;
        anyhow::Ok(())
    });
    let steps = async {
        shop.publish("created", "generate_series(1, 50)", 2).await?;
        shop.check().await?;
        shop.until("(SELECT events = 100 FROM total)").await
    };
    beside(Box::pin(working), Box::pin(steps)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_worker_gets_the_failed_events_of_its_types_at_once_and_that_is_no_attempt() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    // In SQL's LIKE, the underscore of the second type would match the first one.
    let mut old = Puppet::new(&shop, "billing", json!({ "types": ["order.a-b", "order.a_*"] })).await?;
    for (event_type, aggregate) in [("a-b", "generate_series(1, 1)"), ("a_b", "generate_series(2, 2)")] {
        shop.publish(event_type, aggregate, 1).await?;
        let task = old.task().await?;
        old.answer_with(&task, json!({ "outcome": "retry_later", "retry_after_ms": 3_600_000 })).await?;
    }
    old.asking(shop.until("(SELECT count(*) = 2 FROM waljet.consumer_event)")).await?;
    // So they would be after half an hour of failures.
    sql_on(&shop.rig, "UPDATE waljet.consumer_event SET attempts = 14, is_postponed = false").await?;
    old.stop().await?;

    let mut new = Puppet::new(&shop, "billing", json!({ "types": ["order.a_*"] })).await?;
    let task = new.task().await?;
    ensure!(task.json["events"][0]["type"] == "order.a_b", "{}", task.json);
    new.answer_with(&task, json!({ "outcome": "failed", "reason": "still wrong" })).await?;
    new.asking(shop.until("EXISTS (SELECT FROM waljet.consumer_event WHERE reason = 'still wrong')")).await?;
    shop.until("(SELECT bool_and(attempts = 14 AND due > now() AND NOT is_early) FROM waljet.consumer_event)").await
}
