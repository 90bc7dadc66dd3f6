//! One `init`, one process and one role of waljet, for a service that has timers, workers and webhooks.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_postgres::NoTls;
use waljet_consumer::Database;
use waljet_integration::{LIMIT, good, newest, run_cli, run_cli_with, sql_on};
use waljet_testbed::{Receiver, Reply, Rig, connect, wait_for};

use super::shop::url;

const INIT: [&str; 7] = ["init", "--with", "dispatch,deliver", "--grant-to", "waljet", "--producer", "shop"];

const OBJECTS: &str = "CREATE ROLE waljet LOGIN PASSWORD 'secret'; CREATE ROLE shop LOGIN PASSWORD 'secret';
    CREATE TABLE reminder (event_id text); GRANT SELECT, INSERT ON reminder TO shop;
    DO $$ BEGIN EXECUTE format('REVOKE CONNECT ON DATABASE %I FROM PUBLIC', current_database()); END $$";

/// Runs a command as the role of the process, and returns its standard output.
async fn output_of(rig: &Rig, args: &[&str]) -> Result<String> {
    let output = run_cli(rig, args).await?;
    ensure!(output.code == 0 && !output.err.contains("permission denied"), "{args:?}: {}{}", output.out, output.err);
    Ok(output.out)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_timer_reaches_a_worker_and_a_target_with_the_roles_of_one_init() -> Result<()> {
    let mut rig = newest().await?;
    sql_on(&rig, OBJECTS).await?;
    rig.set("postgres.url", &url(&rig, "waljet"))?;
    let init = run_cli_with(&rig, &[("WALJET_POSTGRES__URL", &rig.postgres.url())], &INIT).await?;
    ensure!(init.code == 0 && !init.err.contains("warning"), "{}{}", init.out, init.err);
    rig.allow_webhooks()?;
    rig.start_relay_with(&["run", "--with", "dispatch,deliver"])?;
    rig.ready().await?;

    let (arrived, mut webhooks) = mpsc::unbounded_channel();
    let receiver = Receiver::start(move |request| {
        _ = arrived.send(request.header("webhook-id").to_owned());
        Reply::Status(200)
    })?;
    let shop = connect(&url(&rig, "shop")).await?;
    shop.execute("INSERT INTO waljet.target (name, url) VALUES ('acme', $1)", &[&receiver.url("acme")]).await?;
    let set = "SELECT waljet.schedule('order.overdue', $1, now() + $2::text::interval)::text";
    shop.query_one(set, &[&"paid", &"1 hour"]).await?;
    let id: String = shop.query_one(set, &[&"unpaid", &"0"]).await?.try_get(0)?;
    ensure!(shop.query_one("SELECT waljet.cancel('order.overdue', 'paid')", &[]).await?.try_get::<_, bool>(0)?);

    let (stop, mut stopped) = watch::channel(());
    let consumer = waljet_consumer::connect(rig.nats.url(), Database::new(&url(&rig, "shop"), NoTls)?).await?;
    let worker =
        consumer.named("reminders").worker_for("order.*").stop_when(async move { _ = stopped.changed().await });
    let worker = worker
        .run(async |tx, event| anyhow::Ok(_ = tx.execute("INSERT INTO reminder VALUES ($1)", &[&event.id()]).await?));
    let operator = async {
        let reminders = "SELECT coalesce(array_agg(event_id), '{}') FROM reminder";
        wait_for("the reminder", LIMIT, async || {
            anyhow::Ok(shop.query_one(reminders, &[]).await?.try_get::<_, Vec<String>>(0)? == [&*id])
        })
        .await?;
        ensure!(timeout(LIMIT, webhooks.recv()).await?.context("the receiver has ended")?.contains(&id));

        ensure!(good(&rig).await?.contains("may dispatch"));
        let status: Value = serde_json::from_str(&output_of(&rig, &["status", "--json"]).await?)?;
        ensure!(status["problems"].as_array().is_some_and(Vec::is_empty), "{status}");
        let trace = output_of(&rig, &["trace", &id]).await?;
        ensure!(trace.contains("reminders") && trace.contains("acme"), "{trace}");
        ensure!(output_of(&rig, &["consumers"]).await?.contains("reminders"));
        ensure!(output_of(&rig, &["targets", "list"]).await?.contains("acme"));
        for owner in [&[][..], &["--consumer", "reminders"], &["--target", "acme"]] {
            output_of(&rig, &[&["dead-letters", "list"], owner].concat()).await?;
        }
        anyhow::Ok(stop.send(())?)
    };
    tokio::try_join!(async { anyhow::Ok(worker.await?) }, Box::pin(operator))?;
    Ok(())
}
