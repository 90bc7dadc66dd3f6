//! A day with `waljet dev`: events, a second terminal, a crash, and a database that is dropped and migrated again.

mod testing;

use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, ensure};
use tokio::sync::watch;
use tokio_postgres::NoTls;
use waljet_consumer::Database;
use waljet_integration::{Browser, LIMIT, program, rig, run_cli, settings, sql_on};
use waljet_testbed::{
    Pair, PortLease, Program, ProgramOptions, Receiver, Reply, Rig, connect, http_send, stored, wait_for,
};

use crate::pages::{blocks, prints, section};
use crate::status_page::{press, shows};
use crate::webhooks::is_signed;

/// A project's folder, and its database, which belongs to a role without special rights.
struct Project {
    rig: Rig,
    folder: PathBuf,
    url: String,
    nats: String,
    _port: PortLease,
}

impl Project {
    async fn new() -> Result<Self> {
        let rig = rig(|options| settings(options, &[("wal_level", "replica")])).await?;
        sql_on(&rig, "CREATE ROLE shop LOGIN").await?;
        let (folder, port) = (rig.config().with_file_name("project"), PortLease::take()?);
        std::fs::create_dir(&folder)?;
        let url = format!("postgres://shop@127.0.0.1:{}/shop", rig.postgres.port());
        Ok(Self { rig, folder, url, nats: format!("nats://127.0.0.1:{}", port.port()), _port: port })
    }

    fn start(&self, args: &[&str], env: &[(&str, &str)]) -> Result<Program> {
        Program::start(ProgramOptions {
            program: program()?,
            args: args.iter().map(Into::into).collect(),
            env: env.iter().map(|(name, value)| (name.into(), value.into())).collect(),
            dir: self.folder.clone(),
            log: self.folder.join(format!("{}.log", fastrand::u64(..))),
        })
    }

    fn dev(&self, path: &str) -> Result<Program> {
        let admin = format!("127.0.0.1:{}", self.rig.admin_port());
        let servers = [("DATABASE_URL", &*self.url), ("NATS_URL", &self.nats), ("WALJET_ADMIN__LISTEN", &admin)];
        self.start(&["dev"], &[&servers[..], &[("PATH", path)]].concat())
    }

    /// Starts `waljet dev` with the file `.env` of its page, as an editor on Windows saves it, and a server of the rig.
    fn dev_with_env_file(&self) -> Result<Program> {
        let page = section("docs/workers/testing.md", "The database")?;
        let (_, example) = *blocks(&page).first().context("the page has no example")?;
        let example = example.replace("localhost:5432", &format!("127.0.0.1:{}", self.rig.postgres.port()));
        let text = format!("\u{feff}{example}export NATS_URL={}\nWALJET_LOG__LEVEL=info\n", self.rig.nats.url());
        std::fs::write(self.folder.join(".env"), text.replace('\n', "\r\n"))?;
        let admin = format!("127.0.0.1:{}", self.rig.admin_port());
        self.start(&["dev"], &[("DATABASE_URL", ""), ("NATS_URL", ""), ("WALJET_ADMIN__LISTEN", &admin)])
    }

    /// Runs a command in a terminal that has no variables.
    fn second_terminal(&self, args: &[&str]) -> Result<String> {
        let mut command = self.start(args, &[])?;
        ensure!(command.wait(LIMIT)?.success(), "{args:?}: {}", command.log());
        Ok(command.log())
    }

    async fn sql(&self, sql: &str) -> Result<()> {
        connect(&self.url).await?.batch_execute(sql).await.with_context(|| sql.chars().take(200).collect::<String>())
    }

    async fn value(&self, query: &str) -> Result<String> {
        Ok(connect(&self.url).await?.query_one(query, &[]).await?.try_get(0)?)
    }

    async fn publish(&self, order: &str) -> Result<String> {
        self.value(&format!("{} RETURNING id::text", insert(order))).await
    }

    /// The migration has an event of its own.
    async fn migrate(&self, receiver: &Receiver, order: &str) -> Result<()> {
        let (schema, url) = (run_cli(&self.rig, &["schema"]).await?.out, receiver.url("acme"));
        let own = format!(
            "CREATE TABLE invoice (o text); INSERT INTO waljet.target (private_types, name, url) VALUES (true, 'acme', '{url}')"
        );
        self.sql(&format!("{schema}{own}; {}", insert(order))).await
    }

    async fn invoices(&self, wanted: &str) -> Result<()> {
        wait_for(wanted, LIMIT, async || {
            let found = self.value("SELECT coalesce(string_agg(o, ' ' ORDER BY o), '') FROM invoice").await?;
            ensure!(found == wanted, "found the invoices {found:?}");
            Ok(true)
        })
        .await
    }
}

fn insert(order: &str) -> String {
    format!("INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '{order}', 'created')")
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_needs_only_a_database_and_follows_it_when_it_is_dropped_and_migrated_again() -> Result<()> {
    let project = Project::new().await?;
    let requests = Arc::new(Mutex::new(Vec::new()));
    let received = Arc::clone(&requests);
    let receiver = Receiver::start(move |request| {
        received.lock().unwrap().push(request.clone());
        Reply::Status(200)
    })?;
    sql_on(&project.rig, "CREATE DATABASE shop OWNER shop").await?;
    project.migrate(&receiver, "1").await?;

    let mut lonely = project.dev("/nowhere")?;
    ensure!(lonely.wait(LIMIT)?.code() == Some(1) && lonely.log().contains("not on PATH"), "{}", lonely.log());
    let path = Pair::newest()?.nats.with_file_name("").display().to_string();
    // The exported variables have priority.
    std::fs::write(project.folder.join(".env"), "DATABASE_URL=mysql://other\nNATS_URL=${MISSING}\n")?;
    let mut dev = project.dev(&path)?;
    prints(&dev, &format!("NATS_URL={}\n", project.nats)).await?;
    ensure!(dev.log().lines().filter(|line| line.starts_with("created  ")).count() == 1, "{}", dev.log());
    let for_workers = std::fs::read_to_string(project.folder.join(".waljet/settings.json"))?;
    ensure!(serde_json::from_str::<serde_json::Value>(&for_workers)?["nats_url"] == *project.nats, "{for_workers}");
    let mut second = project.dev(&path)?;
    ensure!(
        !second.wait(LIMIT)?.success() && second.log().contains("already running in this directory"),
        "{}",
        second.log()
    );

    let stop = watch::Sender::new(());
    let mut stopped = stop.subscribe();
    let worker = waljet_consumer::connect(project.nats.as_str(), Database::new(&project.url, NoTls)?).await?;
    let worker = worker.named("billing").worker_for("order.*").attempts(1);
    let worker = worker.stop_when(async move { _ = stopped.changed().await }).run(async |tx, event| {
        let order = event.aggregate_id().context("an aggregate")?.into_owned();
        ensure!(order != "odd", "there is no such customer: token=abc");
        anyhow::Ok(_ = tx.execute("INSERT INTO invoice VALUES ($1)", &[&order]).await?)
    });
    let day = async {
        let (id, odd) = (project.publish("2").await?, project.publish("odd").await?);
        prints(&dev, &format!("event    outbox.order.created  aggregate=order/2  id={id}")).await?;
        prints(&dev, &format!("worker   billing  order.created  id={id}  done")).await?;
        prints(&dev, &format!("id={odd}  attempt 1 failed: there is no such customer: token=[hidden]")).await?;
        prints(&dev, &format!("webhook  acme  order.created  id={id}  delivered")).await?;
        project.invoices("1 2").await?;

        let secret = project.second_terminal(&["targets", "secret", "acme"])?;
        ensure!(project.second_terminal(&["trace", &id])?.contains("outbox.order.created"));
        let is_listed = async || {
            Ok(project.second_terminal(&["dead-letters", "list", "--consumer", "billing"])?.contains("order/odd"))
        };
        wait_for("the dead letter", LIMIT, async || -> Result<bool> { is_listed().await }).await?;

        // Its server ends with it, and its settings do not count any more.
        dev.kill()?;
        let mut later = project.start(&["config", "validate"], &[])?;
        ensure!(!later.wait(LIMIT)?.success() && later.log().contains("postgres.url is not set"), "{}", later.log());
        wait_for("the end of NATS", LIMIT, async || std::net::TcpListener::bind(&project.nats[7..]).is_ok()).await?;
        let id = project.publish("3").await?;
        dev = project.dev(&path)?;
        prints(&dev, &format!("webhook  acme  order.created  id={id}  delivered")).await?;
        project.invoices("1 2 3").await?;
        for request in requests.lock().unwrap().iter() {
            ensure!(is_signed(request, secret.lines().next().unwrap_or_default())?, "{secret}: {}", request.head);
        }

        sql_on(&project.rig, "DROP DATABASE shop WITH (FORCE)").await?;
        sql_on(&project.rig, "CREATE DATABASE shop OWNER shop").await?;
        prints(&dev, "run your migrations").await?;
        project.migrate(&receiver, "4").await?;
        prints(&dev, "the stream was emptied").await?;
        let id = project.publish("5").await?;
        prints(&dev, &format!("webhook  acme  order.created  id={id}  delivered")).await?;
        project.invoices("4 5").await.with_context(|| dev.log())?;
        ensure!(stored(&project.nats).await? == 2, "the stream has events of the old database");
        stop.send_replace(());
        Ok(())
    };
    tokio::try_join!(async { anyhow::Ok(worker.await?) }, Box::pin(day))?;

    dev.signal(libc::SIGINT)?;
    ensure!(dev.wait(LIMIT)?.success(), "{}", dev.log());
    std::net::TcpListener::bind(&project.nats[7..]).context("the NATS server still runs")?;
    let left = "SELECT concat((SELECT count(*) FROM pg_replication_slots), ' slots, ', count(*), ' index')
                FROM pg_indexes WHERE tablename = 'outbox'";
    ensure!(project.value(left).await? == "0 slots, 1 index");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_takes_the_url_of_an_orm_from_the_env_file_and_acts_for_its_own_page_only() -> Result<()> {
    let project = Project::new().await?;
    sql_on(&project.rig, "CREATE DATABASE shop OWNER shop").await?;
    let dev = project.dev_with_env_file()?;
    prints(&dev, &format!("NATS_URL={}\n", project.rig.nats.url())).await?;
    prints(&dev, "other clients in DATABASE_URL: schema, connection_limit").await?;
    prints(&dev, "WALJET_LOG__LEVEL in .env is ignored").await?;
    let id = project.publish("1").await?;
    prints(&dev, &format!("aggregate=order/1  id={id}")).await?;

    let (port, request) = (project.rig.admin_port(), format!("GET /event?id={id}"));
    let status = |header| http_send(port, &request, &[header], "").map(|answer| answer.status);
    ensure!(status(("Sec-Fetch-Site", "same-origin"))? == 200);
    ensure!(status(("Sec-Fetch-Site", "cross-site"))? == 403);
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs a browser"]
    async fn the_page_of_dev_asks_for_no_token_and_names_no_slot() -> Result<()> {
        let project = Project::new().await?;
        sql_on(&project.rig, "CREATE DATABASE shop OWNER shop").await?;
        let dev = project.dev_with_env_file()?;
        prints(&dev, "ready: ").await?;
        prints(&dev, &project.publish("1").await?).await?;

        let mut browser = Browser::start(&project.folder).await?;
        browser.open(&format!("http://127.0.0.1:{}/", project.rig.admin_port())).await?;
        shows(&mut browser, "way", "outbox").await?;
        shows(&mut browser, "changes", "reading").await?;
        press(&mut browser, None).await?;
        shows(&mut browser, "state", "Paused").await?;
        let text = browser.run("document.body.textContent").await?.to_string();
        ensure!(!text.to_lowercase().contains("slot"), "{text}");
        Ok(())
    }
}
