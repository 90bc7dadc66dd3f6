//! What the dispatcher and the SQL do with workers that misbehave.

use anyhow::Result;
use serde_json::json;
use waljet_integration::{LIMIT, oldest};
use waljet_testbed::connect;

use super::puppet::{Puppet, Task};
use super::shop::Shop;

fn sqlstate(result: Result<(), tokio_postgres::Error>) -> String {
    result.unwrap_err().code().map(|code| code.code().to_owned()).unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
async fn no_worker_can_lose_or_repeat_an_effect() -> Result<()> {
    let mut shop = Shop::open(oldest().await?).await?;
    let handler = || json!({ "types": ["order.*"] });

    // One freezes before its claim, and one in its transaction.
    let mut early = Puppet::new(&shop, "billing", handler()).await?;
    let mut late = Puppet::new(&shop, "billing", handler()).await?;
    shop.publish("created", "generate_series(1, 2)", 1).await?;
    let (old, open) = (early.task().await?, late.task().await?);
    late.begin(&open).await?;
    let event = &old.json["events"][0];
    assert_eq!((&event["type"], &event["aggregate_type"]), (&json!("order.created"), &json!("order")));
    let mut good = Puppet::new(&shop, "billing", handler()).await?;
    for _ in 0..2 {
        assert_eq!(good.work().await?.json["events"][0]["attempt"], 1, "a worker's first silence is no attempt");
    }
    assert!(late.commit(&open).await.is_err(), "its transaction was ended");
    good.asking(shop.until("(SELECT done_to = 2 FROM waljet.consumer_position)")).await?;
    assert_eq!(sqlstate(early.begin(&old).await), "WJ001");
    early.database.batch_execute("ROLLBACK").await?;

    // A handler commits by itself, and its worker says that all is well.
    shop.publish("paid", "generate_series(1, 1)", 1).await?;
    let task = good.task().await?;
    good.begin(&task).await?;
    assert_eq!(sqlstate(good.database.batch_execute("COMMIT").await), "WJ003");
    good.answer(&task, "done").await?;
    assert_eq!(good.work().await?.json["events"][0]["attempt"], 2);
    good.stop().await?;

    // The position passes a slow batch, which has consecutive events.
    shop.until("(SELECT workers = 0 FROM waljet.consumer_dispatch)").await?;
    shop.publish("paid", "generate_series(1, 1)", 5).await?;
    let slow = json!({ "types": ["order.*"], "batch": 100, "timeout_ms": 600_000 });
    let mut slow = Puppet::new(&shop, "billing", slow).await?;
    let batch = slow.task().await?;
    assert_eq!(batch.numbers, [3, 4, 5, 6, 7][..batch.numbers.len()]);
    slow.begin(&batch).await?;
    slow.asking(shop.until("(SELECT done_to = 8 FROM waljet.consumer_position)")).await?;
    slow.commit(&batch).await?;
    let mut last = batch;
    while last.numbers.last() != Some(&7) {
        last = slow.work().await?;
    }
    shop.check().await?;

    slow.concurrency = 1001;
    let refusal = async {
        while !slow.reply().await?["error"].is_string() {}
        anyhow::Ok(())
    };
    tokio::time::timeout(LIMIT, refusal).await??;

    // A ticket ends with its dispatcher's connection, although the epoch is the same.
    slow.concurrency = 1;
    shop.publish("paid", "generate_series(1, 1)", 1).await?;
    let orphan = slow.task().await?;
    shop.dispatcher.kill()?;
    shop.until("NOT EXISTS (SELECT FROM pg_stat_activity WHERE usename = 'dispatcher')").await?;
    assert_eq!(sqlstate(slow.begin(&orphan).await), "WJ002");
    shop.dispatcher.start_again()?;
    shop.until("NOT EXISTS (SELECT FROM waljet.consumer_done WHERE sequence <= 2)").await
}

/// Rejects new events until the tickets are of another series. Returns the first task.
async fn fill_a_series(shop: &Shop, worker: &mut Puppet, orders: &mut u32) -> Result<Task> {
    let lock = |task: &Task| task.json["ticket"].as_str().unwrap().split(',').nth(2).map(str::to_owned);
    let mut first = None;
    while *orders < 20_000 {
        *orders += 1;
        shop.publish("created", &format!("generate_series({orders}, {orders})"), 1).await?;
        let task = worker.task().await?;
        worker.answer(&task, "rejected").await?;
        if let Some(first) = first.take_if(|first| lock(first) != lock(&task)) {
            return Ok(first);
        }
        first.get_or_insert(task);
    }
    anyhow::bail!("no other series has begun")
}

#[tokio::test(flavor = "multi_thread")]
async fn the_mark_of_a_failed_event_stays_until_its_ticket_can_no_longer_be_claimed() -> Result<()> {
    let (shop, mut orders) = (Shop::open(oldest().await?).await?, 0);
    let mut worker = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    let has_mark = "EXISTS (SELECT FROM waljet.consumer_done WHERE sequence = 1)";
    let old = fill_a_series(&shop, &mut worker, &mut orders).await?;
    let late = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    assert!(sqlstate(late.begin(&old).await).starts_with("WJ"));

    // A claim has stalled in the middle of the fence.
    let consumer = old.json["ticket"].as_str().unwrap().split(',').next().unwrap();
    late.database.batch_execute(&format!("ROLLBACK; SELECT pg_advisory_lock_shared(1463897418, {consumer})")).await?;
    fill_a_series(&shop, &mut worker, &mut orders).await?;
    shop.until(has_mark).await?;

    late.database.batch_execute("SELECT pg_advisory_unlock_all()").await?;
    let owner = connect(&shop.rig.postgres.url()).await?;
    // The renewal of a lease can look like such a claim, too.
    while owner.query_one(&format!("SELECT {has_mark}"), &[]).await?.get(0) {
        fill_a_series(&shop, &mut worker, &mut orders).await?;
    }
    assert_eq!(sqlstate(late.begin(&old).await), "WJ002");
    Ok(())
}
