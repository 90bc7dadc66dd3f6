//! Jobs that outlive their dispatcher, and what makes their tickets invalid.

use anyhow::Result;
use serde_json::json;
use waljet_integration::{LIMIT, oldest, sql_on};
use waljet_testbed::connect;

use super::puppet::{Puppet, Task};
use super::shop::Shop;

async fn exporter(shop: &Shop) -> Result<Puppet> {
    Puppet::new(shop, "billing", json!({ "types": ["order.exported"], "timeout_ms": 600_000, "max_running": 1 })).await
}

/// Returns a shop whose dispatcher has released the consumer and ended, while a job of aggregate 1 runs.
async fn handed_over() -> Result<(Shop, Puppet, Task)> {
    let mut shop = Shop::open(oldest().await?).await?;
    let mut worker = exporter(&shop).await?;
    shop.publish("exported", "generate_series(1, 1)", 1).await?;
    let job = worker.task().await?;
    shop.dispatcher.signal(libc::SIGTERM)?;
    worker.asking(shop.until("(SELECT backend IS NULL FROM waljet.consumer_position)")).await?;
    shop.dispatcher.kill()?;
    Ok((shop, worker, job))
}

/// Claims a ticket after some statements, and rolls both back. Returns the SQLSTATE of a refusal.
async fn refusal(url: &str, before: &str, job: &Task) -> Result<Option<String>> {
    let claim = format!("BEGIN; {before}; SELECT waljet.claim('{}'); ROLLBACK", job.json["ticket"].as_str().unwrap());
    Ok(connect(url).await?.batch_execute(&claim).await.err().map(|error| error.code().unwrap().code().to_owned()))
}

#[tokio::test(flavor = "multi_thread")]
async fn a_job_commits_under_the_next_dispatcher_and_holds_back_only_its_aggregate_and_its_limit() -> Result<()> {
    let (mut shop, mut old, job) = handed_over().await?;
    // The takeover must neither wait for this transaction nor end it.
    old.begin(&job).await?;
    let mut new = exporter(&shop).await?;
    let mut other = Puppet::new(&shop, "billing", json!({ "types": ["order.paid"], "max_running": 1 })).await?;
    shop.publish("exported", "generate_series(2, 2)", 1).await?;
    shop.publish("paid", "generate_series(1, 3, 2)", 1).await?;
    shop.dispatcher.start_again()?;
    let paid = old.asking(new.asking(other.work())).await?;
    assert_eq!(paid.json["events"][0]["aggregate_id"], "3");
    let is_limited = r#"(SELECT report @> '{"handlers": [{"types": ["order.exported"], "hindrance": "limited"}]}'
        FROM waljet.consumer_dispatch)"#;
    Box::pin(old.asking(new.asking(other.asking(shop.until(is_limited))))).await?;
    assert!(!new.has_tasks() && !other.has_tasks());

    old.concurrency = 0;
    old.commit(&job).await?;
    tokio::try_join!(new.work(), other.work())?;
    shop.check().await?;
    shop.until("NOT EXISTS (TABLE waljet.consumer_job)").await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_transaction_of_a_job_whose_worker_has_frozen_is_ended() -> Result<()> {
    let (mut shop, mut frozen, job) = handed_over().await?;
    frozen.begin(&job).await?;
    shop.dispatcher.start_again()?;
    let mut new = exporter(&shop).await?;
    let again = new.task().await?;
    assert_eq!(again.json["events"][0]["attempt"], 1);
    tokio::time::timeout(LIMIT, new.begin(&again)).await??;
    assert!(frozen.commit(&job).await.is_err());
    assert_eq!(refusal(&shop.rig.postgres.url(), "", &job).await?.as_deref(), Some("WJ002"));
    new.commit(&again).await?;
    shop.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_ticket_of_a_job_outlives_nothing_but_takeovers() -> Result<()> {
    const TAKEOVER: &str = "UPDATE waljet.consumer SET epoch = epoch + 1, owner = 'next'";
    const REWIND: &str = "UPDATE waljet.consumer SET epoch = epoch + 1";
    let (shop, _worker, job) = handed_over().await?;
    let url = shop.rig.postgres.url();
    let adoption = format!("SET LOCAL waljet.adopts_jobs = on; {TAKEOVER}");
    let older = |age| format!("UPDATE waljet.consumer_job SET reported_at = now() - interval '{age}'; {TAKEOVER}");
    // A dump is restored into new tables.
    let restore = "ALTER TABLE waljet.consumer_type RENAME TO dumped; CREATE TABLE waljet.consumer_type ()";
    for (before, expected) in [
        ("SET TRANSACTION ISOLATION LEVEL SERIALIZABLE", None),
        (&format!("{adoption}; {adoption}"), None),
        (&format!("{}; DO $$ BEGIN ASSERT (SELECT owner <> 'next' FROM waljet.consumer); END $$", older("0")), None),
        (&older("1 min"), Some("WJ002")),
        (REWIND, Some("WJ002")),
        (&format!("{REWIND}; {adoption}"), Some("WJ002")),
        (restore, Some("WJ002")),
        ("DELETE FROM waljet.consumer_event", Some("WJ001")),
        ("UPDATE waljet.consumer_declaration SET bound_role = 'missing'", Some("WJ005")),
    ] {
        assert_eq!(refusal(&url, before, &job).await?.as_deref(), expected, "{before}");
    }
    // A base backup or a snapshot has the same files, in a server that has started at another time.
    shop.rig.postgres.restart().await?;
    sql_on(&shop.rig, "DO $$ BEGIN ASSERT EXISTS (TABLE waljet.consumer_job); END $$").await?;
    assert_eq!(refusal(&url, "", &job).await?.as_deref(), Some("WJ002"));
    Ok(())
}
