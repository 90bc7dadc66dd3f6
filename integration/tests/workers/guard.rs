//! Handlers of the crate that end the transaction themselves, with both drivers.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::{Result, bail, ensure};
use sqlx::Executor;
use tokio_postgres::NoTls;
use waljet_consumer::{Database, Event, connect};
use waljet_integration::{newest, oldest};

use super::shop::{EFFECT, Shop, url};

/// Returns what the handler runs after its effect, and whose error it ignores: the id of the aggregate.
fn mistake(event: &Event, is_broken: &AtomicBool) -> String {
    event.aggregate_id().filter(|_| is_broken.load(Relaxed)).unwrap_or("SELECT".into()).into()
}

/// A handler that has ended its transaction writes once more.
fn writes_again(mistake: &str) -> bool {
    mistake.starts_with("COMMIT") || mistake.starts_with("ROLLBACK")
}

async fn nothing_is_committed_before_the_repair(
    shop: &Shop,
    is_broken: &AtomicBool,
    working: impl Future<Output = Result<(), waljet_consumer::Error>>,
) -> Result<()> {
    let steps = async {
        let mistakes = "unnest('{COMMIT, COMMIT AND CHAIN, ROLLBACK, ROLLBACK AND CHAIN, SELECT 1 / 0}'::text[])";
        shop.publish("created", mistakes, 2).await?;
        shop.publish("created", "unnest('{SAVEPOINT own; ROLLBACK TO own}'::text[])", 2).await?;
        let dead = "(SELECT count(*) FROM waljet.consumer_event WHERE dead)";
        shop.until(&format!("{dead} + (SELECT count(*) FROM effect) >= 7")).await?;
        let client = waljet_testbed::connect(&shop.rig.postgres.url()).await?;
        let found = "SELECT ARRAY(SELECT aggregate FROM effect WHERE aggregate NOT LIKE 'SAVEPOINT%'),
            ARRAY(SELECT reason FROM waljet.consumer_event WHERE dead)";
        let found = client.query_one(found, &[]).await?;
        let (effects, reasons): (Vec<String>, Vec<String>) = (found.get(0), found.get(1));
        ensure!(effects.is_empty(), "these have committed: {effects:?}");
        let count = |text: &str| reasons.iter().filter(|reason| reason.contains(text)).count();
        ensure!(count("has ended its transaction") == 4 && count("has ignored an error") == 1, "{reasons:?}");
        is_broken.store(false, Relaxed);
        shop.run(&["dead-letters", "retry", "--all", "--yes", "--consumer", "billing"]).await?;
        shop.check().await
    };
    tokio::select! {
        ended = working => bail!("the worker ended: {ended:?}"),
        checked = Box::pin(steps) => checked,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_ends_its_transaction_fails_with_tokio_postgres() -> Result<()> {
    let (shop, is_broken) = (Shop::open(oldest().await?).await?, AtomicBool::new(true));
    let worker = connect(shop.rig.nats.url(), Database::new(&url(&shop.rig, "billing"), NoTls)?).await?;
    let working = worker.named("billing").worker_for("order.*").lanes(2).attempts(1).run(async |tx, event| {
        tx.execute(EFFECT, &[&event.aggregate_id(), &event.json::<i32>()?]).await?;
        let mistake = mistake(event, &is_broken);
        _ = tx.batch_execute(&mistake).await;
        if writes_again(&mistake) {
            tx.execute(EFFECT, &[&mistake, &0]).await?;
        }
        anyhow::Ok(())
    });
    nothing_is_committed_before_the_repair(&shop, &is_broken, Box::pin(working)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_ends_its_transaction_fails_with_sqlx() -> Result<()> {
    let (shop, is_broken) = (Shop::open(newest().await?).await?, AtomicBool::new(true));
    let worker = connect(shop.rig.nats.url(), sqlx::PgPool::connect(&url(&shop.rig, "billing")).await?).await?;
    let working = worker.named("billing").worker_for("order.*").lanes(2).attempts(1).run(async |tx, event| {
        sqlx::query(EFFECT).bind(event.aggregate_id()).bind(event.json::<i32>()?).execute(&mut **tx).await?;
        let mistake = mistake(event, &is_broken);
        _ = tx.execute(sqlx::AssertSqlSafe(&*mistake)).await;
        if writes_again(&mistake) {
            sqlx::query(EFFECT).bind(mistake).bind(0).execute(&mut **tx).await?;
        }
        anyhow::Ok(())
    });
    nothing_is_committed_before_the_repair(&shop, &is_broken, Box::pin(working)).await
}
