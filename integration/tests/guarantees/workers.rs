//! The crate as a worker, with both drivers.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering::Relaxed};

use anyhow::{Context, Result, ensure};
use tokio::sync::watch;
use tokio_postgres::NoTls;
use waljet_consumer::{Consumer, Database, Event, Pool, connect};
use waljet_integration::newest;

use crate::common::shop::{EFFECT, Shop, dispatcher, url};

async fn worker<P: Pool + Clone>(nats: &str, pool: P, stop: &watch::Sender<()>) -> Result<Consumer<P>> {
    let mut stop = stop.subscribe();
    let consumer = connect(nats, pool).await?.named("billing").worker_for("order.*").lanes(3).attempts(4);
    Ok(consumer.stop_when(async move { _ = stop.changed().await }))
}

#[tokio::test(flavor = "multi_thread")]
async fn workers_share_the_events_through_crashes_and_only_a_failing_aggregate_waits() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    let (nats, database, stop) = (shop.rig.nats.url(), url(&shop.rig, "billing"), watch::Sender::new(()));
    let (is_broken, handled) = (AtomicBool::new(true), [AtomicU32::new(0), AtomicU32::new(0)]);
    let effect = |worker: usize, event: &Event| -> Result<(String, i32)> {
        let (aggregate, number) = (event.aggregate_id().context("an aggregate")?.into_owned(), event.json()?);
        ensure!(!(is_broken.load(Relaxed) && aggregate == "1" && number == 2), "there is no such customer");
        handled[worker].fetch_add(1, Relaxed);
        Ok((aggregate, number))
    };
    let first = worker(&nats, Database::new(&database, NoTls)?, &stop).await?.run(async |tx, event| {
        let (aggregate, number) = effect(0, event)?;
        anyhow::Ok(_ = tx.execute(EFFECT, &[&aggregate, &number]).await?)
    });
    let second = worker(&nats, sqlx::PgPool::connect(&database).await?, &stop).await?.run(async |tx, event| {
        let (aggregate, number) = effect(1, event)?;
        anyhow::Ok(_ = sqlx::query(EFFECT).bind(aggregate).bind(number).execute(&mut **tx).await?)
    });
    let faults = async {
        shop.until_status("billing", |billing| billing["workers"] == 2).await?;
        let _standby = dispatcher(&shop.rig, "off")?;
        for round in 0..3 {
            shop.publish("created", "generate_series(1, 20)", 10).await?;
            shop.until(&format!("(SELECT count(*) FROM effect) > {}", 190 * round + 20)).await?;
            match round {
                0 => shop.dispatcher.kill()?,
                1 => shop.rig.nats.restart().await?,
                _ => {
                    shop.rig.postgres.kill().await?;
                    shop.rig.postgres.start_again().await?;
                }
            }
        }
        shop.until("(SELECT count(*) FROM effect) = 19 * 30 + 1").await?;
        shop.until("(SELECT count(*) = 29 AND count(*) FILTER (WHERE dead) = 1 FROM waljet.consumer_event)").await?;
        // An insert that a crash has rolled back has used up its numbers, so the dead letter need not be number 1.
        let client = waljet_testbed::connect(&shop.rig.postgres.url()).await?;
        let dead = "SELECT number::text FROM waljet.consumer_event WHERE dead";
        let letter: String = client.query_one(dead, &[]).await?.try_get(0)?;
        let listed = shop.run(&["dead-letters", "show", letter.as_str(), "--consumer", "billing"]).await?;
        ensure!(listed.contains("there is no such customer"), "{listed}");
        is_broken.store(false, Relaxed);
        shop.run(&["dead-letters", "retry", "--all", "--yes", "--consumer", "billing"]).await?;
        shop.check().await?;
        stop.send_replace(());
        shop.until("(SELECT workers = 0 FROM waljet.consumer_dispatch)").await
    };
    tokio::try_join!(async { anyhow::Ok(first.await?) }, async { anyhow::Ok(second.await?) }, Box::pin(faults))?;
    ensure!(handled.iter().all(|events| events.load(Relaxed) > 0), "{handled:?}");
    Ok(())
}
