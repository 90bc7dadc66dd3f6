//! What tests need of `waljet dev`: its command, `waljet wait` and `waljet reset`.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::sync::watch;
use tokio_postgres::NoTls;
use waljet_consumer::{Database, Rejected};
use waljet_integration::{LIMIT, broker, nap, program, sql_on};
use waljet_testbed::{Pair, Receiver, Reply, connect, stored};

use super::{Project, insert};
use crate::pages::prints;

/// An event whose id is always the same, as in a test with fixtures.
const FIXED: &str = "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type)
    VALUES ('00000000-0000-0000-0000-000000000001', 'order', '1', 'created')";

impl Project {
    /// Runs a command in a terminal that has no variables, and returns its output.
    async fn ends_with(&self, code: i32, args: &[&str]) -> Result<String> {
        let mut command = self.start(args, &[])?;
        // The worker of a test runs in the same task.
        let (status, log) = tokio::task::spawn_blocking(move || (command.wait(LIMIT), command.log())).await?;
        ensure!(status?.code() == Some(code), "{args:?} did not end with {code}: {log}");
        Ok(log)
    }

    async fn count(&self, rows: &str) -> Result<usize> {
        Ok(self.value(&format!("SELECT count(*)::text FROM {rows}")).await?.parse()?)
    }
}

fn path_of_nats() -> Result<String> {
    Ok(Pair::newest()?.nats.with_file_name("").display().to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn wait_follows_handlers_timers_retries_and_webhooks_and_a_reset_leaves_nothing_of_them() -> Result<()> {
    let project = Project::new().await?;
    let (requests, has_failed) = (Arc::new(AtomicUsize::new(0)), Arc::new(AtomicBool::new(false)));
    let (accepted, refusals) = (Arc::clone(&requests), AtomicUsize::new(0));
    let receiver = Receiver::start(move |request| {
        // The last webhook of the first chain succeeds long after the last handler.
        if String::from_utf8_lossy(&request.body).contains("order.due") && refusals.fetch_add(1, SeqCst) < 2 {
            return Reply::Status(503);
        }
        accepted.fetch_add(1, SeqCst);
        Reply::Status(200)
    })?;
    sql_on(&project.rig, "CREATE DATABASE shop OWNER shop").await?;
    let dev = project.dev(&path_of_nats()?)?;
    prints(&dev, "ready: ").await?;
    let target = format!(
        "INSERT INTO waljet.target (name, url, events) VALUES ('acme', '{}', '{{order.*}}')",
        receiver.url("acme")
    );
    project.sql(&format!("CREATE TABLE invoice (o text); {target}")).await?;
    // The target gets nothing after the reset unless this stays.
    project.sql("INSERT INTO waljet.public_event_type VALUES ('order.*')").await?;
    project.sql("SELECT waljet.add_consumer('billing', '{order.*}')").await?;

    project.sql(FIXED).await?;
    let began = Instant::now();
    // The relay may not have stored the event yet. But the wait never succeeds.
    while !project.ends_with(3, &["wait", "--timeout", "200ms"]).await?.contains("consumer billing: ") {
        ensure!(began.elapsed() < LIMIT, "{}", dev.log());
    }

    let stop = watch::Sender::new(());
    let mut stopped = stop.subscribe();
    let worker = waljet_consumer::connect(project.nats.as_str(), Database::new(&project.url, NoTls)?).await?;
    let worker = worker.named("billing").worker_for("order.*").stop_when(async move { _ = stopped.changed().await });
    let worker = worker.run(async |tx, event| {
        let order = event.aggregate_id().context("an aggregate")?.into_owned();
        ensure!(order != "odd", Rejected::new("there is no such customer: token=abc"));
        let sql = match &*event.full_type() {
            "order.created" => {
                "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', $1, 'paid')"
            }
            "order.paid" => "SELECT waljet.schedule('order.due', $1, now())",
            _ => {
                ensure!(has_failed.swap(true, SeqCst), "the first attempt fails");
                "INSERT INTO invoice VALUES ($1)"
            }
        };
        anyhow::Ok(_ = tx.execute(sql, &[&order]).await?)
    });
    let tests = async {
        project.sql("SELECT waljet.schedule('order.due', 'later', now() + interval '1 hour')").await?;
        project.ends_with(0, &["wait"]).await.with_context(|| dev.log())?;
        ensure!((project.count("invoice").await?, requests.load(SeqCst)) == (1, 3), "{}", dev.log());

        let (dead, behind) = (project.publish("odd").await?, project.publish("odd").await?);
        let unwanted =
            project.value(&format!("{} RETURNING id::text", insert("2").replace("'order'", "'user'"))).await?;
        // Dead letters end the wait at once.
        let listed = project.ends_with(3, &["wait", "--timeout", "1h"]).await?;
        let line = format!(
            "order.created  id={dead}  the event can never be processed: there is no such customer: token=[hidden]"
        );
        ensure!(listed.contains("billing: 1 dead letter, and 1 event waiting") && listed.contains(&line), "{listed}");
        prints(&dev, &format!("waits    billing  order.created  id={behind}  behind event {dead}")).await?;
        prints(&dev, &format!("unwanted user.created  id={unwanted}")).await?;
        project.sql("TRUNCATE outbox").await?;
        prints(&dev, "left from earlier: 1 dead letter, 1 event waiting, and 1 timer").await?;

        project.sql(&insert("odd")).await?;
        ensure!(project.ends_with(2, &["reset"]).await?.contains("1 would be removed"));
        ensure!(project.count("waljet.timer").await? == 1, "a dry run has removed the timer");
        let output = project.ends_with(0, &["reset", "--yes", "--json"]).await?;
        // On a slow machine, a line of progress comes first.
        let reset: Value = serde_json::from_str(output.trim_start_matches(|c| c != '{'))?;
        ensure!(reset["dead_letters"] == 1 && reset["timers"] == 1 && reset["done"] == true, "{reset}");
        let left =
            "(SELECT FROM outbox UNION ALL SELECT FROM waljet.timer UNION ALL SELECT FROM waljet.consumer_event) e";
        ensure!((project.count(left).await?, stored(&project.nats).await?) == (0, 0));

        // The worker and the target continue, and the stream does not take the old id for a duplicate.
        let before = requests.load(SeqCst);
        project.sql(FIXED).await?;
        project.ends_with(0, &["wait"]).await.with_context(|| dev.log())?;
        ensure!((project.count("invoice").await?, requests.load(SeqCst) - before) == (2, 3), "{}", dev.log());
        ensure!(project.count("waljet.journal_page WHERE last_sequence = 3").await? == 1, "the journal is not new");
        stop.send_replace(());
        Ok(())
    };
    tokio::try_join!(async { anyhow::Ok(worker.await?) }, Box::pin(tests)).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_ends_with_the_code_of_its_command_and_resets_only_a_stream_that_it_has_created() -> Result<()> {
    let project = Project::new().await?;
    sql_on(&project.rig, "CREATE DATABASE shop OWNER shop").await?;
    let (path, waljet) = (format!("{}:/bin:/usr/bin", path_of_nats()?), program()?.display().to_string());
    let start = |args: &[&str], nats: &str| {
        let variables = [("PATH", &*path), ("NATS_URL", nats), ("DATABASE_URL", ""), ("WALJET_ADMIN__LISTEN", "off")];
        project.start(args, &variables)
    };
    let run = |args: &[&str], nats: &str| {
        let mut command = start(args, nats)?;
        anyhow::Ok((command.wait(LIMIT)?.code(), command.log()))
    };
    std::fs::write(project.folder.join(".env"), "DATABASE_URL=mysql://other\n")?;
    std::fs::write(project.folder.join(".env.local"), format!("DATABASE_URL={}\n", project.url))?;
    let (code, log) = run(&["reset", "--yes"], "")?;
    ensure!(code == Some(1) && log.contains("waljet dev has never run with it [not-of-dev]"), "{log}");

    let (shared, port) = (project.rig.nats.url(), project.nats.rsplit(':').next().unwrap_or_default());
    let (code, log) = run(&["dev", "--nats-port", port, "--", "sh", "-c", "echo got $NATS_URL; exit 7"], &shared)?;
    ensure!(code == Some(7) && log.contains(&format!("got {}\n", project.nats)), "{log}");
    ensure!(log.contains("DATABASE_URL is read from .env.local"), "{log}");

    // Another database may belong to another installation, whose stream has the same name.
    project.publish("1").await?;
    sql_on(&project.rig, "CREATE DATABASE staging OWNER shop").await?;
    let staging = format!("{}/staging", project.url.rsplit_once('/').map_or("", |(server, _)| server));
    let (code, log) = run(&["init", "--consumer", "--database", &staging], "")?;
    ensure!(code == Some(0), "{log}");
    let reader = "INSERT INTO waljet.consumer (name, stream, stream_created) VALUES ('reports', 'OUTBOX', 1)";
    connect(&staging).await?.batch_execute(reader).await?;
    let mut reset =
        project.start(&["reset", "--yes"], &[("DATABASE_URL", ""), ("WALJET_DISPATCH__DATABASES", &staging)])?;
    ensure!(reset.wait(LIMIT)?.code() == Some(1) && reset.log().contains(r#"consumer "reports""#), "{}", reset.log());
    ensure!(project.count("outbox").await? == 1);

    // The next start finishes a reset. Tests that were interrupted have not passed.
    let (code, log) = run(&["reset", "--yes"], "")?;
    ensure!(code == Some(0) && project.count("outbox").await? == 0, "{log}");
    let mut dev = start(&["dev", "--", "sh", "-c", "echo testing; sleep 1000"], &shared)?;
    prints(&dev, "testing\n").await?;
    project.publish("2").await?;
    project.ends_with(0, &["wait"]).await?;
    ensure!(stored(&shared).await? == 1);
    project.ends_with(0, &["reset", "--yes"]).await?;
    ensure!(stored(&shared).await? == 0);
    dev.signal(libc::SIGTERM)?;
    ensure!(dev.wait(LIMIT)?.code() == Some(130), "{}", dev.log());

    // Without its mark, the stream may be that of anybody.
    let jetstream = broker(&project.rig).await?;
    let mut settings = jetstream.get_stream("OUTBOX").await?.cached_info().config.clone();
    settings.description = None;
    jetstream.update_stream(settings).await?;
    project.publish("3").await?;
    let (code, log) = run(&["dev", "--", "sh", "-c", "\"$0\" wait && \"$0\" reset --yes", &waljet], &shared)?;
    ensure!(code == Some(1) && log.contains("waljet dev has not created it"), "{log}");
    ensure!((project.count("outbox").await?, stored(&shared).await?) == (1, 1), "{log}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_event_is_explained_although_the_database_did_not_answer_at_first() -> Result<()> {
    let project = Project::new().await?;
    sql_on(&project.rig, "CREATE DATABASE shop OWNER shop").await?;
    let dev = project.dev(&path_of_nats()?)?;
    prints(&dev, "ready: ").await?;

    let migration = connect(&project.url).await?;
    migration.batch_execute("BEGIN; LOCK TABLE waljet.consumer").await?;
    let id = project.publish("1").await?;
    prints(&dev, &format!("id={id}")).await?;
    // The first look at the event comes after at most three seconds, and waits four seconds for an answer.
    nap(8_000).await;
    migration.batch_execute("COMMIT").await?;
    prints(&dev, &format!("unwanted order.created  id={id}")).await
}
