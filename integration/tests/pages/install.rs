//! Follows the production guide on fresh servers. Only the servers' addresses, JetStream's directory and the duration
//! of a measurement are replaced.

use anyhow::{Context, Result, bail, ensure};
use waljet_integration::{rig, settings, slot_free};
use waljet_testbed::{Auth, Program, Rig, connect};

use super::page::{blocks, commands, read, section};
use super::terminal::{Terminal, interrupt, only_test_servers, prints, run_sql};

const PAGE: &str = "docs/relay/production.md";

/// Sections that need systemd or a container engine.
const NOT_FOLLOWED: [&str; 2] = ["Run it with systemd", "Run it in a container"];

/// A reader with fresh servers, the database `shop` and a role for a service.
struct Reader {
    terminal: Terminal,
    relay: Option<Program>,
    tail: Option<Program>,
    rig: Rig,
}

impl Reader {
    async fn new() -> Result<Self> {
        let rig = rig(|options| {
            options.postgres.auth = Auth::Scram("PASSWORD".to_owned());
            settings(options, &[("wal_level", "replica")]);
            options.nats.jetstream = None;
        })
        .await?;
        run_sql(&rig.postgres.url(), "CREATE DATABASE shop;\nCREATE ROLE shop_service LOGIN PASSWORD 'PASSWORD';")
            .await?;
        std::fs::remove_file(rig.config())?;
        Ok(Self { terminal: Terminal::open(&rig)?, relay: None, tail: None, rig })
    }

    fn url(&self, role: &str) -> String {
        format!("postgres://{role}:PASSWORD@127.0.0.1:{}/shop", self.rig.postgres.port())
    }

    /// Types all blocks of a section.
    async fn follow(&mut self, page: &str, heading: &str) -> Result<()> {
        let text = section(page, heading)?
            .replace("db.example:5432", &format!("127.0.0.1:{}", self.rig.postgres.port()))
            .replace("nats.example:4222", &format!("127.0.0.1:{}", self.rig.nats.port()))
            .replace("pg_sleep(60)", "pg_sleep(0)")
            .replace("/var/lib/nats", &self.rig.nats.store_dir().display().to_string());
        for (language, code) in blocks(&text) {
            only_test_servers(code)?;
            match language {
                "sh" => {
                    // The tests do not require the NATS command-line client.
                    for command in commands(code).iter().filter(|command| !command.starts_with("nats ")) {
                        self.enter(command).await?;
                    }
                }
                "sql" if code.starts_with("INSERT") => run_sql(&self.url("shop_service"), code).await?,
                "sql" => run_sql(&self.url("postgres"), code).await?,
                "toml" if code.starts_with("[postgres]") => std::fs::write(self.rig.config(), code)?,
                "toml" => {
                    let earlier = std::fs::read_to_string(self.rig.config())?;
                    std::fs::write(self.rig.config(), format!("{earlier}\n{code}"))?;
                    self.terminal.run("waljet config validate")?;
                }
                "text" if code.starts_with("jetstream") => self.rig.nats.reload(code).await?,
                // The output of a command, or the users of a NATS server that requires a login.
                "text" => {}
                _ => bail!("{page} has a block of {language:?}"),
            }
        }
        if text.contains("Restart PostgreSQL") {
            self.rig.postgres.restart().await?;
        }
        Ok(())
    }

    /// Types one command. A second terminal does not have the variables of the first one.
    async fn enter(&mut self, command: &str) -> Result<()> {
        if command == "waljet run" {
            self.relay = Some(self.terminal.start_relay(&self.rig, command).await?);
        } else if command == "waljet tail" {
            let second = Terminal::open(&self.rig)?;
            self.tail = Some(second.start(command)?);
        } else {
            let is_ours = ["waljet ", "WALJET_", "export "].iter().any(|start| command.starts_with(start));
            ensure!(is_ours, "this test does not know the command {command}");
            self.terminal.run(command)?;
        }
        Ok(())
    }

    /// Waits until `tail` shows the event, then ends it and the relay.
    async fn sees_the_event(&mut self) -> Result<()> {
        let tail = self.tail.as_mut().context("waljet tail was not typed")?;
        prints(tail, "outbox.order.created  aggregate=order/42").await?;
        interrupt(tail)?;
        interrupt(self.relay.as_mut().context("waljet run was not typed")?)?;
        slot_free(&self.rig).await
    }

    async fn insert(&self) -> Result<()> {
        let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '42', 'created')";
        run_sql(&self.url("postgres"), sql).await
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_install_page_leads_from_fresh_servers_to_the_first_event() -> Result<()> {
    let mut reader = Reader::new().await?;
    let page = read(PAGE)?;
    let headings = page.lines().filter_map(|line| line.strip_prefix("## "));
    for heading in headings.filter(|heading| !NOT_FOLLOWED.contains(heading)) {
        if heading == "Rows that are in the table already" {
            reader.terminal.run("waljet slot drop --yes")?;
            reader.insert().await?;
        }
        reader.follow(PAGE, heading).await.with_context(|| heading.to_owned())?;
        if heading.ends_with("The first event") {
            let admin = connect(&reader.url("postgres")).await?;
            let sql = "SELECT rolsuper FROM pg_stat_replication JOIN pg_roles ON oid = usesysid";
            ensure!(!admin.query_one(sql, &[]).await?.try_get::<_, bool>(0)?, "the relay runs as a superuser");
            reader.sees_the_event().await?;
        }
    }
    ensure!(reader.rig.stored().await? == 2, "expected the first event and that of the backfill");
    let left = "SELECT slot_name FROM pg_replication_slots UNION SELECT pubname FROM pg_publication
                UNION SELECT relname FROM pg_stat_user_tables";
    ensure!(connect(&reader.url("postgres")).await?.query(left, &[]).await?.is_empty(), "not everything was removed");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_names_the_settings_that_fresh_servers_lack() -> Result<()> {
    let mut reader = Reader::new().await?;
    let (postgres, nats) = (reader.url("postgres"), reader.rig.nats.port());
    reader.enter(&format!("export WALJET_POSTGRES__URL={postgres} WALJET_NATS__URL=nats://127.0.0.1:{nats}")).await?;
    let refused = reader.enter("waljet init").await.err().context("init accepted the servers")?;
    let needs_wal_level = waljet_testbed::Pair::newest()?.postgres_major()? < 19;
    for hint in needs_wal_level.then_some("ALTER SYSTEM SET wal_level").into_iter().chain(["nats-server -js"]) {
        ensure!(refused.to_string().contains(hint), "{hint:?} is missing in {refused}");
    }
    reader.follow(PAGE, "2. PostgreSQL").await?;
    reader.follow(PAGE, "3. NATS").await?;
    reader.enter("waljet init").await?;
    reader.enter("waljet check").await
}
