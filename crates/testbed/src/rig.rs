//! A database, a broker, and the relay as a process between them.
//!
//! This module uses the relay like a user: through its command line, its configuration and its admin endpoint.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::PathBuf;
use std::process::{Command, Output};
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::evidence::save_output;
use crate::folder::Folder;
use crate::program::without_ours;
use crate::stream::{Counter, STREAM};
use crate::workload::connect;
use crate::{
    Comparison, HttpResponse, Nats, NatsOptions, Pair, PortLease, Postgres, PostgresOptions, Program, ProgramOptions,
    http_get, wait_for,
};

/// The configured slot.
pub const SLOT: &str = "waljet";

/// How long the relay may take to become ready on a busy machine.
const READY_TIMEOUT: Duration = Duration::from_secs(120);

/// A test may have frozen a server on purpose, so the last attempt counts whatever it reports.
const STATUS_ATTEMPTS: u32 = 3;

/// The programs to start.
#[derive(Debug, Clone)]
pub struct RigOptions {
    /// The relay.
    pub program: PathBuf,
    /// The database.
    pub postgres: PostgresOptions,
    /// The broker.
    pub nats: NatsOptions,
    /// Whether the relay polls instead of reading a slot.
    pub polls: bool,
}

impl RigOptions {
    /// Returns the default options for a pair of servers.
    #[must_use]
    pub fn new(program: impl Into<PathBuf>, pair: &Pair) -> Self {
        Self {
            program: program.into(),
            postgres: PostgresOptions::new(pair),
            nats: NatsOptions::new(pair),
            polls: false,
        }
    }
}

/// Two servers, a configuration and a relay. Dropping it ends all of them and removes their files.
#[derive(Debug)]
pub struct Rig {
    relay: Option<Program>,
    /// The database.
    pub postgres: Postgres,
    /// The broker.
    pub nats: Nats,
    /// Reads the stream, from [`Rig::nats`] unless the test has chosen another broker.
    counter: Counter,
    admin: PortLease,
    settings: BTreeMap<String, String>,
    program: PathBuf,
    folder: Folder,
}

impl Rig {
    /// Starts both servers and writes a configuration; the relay is not started yet.
    pub async fn start(options: RigOptions) -> Result<Self> {
        let (postgres, nats) = tokio::try_join!(Postgres::start(options.postgres), Nats::start(options.nats))?;
        let admin = PortLease::take()?;
        let mut rig = Self {
            settings: BTreeMap::new(),
            folder: Folder::create("relay")?,
            program: options.program,
            relay: None,
            postgres,
            counter: Counter::new(&nats.url()),
            nats,
            admin,
        };
        let (postgres, nats) = (rig.postgres.url(), rig.nats.url());
        rig.set("postgres.url", &postgres)?;
        rig.set("postgres.slot", SLOT)?;
        rig.set("nats.url", &nats)?;
        rig.set("nats.stream", STREAM)?;
        let listen = format!("127.0.0.1:{}", rig.admin.port());
        rig.set("admin.listen", &listen)?;
        if options.polls {
            rig.set("postgres.source", "poll")?;
        }
        Ok(rig)
    }

    /// Returns whether the relay is configured to poll.
    #[must_use]
    pub fn polls(&self) -> bool {
        self.settings.get("postgres.source").is_some_and(|source| source.contains("poll"))
    }

    /// Sets a configuration key to a text. A running relay does not read it.
    pub fn set(&mut self, key: &str, text: &str) -> Result<()> {
        self.set_raw(key, &format!("{text:?}"))
    }

    /// Uses another broker, such as a cluster, for the relay and for the comparison.
    pub fn use_broker(&mut self, url: &str) -> Result<()> {
        self.counter = Counter::new(url);
        self.set("nats.url", url)
    }

    /// Sets a configuration key to a value in TOML syntax.
    pub fn set_raw(&mut self, key: &str, value: &str) -> Result<()> {
        self.settings.insert(key.to_owned(), value.to_owned());
        let mut text = String::new();
        for (key, value) in &self.settings {
            writeln!(text, "{key} = {value}")?;
        }
        std::fs::write(self.config(), text).context("write the configuration")
    }

    /// Returns the path of the configuration file.
    #[must_use]
    pub fn config(&self) -> PathBuf {
        self.folder.path().join("waljet.toml")
    }

    /// Returns the path of the relay's log.
    #[must_use]
    pub fn log_path(&self) -> PathBuf {
        self.folder.path().join("waljet.log")
    }

    /// Runs a command of the relay to its end.
    pub async fn waljet(&self, args: &[&str]) -> Result<Output> {
        self.waljet_with(&[], args).await
    }

    /// Runs a command of the relay to its end, with further environment variables.
    ///
    /// `status` gives each server 3 s, which a busy machine can exceed. It is repeated only if it reports that timeout.
    pub async fn waljet_with(&self, env: &[(&str, &str)], args: &[&str]) -> Result<Output> {
        let has_timed_out = |printed: &[u8]| String::from_utf8_lossy(printed).contains("no response within 3 s");
        for _ in 1..STATUS_ATTEMPTS {
            let output = self.run_once(env, args).await?;
            if !args.contains(&"status") || !(has_timed_out(&output.stdout) || has_timed_out(&output.stderr)) {
                return Ok(output);
            }
        }
        self.run_once(env, args).await
    }

    async fn run_once(&self, env: &[(&str, &str)], args: &[&str]) -> Result<Output> {
        let mut command = Command::new(&self.program);
        command.args(args).current_dir(self.folder.path());
        without_ours(&mut command);
        command.envs(env.iter().copied());
        let shown = format!("waljet {}", args.join(" "));
        let output = tokio::task::spawn_blocking(move || command.output()).await?;
        output.inspect(|output| save_output(&shown, output)).with_context(|| format!("run {shown}"))
    }

    /// Runs `init`, which must succeed.
    pub async fn init(&self) -> Result<()> {
        let output = self.waljet(&["init"]).await?;
        let printed = String::from_utf8_lossy(&output.stderr);
        ensure!(output.status.success(), "waljet init ended with {}:\n{printed}", output.status);
        Ok(())
    }

    /// Starts the relay.
    pub fn start_relay(&mut self) -> Result<()> {
        self.start_relay_with(&["run"])
    }

    /// Starts the relay with another command line.
    pub fn start_relay_with(&mut self, args: &[&str]) -> Result<()> {
        self.relay = Some(Program::start(self.program_options(args))?);
        Ok(())
    }

    /// Returns how the relay is started, for a test that starts a second one: that needs another admin endpoint in its
    /// environment, and another log.
    #[must_use]
    pub fn program_options(&self, args: &[&str]) -> ProgramOptions {
        ProgramOptions {
            program: self.program.clone(),
            args: args.iter().map(Into::into).collect(),
            env: Vec::new(),
            dir: self.folder.path().to_owned(),
            log: self.log_path(),
        }
    }

    /// Starts another relay with the same configuration, but without an admin endpoint.
    pub fn second_relay(&self) -> Result<Program> {
        Program::start(ProgramOptions {
            program: self.program.clone(),
            args: vec!["run".into()],
            env: vec![("WALJET_ADMIN__LISTEN".into(), "off".into())],
            dir: self.folder.path().to_owned(),
            log: self.folder.path().join("second.log"),
        })
    }

    /// Configures webhooks to receivers on this machine.
    pub fn allow_webhooks(&mut self) -> Result<()> {
        let key = self.folder.path().join("webhooks.key");
        std::fs::write(&key, format!("{:032x}", fastrand::u128(..))).context("write the master key")?;
        self.set("deliver.master_key_file", &key.to_string_lossy())?;
        self.set("deliver.listen", "off")?;
        self.set("deliver.allow_networks", "127.0.0.1")?;
        self.set_raw("deliver.allow_http", "true")
    }

    /// Starts `waljet deliver`. All deliverers share one log.
    pub fn deliverer(&self, env: &[(&str, &str)], flags: &[&str]) -> Result<Program> {
        Program::start(ProgramOptions {
            env: env.iter().map(|(name, value)| (name.into(), value.into())).collect(),
            log: self.folder.path().join("deliver.log"),
            ..self.program_options(&[&["deliver"], flags].concat())
        })
    }

    /// Returns the relay.
    pub fn relay(&mut self) -> Result<&mut Program> {
        self.relay.as_mut().context("the relay was not started")
    }

    /// Runs `init`, starts the relay, and waits until it is ready.
    pub async fn up(&mut self) -> Result<()> {
        self.init().await?;
        self.start_relay()?;
        self.ready().await
    }

    /// Waits until the relay reports that it is ready.
    pub async fn ready(&self) -> Result<()> {
        let ready = wait_for("waljet to be ready", READY_TIMEOUT, async || {
            let response = self.get("/readyz").await?;
            ensure!(response.status == 200, "{}", response.body);
            Ok::<_, anyhow::Error>(true)
        });
        ready.await.with_context(|| format!("its log:\n{}", self.log()))
    }

    /// Waits until the relay reports that it is not ready, and returns the reason.
    pub async fn not_ready(&self, limit: Duration) -> Result<String> {
        wait_for("waljet to be not ready", limit, async || {
            let response = self.get("/readyz").await?;
            ensure!(response.status == 503, "{}", response.body);
            Ok::<_, anyhow::Error>(Some(response.body))
        })
        .await
    }

    /// Sends a request to the admin endpoint.
    pub async fn get(&self, path: &'static str) -> Result<HttpResponse> {
        let port = self.admin.port();
        tokio::task::spawn_blocking(move || http_get(port, path)).await?
    }

    /// Returns the port of the admin endpoint.
    #[must_use]
    pub fn admin_port(&self) -> u16 {
        self.admin.port()
    }

    /// Returns the relay's log of all its starts.
    #[must_use]
    pub fn log(&self) -> String {
        self.relay.as_ref().map(Program::log).unwrap_or_default()
    }

    /// Returns how many messages the stream contains.
    pub async fn stored(&self) -> Result<u64> {
        self.counter.count().await
    }

    /// Waits until the stream contains as many messages as the table has rows, and the slot's confirmed position has
    /// reached the end of the WAL at the time of the call. Of a polling relay, the checkpoint must show all rows.
    pub async fn settle(&self, limit: Duration) -> Result<()> {
        let client = connect(&self.postgres.url()).await?;
        let row = client.query_one("SELECT count(*), pg_current_wal_lsn()::text FROM outbox", &[]).await?;
        let (committed, end): (i64, String) = (row.try_get(0)?, row.try_get(1)?);
        let stored = wait_for("the stream to hold every committed event", limit, async || {
            let stored = self.stored().await?;
            ensure!(stored >= committed as u64, "{stored} of {committed} events are stored");
            Ok::<_, anyhow::Error>(true)
        });
        stored.await.with_context(|| format!("its log:\n{}", tail(&self.log())))?;
        if self.polls() {
            let sql = "SELECT gap IS NULL AND NOT EXISTS (SELECT FROM outbox WHERE NOT pg_visible_in_snapshot(xid, snapshot::pg_snapshot))
                       FROM waljet.checkpoint WHERE slot = $1";
            let shown = async || Ok::<bool, anyhow::Error>(client.query_one(sql, &[&SLOT]).await?.try_get(0)?);
            let confirmed = wait_for("the checkpoint to show all rows", limit, shown);
            return confirmed.await.with_context(|| format!("its log:\n{}", tail(&self.log())));
        }
        let sql = "SELECT confirmed_flush_lsn >= $1::text::pg_lsn, confirmed_flush_lsn::text
                   FROM pg_replication_slots WHERE slot_name = $2";
        let confirmed = wait_for("the slot's confirmed position to reach the end", limit, async || {
            let row = client.query_one(sql, &[&end, &SLOT]).await?;
            let (reached, at): (bool, String) = (row.try_get(0)?, row.try_get(1)?);
            ensure!(reached, "it is at {at}, the end is {end}");
            Ok::<_, anyhow::Error>(true)
        });
        confirmed.await.with_context(|| format!("its log:\n{}", tail(&self.log())))
    }

    /// Compares committed with stored events.
    pub async fn compare(&self) -> Result<Comparison> {
        Comparison::read(&self.postgres.url(), self.counter.url(), STREAM).await
    }
}

/// Returns the last lines of a log.
fn tail(log: &str) -> String {
    let lines: Vec<&str> = log.lines().collect();
    lines[lines.len().saturating_sub(60)..].join("\n")
}
