//! The states of waiting events, as the commands read them from rows that a dispatcher has written.

use anyhow::{Result, ensure};
use serde_json::json;
use waljet_integration::{newest, sql_on};

use super::backlog::report;
use super::puppet::Puppet;
use super::shop::Shop;

/// Returns the aggregate and the state of each event that `waljet dead-letters list` shows.
async fn listed(shop: &Shop) -> Result<Vec<String>> {
    let (letters, _) = report(&shop.rig, "dispatcher", "dead-letters list --consumer billing").await?;
    let describe =
        |letter: &serde_json::Value| format!("{} {}", letter["aggregate_id"], letter["state"]).replace('"', "");
    Ok(letters.as_array().into_iter().flatten().map(describe).collect())
}

async fn publish(shop: &Shop, event_type: &str, aggregate: u32) -> Result<()> {
    shop.publish(event_type, &format!("generate_series({aggregate}, {aggregate})"), 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_state_that_a_dispatcher_writes_is_listed_as_what_it_is() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    // With so long a time limit, each event gets a row before it starts.
    let mut worker =
        Puppet::new(&shop, "billing", json!({ "types": ["order.created"], "timeout_ms": 600_000 })).await?;
    worker.concurrency = 4;
    sql_on(&shop.rig, "SELECT waljet.add_consumer('billing', '{order.paid}')").await?;

    let answers = [
        json!({ "outcome": "rejected" }),
        json!({ "outcome": "retry_later", "retry_after_ms": 3_600_000 }),
        json!({ "outcome": "failed" }),
    ];
    for (aggregate, answer) in (1..).zip(answers) {
        publish(&shop, "created", aggregate).await?;
        let task = worker.task().await?;
        worker.answer_with(&task, answer).await?;
    }
    // The worker keeps the second try of the third event, and the first try of the fourth.
    worker.task().await?;
    publish(&shop, "created", 4).await?;
    worker.task().await?;
    publish(&shop, "created", 1).await?;
    worker.asking(shop.until("(SELECT count(*) = 5 FROM waljet.consumer_event)")).await?;
    publish(&shop, "paid", 5).await?;
    worker.asking(shop.until("(SELECT count(*) = 6 FROM waljet.consumer_event)")).await?;

    assert_eq!(worker.asking(listed(&shop)).await?, ["1 dead", "2 retry", "3 retry", "1 parked", "5 retry"]);
    let said = worker.asking(shop.run(&["consumers"])).await?;
    ensure!(said.contains("1 dead letter, and 1 event waiting") && said.contains("1 event failed"), "{said}");

    // The last event keeps its reason when a worker for it comes, but it is not held up any more.
    let mut payments = Puppet::new(&shop, "billing", json!({ "types": ["order.paid"] })).await?;
    worker.asking(payments.task()).await?;
    let after = worker.asking(payments.asking(listed(&shop))).await?;
    assert_eq!(after, ["1 dead", "2 retry", "3 retry", "1 parked"]);
    Ok(())
}
