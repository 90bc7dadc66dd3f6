//! One `init`, one process and one role of waljet, for a service that has timers, workers and webhooks.
//!
//! Process and workers have only the privileges that `init` grants, and the permissions that `config nats-permissions`
//! prints.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_postgres::NoTls;
use waljet_consumer::{Database, Nats};
use waljet_integration::{LIMIT, good, options, run_cli, run_cli_with, sql_on, status};
use waljet_testbed::{JetStream, Pair, Receiver, Reply, Rig, connect, wait_for};

use super::shop::url;

const INIT: [&str; 8] =
    ["init", "--timers", "--with", "dispatch,deliver", "--grant-to", "waljet", "--producer", "shop"];

const OBJECTS: &str = "CREATE ROLE waljet LOGIN PASSWORD 'secret'; CREATE ROLE shop LOGIN PASSWORD 'secret';
    CREATE TABLE reminder (event_id text); GRANT SELECT, INSERT ON reminder TO shop;
    DO $$ BEGIN EXECUTE format('REVOKE CONNECT ON DATABASE %I FROM PUBLIC', current_database()); END $$";

/// The commands of an operator while the worker runs, each with something that it prints. `ID` is the event's id.
const COMMANDS: [(&str, &str); 22] = [
    ("wait", "all events"),
    ("status", "reminders: lag"),
    ("trace ID", "reminders"),
    ("trace ID", "acme"),
    ("tail --since 1h --count 1", "order.overdue"),
    ("verify --since 1h", ""),
    ("seek --lsn 0/1 --consumer archive --yes", ""),
    ("dead-letters list", ""),
    ("dead-letters list --consumer reminders", ""),
    ("dead-letters list --target acme", ""),
    ("consumers", "reminders"),
    ("consumers pause reminders", ""),
    ("consumers resume reminders", ""),
    ("targets list", "acme"),
    ("targets show acme", "acme"),
    ("targets attempts acme", ""),
    ("targets secret acme --rotate", "whsec_"),
    ("targets credentials acme --from credentials.json", ""),
    ("targets test acme", "200"),
    ("targets pause acme", ""),
    ("targets resume acme", ""),
    ("targets resend acme --event ID", ""),
];

/// Those that run after the worker has stopped.
const LAST_COMMANDS: [&str; 7] = [
    "targets accept-key --yes",
    "targets resend acme --since 1h",
    "targets resend acme --dead",
    "targets remove acme --yes",
    "consumers rewind reminders --since 1h --yes",
    "consumers drop-type reminders order.* --yes",
    "consumers remove reminders --yes",
];

/// Runs a command as the role of the process, and returns its standard output.
async fn output_of(rig: &Rig, command: &str) -> Result<String> {
    let output = run_cli(rig, &command.split(' ').collect::<Vec<_>>()).await?;
    let is_refused = output.err.contains("permission denied") || output.err.contains("warning");
    ensure!(output.code == 0 && !is_refused, "{command}: {}{}", output.out, output.err);
    Ok(output.out)
}

/// Lets NATS admit only the two users of the service, with the printed permissions.
pub(crate) async fn restrict_nats(rig: &mut Rig, worker_inbox: &str) -> Result<()> {
    let mut users = String::new();
    for user in ["process", "worker"] {
        let command = format!("config nats-permissions --for {user} --worker-inbox {worker_inbox}");
        users += &format!("{{ user: {user}, password: secret\n{} }}\n", output_of(rig, &command).await?);
    }
    rig.nats.reload(&format!("authorization {{ users: [\n{users}] }}")).await?;
    rig.set("nats.user", "process")?;
    rig.set("nats.password", "secret")
}

async fn until_metric(rig: &Rig, series: &str) -> Result<()> {
    wait_for(series, LIMIT, async || anyhow::Ok(rig.get("/metrics").await?.body.contains(series))).await
}

async fn serves_a_whole_service(mut rig: Rig, worker_inbox: &str) -> Result<()> {
    sql_on(&rig, OBJECTS).await?;
    rig.set("postgres.url", &url(&rig, "waljet"))?;
    rig.allow_webhooks()?;
    restrict_nats(&mut rig, worker_inbox).await?;
    let init = run_cli_with(&rig, &[("WALJET_POSTGRES__URL", &rig.postgres.url())], &INIT).await?;
    ensure!(init.code == 0 && !init.err.contains("warning"), "{}{}", init.out, init.err);
    rig.start_relay_with(&["run", "--with", "dispatch,deliver"])?;
    rig.ready().await?;

    let (arrived, mut webhooks) = mpsc::channel(1);
    let receiver = Receiver::start(move |request| {
        _ = arrived.try_send(request.header("webhook-id").to_owned());
        Reply::Status(200)
    })?;
    let shop = connect(&url(&rig, "shop")).await?;
    shop.batch_execute("INSERT INTO waljet.public_event_type VALUES ('*')").await?;
    shop.execute("INSERT INTO waljet.target (name, url) VALUES ('acme', $1)", &[&receiver.url("acme")]).await?;
    let set = "SELECT waljet.schedule('order.overdue', $1, now() + $2::text::interval)::text";
    shop.query_one(set, &[&"paid", &"1 hour"]).await?;
    let id: String = shop.query_one(set, &[&"unpaid", &"0"]).await?.try_get(0)?;
    ensure!(shop.query_one("SELECT waljet.cancel('order.overdue', 'paid')", &[]).await?.try_get::<_, bool>(0)?);
    std::fs::write(rig.config().with_file_name("credentials.json"), r#"{"headers": {"X-Key": "1"}}"#)?;

    let (stop, mut stopped) = watch::channel(());
    let nats = Nats::new(rig.nats.url().replace("://", "://worker:secret@")).inbox_prefix(worker_inbox);
    let consumer = waljet_consumer::connect(nats, Database::new(&url(&rig, "shop"), NoTls)?).await?;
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

        ensure!(good(&rig).await?.contains("role \"waljet\" may dispatch"));
        wait_for("a page without problems", LIMIT, async || {
            let page: Value = serde_json::from_str(&rig.get("/overview").await?.body)?;
            ensure!(
                page["problems"].as_array().is_some_and(Vec::is_empty) && page["consumers"][0].is_object(),
                "{page}"
            );
            Ok(true)
        })
        .await?;
        until_metric(&rig, "waljet_consumer_lag_seconds{consumer=\"reminders\"").await?;
        for (command, expected) in COMMANDS {
            let output = output_of(&rig, &command.replace("ID", &id)).await?;
            ensure!(output.contains(expected), "{command}: {output}");
        }
        anyhow::Ok(stop.send(())?)
    };
    tokio::try_join!(async { anyhow::Ok(worker.await?) }, Box::pin(operator))?;

    until_metric(&rig, "cause=\"no worker\"} 1").await?;
    ensure!(status(&rig).await?["consumers"][0]["workers"] == 0);
    let stuck = run_cli(&rig, &["status"]).await?;
    ensure!(stuck.code == 3 && stuck.out.contains("consumer reminders: "), "{}{}", stuck.out, stuck.err);
    for command in LAST_COMMANDS {
        let done = async || output_of(&rig, command).await.map(|_| true);
        // After a rewind, the dispatcher needs a moment to report again that it has no workers.
        wait_for(command, LIMIT, done).await?;
    }
    // The probe of a server before version 2.11 is refused on purpose.
    let log = rig.nats.log();
    ensure!(!log.lines().any(|line| line.contains("Violation") && !line.contains("_R_.waljet-check")), "{log}");
    ensure!(!rig.log().contains("permission"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn one_role_and_the_printed_permissions_serve_timers_workers_targets_and_operators() -> Result<()> {
    let mut options = options(&Pair::newest()?)?;
    options.nats.jetstream = Some(JetStream { extra: "domain: hub".to_owned(), ..JetStream::default() });
    let mut rig = Rig::start(options).await?;
    for (key, value) in [("domain", "hub"), ("inbox_prefix", "_SHOP")] {
        rig.set(&format!("nats.{key}"), value)?;
    }
    rig.set("checkpoint.store", "nats")?;
    rig.set("dead_letter.store", "nats")?;
    Box::pin(serves_a_whole_service(rig, "_SHOP_WORKERS")).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn one_role_and_the_printed_permissions_serve_a_service_with_the_defaults_on_the_oldest_servers() -> Result<()>
    {
        Box::pin(serves_a_whole_service(Rig::start(options(&Pair::oldest()?)?).await?, "_INBOX")).await
    }
}
