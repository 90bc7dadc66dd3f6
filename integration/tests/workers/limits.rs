//! A worker of the crate whose pool is too small, or whose dispatcher is too old.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use futures_util::StreamExt;
use serde_json::{Value, json};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use tokio::time::timeout;
use tokio_postgres::NoTls;
use waljet_consumer::error::SETTINGS;
use waljet_consumer::{Database, connect};
use waljet_integration::{LIMIT, newest};

use super::shop::{Shop, url};

#[tokio::test(flavor = "multi_thread")]
async fn a_handler_that_waits_for_the_pool_is_told_why_and_gives_its_place_back() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let pool = PgPoolOptions::new().max_connections(1).connect(&url(&shop.rig, "billing")).await?;
    let worker = connect(shop.rig.nats.url(), pool.clone()).await?.named("billing").worker_for("order.*");
    let working = worker
        .lanes(1)
        .attempts(1)
        .timeout(Duration::from_secs(1))
        .run(async |_, _| sqlx::query("SELECT").execute(&pool).await.map(drop));
    let steps = async {
        shop.publish("created", "generate_series(1, 2)", 1).await?;
        let told = "dead AND reason LIKE '%the pool has 1 connections%use `tx`%'";
        shop.until(&format!("(SELECT count(*) = 2 FROM waljet.consumer_event WHERE {told})")).await?;
        let read_only: String = sqlx::query_scalar("SHOW transaction_read_only").fetch_one(&pool).await?;
        ensure!(read_only == "off", "the guard has stayed in the pool");
        Ok(())
    };
    tokio::select! {
        ended = Box::pin(working) => bail!("the worker ended: {ended:?}"),
        checked = Box::pin(steps) => checked,
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_worker_returns_the_tasks_of_a_dispatcher_with_a_lower_revision_and_ends() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    shop.dispatcher.kill()?;
    let old_dispatcher = async_nats::connect(shop.rig.nats.url()).await?;
    let mut requests = old_dispatcher.subscribe("_WALJET_WORK.>").await?;
    let worker = connect(shop.rig.nats.url(), Database::new(&url(&shop.rig, "billing"), NoTls)?).await?;
    let mut events = worker.named("billing").worker_for("order.*").events().await?;
    let mut next_request = async || {
        let message = timeout(LIMIT, requests.next()).await?.context("a request")?;
        anyhow::Ok((serde_json::from_slice::<Value>(&message.payload)?, message.reply.context("an inbox")?))
    };

    let (_, inbox) = next_request().await?;
    let event = json!({ "id": "e", "type": "order.paid", "attempt": 1, "subject": "s", "headers": {}, "size": 0 });
    let reply = json!({ "revision": 5, "tasks": [{ "id": "t-1", "ticket": "1", "handler": 0, "events": [event] }] });
    old_dispatcher.publish(inbox, format!("{reply}\n").into()).await?;

    let error = timeout(LIMIT, events.next()).await?.err().context("the worker has taken the task")?;
    let text = error.to_string();
    ensure!(error.code() == SETTINGS && text.contains("revision 5"), "{text}");
    loop {
        let (request, _) = next_request().await?;
        if request["concurrency"] == 0 {
            assert_eq!(request["answers"], json!([{ "task": "t-1", "outcome": "returned" }]));
            return Ok(());
        }
    }
}

/// Otherwise the service would go on writing to a former primary, through the connections that a worker has used.
#[tokio::test(flavor = "multi_thread")]
async fn a_worker_overrides_the_read_only_default_of_its_pool_only_if_the_service_does() -> Result<()> {
    const SOURCE: &str =
        "SELECT source FROM pg_settings WHERE name = 'default_transaction_read_only' AND setting = 'off'";
    for source in ["default", "session"] {
        let shop = Shop::open(newest().await?).await?;
        let mut options: PgConnectOptions = url(&shop.rig, "billing").parse()?;
        if source == "session" {
            options = options.options([("default_transaction_read_only", "on")]);
        }
        let prepare = if source == "session" { "SET default_transaction_read_only = off" } else { "SELECT" };
        let pool = PgPoolOptions::new()
            .max_connections(1)
            .after_connect(move |connection, _| {
                Box::pin(async move { sqlx::query(prepare).execute(connection).await.map(drop) })
            })
            .connect_with(options)
            .await?;
        let worker = connect(shop.rig.nats.url(), pool.clone()).await?.named("billing").worker_for("order.*");
        let working = worker.lanes(1).run(async |_, _| anyhow::Ok(()));
        let steps = async {
            shop.publish("created", "generate_series(1, 2)", 1).await?;
            shop.until("EXISTS (SELECT FROM waljet.consumer_position WHERE done_to = 2)").await?;
            assert_eq!(sqlx::query_scalar::<_, String>(SOURCE).fetch_one(&pool).await?, source);
            anyhow::Ok(())
        };
        tokio::select! {
            ended = Box::pin(working) => bail!("the worker ended: {ended:?}"),
            checked = Box::pin(steps) => checked?,
        }
    }
    Ok(())
}
