//! What operators learn about a consumer's events: how many wait, until when, and how they have failed.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, broker, newest, run_cli};
use waljet_testbed::{STREAM, wait_for};

use super::backlog::report;
use super::puppet::Puppet;
use super::shop::Shop;

/// Waits until `waljet consumers` has these numbers of waiting events.
async fn until_waiting(shop: &Shop, by_type: &Value) -> Result<()> {
    wait_for(&format!("{by_type} to wait"), LIMIT, async || {
        let (listed, _) = report(&shop.rig, "dispatcher", "consumers").await?;
        let counted = &listed[0]["unprocessed"];
        ensure!(counted["by_type"] == *by_type && counted["is_complete"] == true, "{listed}");
        Ok(true)
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_events_of_a_handler_are_counted_in_the_stream_and_in_the_database_together() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    let mut worker = Puppet::new(&shop, "billing", json!({ "types": ["order.created", "order.paid"] })).await?;
    // A dead letter does not wait, but the three events behind it do.
    shop.publish("created", "generate_series(1, 1)", 4).await?;
    let task = worker.task().await?;
    worker.answer(&task, "rejected").await?;
    worker.asking(shop.until("(SELECT count(*) = 4 FROM waljet.consumer_event)")).await?;
    worker.asking(shop.run(&["consumers", "pause", "billing"])).await?;
    shop.publish("paid", "generate_series(2, 12)", 1).await?;
    shop.publish("unwanted", "generate_series(2, 6)", 1).await?;
    let counted = async {
        until_waiting(&shop, &json!({ "order.created": 3, "order.paid": 11 })).await?;
        wait_for("the metric", LIMIT, async || {
            let page = shop.rig.get("/metrics").await?.body;
            let mut series = page.lines().filter(|line| line.starts_with("waljet_consumer_handler_waiting_events{"));
            ensure!(series.any(|line| line.ends_with("handler=\"order.created, order.paid\"} 14")), "{page}");
            Ok(true)
        })
        .await?;
        let status = shop.ends_with(3, &["status"]).await?;
        ensure!(status.starts_with("STUCK ") && status.contains("consumer billing: 1 dead letter"), "{status}");
        Ok(())
    };
    worker.asking(Box::pin(counted)).await?;

    // Without a dispatcher, only the stream has these, and they take more than one step to read.
    shop.dispatcher.terminate(LIMIT)?;
    shop.publish("paid", "generate_series(100, 5099)", 1).await?;
    // A command counts only for a moment. The relay continues its count, so it comes to the end on any machine.
    wait_for("the whole count", LIMIT, async || {
        let overview: Value = serde_json::from_str(&shop.rig.get("/overview").await?.body)?;
        let by_type = json!({ "order.created": 3, "order.paid": 5011 });
        let counted = &overview["consumers"][0]["unprocessed"];
        ensure!(counted["by_type"] == by_type && counted["is_complete"] == true, "{counted}");
        Ok(true)
    })
    .await?;

    shop.rig.relay()?.terminate(LIMIT)?;
    broker(&shop.rig).await?.delete_stream(STREAM).await?;
    let said = run_cli(&shop.rig, &["consumers"]).await?.err;
    ensure!(said.contains("publishes to it: waljet repair --yes") && !said.contains("consumers remove"), "{said}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failure_keeps_its_last_tries_and_one_stack_trace_and_secrets_are_hidden() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let mut worker = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.publish("created", "generate_series(1, 1)", 1).await?;
    let fail = async |worker: &mut Puppet, outcome: &str, number: u32| {
        let reason = format!("try {number}: \u{e4} \\ \",\"stack\": password=hunter2");
        let stack = format!("bill.py, line {number}\n  token = 'hunter2'\n{}", "x".repeat(9000));
        let task = worker.task().await?;
        worker.answer_with(&task, json!({ "outcome": outcome, "reason": reason, "stack": stack })).await
    };
    let show = async || {
        Ok::<_, anyhow::Error>(report(&shop.rig, "dispatcher", "dead-letters show 1 --consumer billing").await?.0)
    };
    let attempts = |shown: &Value| -> Value {
        shown["last_tries"].as_array().into_iter().flatten().map(|one| one["attempt"].clone()).collect()
    };

    // The first three fail in memory, and the others after an operator's retry.
    for (number, outcome) in (1..).zip(["failed", "failed", "rejected"]) {
        fail(&mut worker, outcome, number).await?;
    }
    worker.asking(shop.until("EXISTS (SELECT FROM waljet.consumer_event WHERE dead)")).await?;
    assert_eq!(attempts(&worker.asking(show()).await?), json!([1, 2, 3]));
    for number in 4..=7 {
        worker.asking(shop.run(&["dead-letters", "retry", "1", "--consumer", "billing"])).await?;
        fail(&mut worker, "rejected", number).await?;
        let is_dead = format!("EXISTS (SELECT FROM waljet.consumer_event WHERE dead AND attempts = {number})");
        worker.asking(shop.until(&is_dead)).await?;
    }
    let shown = worker.asking(show()).await?;
    assert_eq!(attempts(&shown), json!([3, 4, 5, 6, 7]));
    assert_eq!(shown["last_tries"][0]["error"], "try 3: \u{e4} \\ \",\"stack\": password=[hidden]");
    assert_eq!(shown["history"].as_array().context("the history")?.len(), 4, "{shown}");
    ensure!(!shown.to_string().contains("hunter2"), "{shown}");
    let text = worker.asking(shop.run(&["dead-letters", "show", "1", "--consumer", "billing"])).await?;
    ensure!(text.contains("attempt 7: try 7") && text.contains("  bill.py, line 7\n"), "{text}");
    // One trace of 4,000 characters fits, but two do not.
    worker.asking(shop.until("(SELECT length(history) BETWEEN 4000 AND 7000 FROM waljet.consumer_event)")).await?;

    worker.asking(shop.run(&["dead-letters", "retry", "1", "--consumer", "billing"])).await?;
    worker.work().await?;
    let counted = wait_for("the histogram", LIMIT, async || {
        let page = shop.get("/metrics")?.body;
        let has = |name: &str, end: &str| {
            let name = format!("waljet_dispatch_event_attempts_{name}{{");
            page.lines().any(|line| line.starts_with(&name) && line.ends_with(end))
        };
        ensure!(has("bucket", "le=\"5\"} 0") && has("bucket", "le=\"10\"} 1") && has("sum", "} 8"), "{page}");
        Ok(true)
    });
    worker.asking(counted).await
}
