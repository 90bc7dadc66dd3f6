//! An installation under load, and the checks that follow each step.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result, anyhow, bail, ensure};
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use fastrand::Rng;
use tokio::task::JoinSet;
use tokio_postgres::Client;
use waljet_testbed::{Program, ProgramOptions, Rig, RigOptions, STREAM, connect, wait_for};

use super::relay::Relay;
use super::{Ledger, Series, Sizes, Step, Table};
use crate::{CliOutput, LIMIT, broker, nap, run_cli_with, settings, stream_config};

/// The tables that the load writes to, and that no step changes. One matches the pattern, and one is configured by name.
pub(super) const UNCHANGED: [&str; 2] = ["tenant_old.outbox", "orders.outbox"];

/// The usual pause between two transactions of the load. Each costs a polling relay a round.
const LOAD_PAUSE_MILLIS: u64 = 200;

/// How an installation is set up.
#[derive(Clone, Copy, Debug, Default)]
pub struct Variant {
    /// Whether the relay polls instead of reading a slot.
    pub polls: bool,
    /// Whether the tables are a team's own, without `seq` and `xid`. Polling needs these columns.
    pub has_own_table: bool,
    /// Whether the stream removes each message that the subscriber has consumed.
    pub is_work_queue: bool,
}

/// A transaction that stays open until [`Site::commit`].
pub struct OpenTransaction {
    client: Client,
    /// The series of its events.
    pub series: Series,
}

/// Two servers, a relay, a service and a subscriber.
pub struct Site {
    /// The servers and the configuration. Its own relay is not used.
    pub rig: Rig,
    /// The events.
    pub ledger: Ledger,
    /// The size of the larger steps.
    pub sizes: Sizes,
    /// What has made an incident of a step, except for wrong events, which end the step at once.
    pub findings: Vec<String>,
    pub(super) variant: Variant,
    pub(super) random: Rng,
    /// The tenants and the named tables that steps may change.
    pub(super) tenants: Vec<Table>,
    pub(super) named: Vec<Table>,
    /// The session of the service and of its migrations.
    pub(super) client: Client,
    /// The program for relays and commands, if it is not that of the rig.
    other_program: Option<PathBuf>,
    /// All relays so far. The last one is the current one.
    relays: Vec<Relay>,
    /// The checks that have warned at the first start, such as that of the short duplicate window.
    known_warnings: HashSet<String>,
    load: [Series; 2],
    load_pause_millis: Arc<AtomicU64>,
    names: u32,
    tasks: JoinSet<()>,
}

/// Commits an event to each unchanged table in turn. Some of its savepoints are rolled back.
async fn run_load(
    client: Client,
    ledger: Ledger,
    load: [Series; 2],
    pause: Arc<AtomicU64>,
    mut random: Rng,
) -> Result<()> {
    for (table, series) in UNCHANGED.into_iter().zip(load).cycle() {
        let mut sql = ledger.timed_insert_sql(table, series);
        if random.u8(0..10) == 0 {
            sql = format!(
                "BEGIN; {sql}; SAVEPOINT s; INSERT INTO {table} (aggregate_type, aggregate_id, event_type, payload)
                 VALUES ('order', 'none', 'changed', '\"rolled back\"'); ROLLBACK TO s; COMMIT"
            );
        }
        client.batch_execute(&sql).await.context("write the load")?;
        nap(pause.load(Ordering::Relaxed)).await;
    }
    Ok(())
}

impl Site {
    /// Installs waljet, and starts the relay, the subscriber and the load.
    pub async fn start(options: RigOptions, variant: Variant, seed: u64) -> Result<Self> {
        Box::pin(Self::start_with(options, variant, seed, None)).await
    }

    /// The same, with another program than that of the options.
    pub async fn start_with(
        mut options: RigOptions,
        variant: Variant,
        seed: u64,
        program: Option<&Path>,
    ) -> Result<Self> {
        // A PostgreSQL subscriber needs this level even if the relay polls.
        options.postgres.settings.retain(|(name, _)| name != "wal_level");
        settings(&mut options, &[("max_connections", "100"), ("wal_retrieve_retry_interval", "500ms")]);
        options.polls = variant.polls;
        let mut rig = Rig::start(options).await?;
        rig.set("postgres.url", &rig.postgres.url().replace("postgres@", "relay@"))?;
        // The broker must not hide duplicates.
        rig.set("nats.duplicate_window", "100ms")?;
        if variant.is_work_queue {
            let (retention, duplicate_window) = (RetentionPolicy::WorkQueue, Duration::from_millis(100));
            let config = Config { retention, duplicate_window, ..stream_config("outbox.>") };
            broker(&rig).await?.create_stream(config).await?;
        }
        let ledger = Ledger::default();
        let mut site = Self {
            client: connect(&rig.postgres.url()).await?,
            load: [ledger.series(), ledger.series()],
            rig,
            ledger,
            sizes: Sizes::SMALL,
            findings: Vec::new(),
            variant,
            random: Rng::with_seed(seed),
            tenants: Vec::new(),
            named: Vec::new(),
            other_program: program.map(Path::to_owned),
            relays: Vec::new(),
            known_warnings: HashSet::new(),
            load_pause_millis: Arc::new(AtomicU64::new(LOAD_PAUSE_MILLIS)),
            names: 0,
            tasks: JoinSet::new(),
        };
        site.sql(&format!("CREATE ROLE relay LOGIN {}", if variant.polls { "" } else { "REPLICATION" })).await?;
        site.sql("CREATE TABLE job (n bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY)").await?;
        site.sql("CREATE DATABASE elsewhere").await?;
        site.create_first_tables().await?;
        site.init(&[]).await?;
        site.start_relay()?;
        site.until_ready().await.with_context(|| site.log())?;
        site.known_warnings = site.relay()?.warning_checks();

        let stream = broker(&site.rig).await?.get_stream(STREAM).await?;
        site.spawn(site.ledger.clone().subscribe(stream));
        let (client, random) = (connect(&site.rig.postgres.url()).await?, site.random.fork());
        site.spawn(run_load(client, site.ledger.clone(), site.load, Arc::clone(&site.load_pause_millis), random));
        site.settle().await.with_context(|| site.log())?;
        Ok(site)
    }

    fn spawn(&mut self, task: impl Future<Output = Result<()>> + Send + 'static) {
        let (ledger, task) = (self.ledger.clone(), Box::pin(task));
        self.tasks.spawn(async move { task.await.unwrap_or_else(|error| ledger.fail(&error)) });
    }

    /// Takes a step, waits for all its events, and adds any sign of an incident to the findings.
    ///
    /// With `beside_open_transactions`, a transaction with an event and one in another database stay open until then. So
    /// the step fails if any other event waits for them.
    pub async fn take(&mut self, step: Step, beside_open_transactions: bool) -> Result<()> {
        let (earlier, mut open) = (self.findings.len(), Vec::new());
        if beside_open_transactions && !step.waits_for_transactions() {
            let table = UNCHANGED[self.random.usize(..UNCHANGED.len())];
            open.push(self.begin(table, 2).await?);
            open.push(self.begin_elsewhere().await?);
        }
        let taken = async {
            Box::pin(step.run(self)).await?;
            self.settle().await?;
            self.expect_exit(&["status"], 0).await?;
            self.expect_exit(&["check"], 0).await?;
            for transaction in open {
                self.commit(transaction).await?;
            }
            self.settle().await?;
            self.check_no_dead_letter().await
        };
        let result = taken.await;
        for relay in &mut self.relays {
            self.findings.extend(relay.inspect(&self.known_warnings));
        }
        for finding in &mut self.findings[earlier..] {
            finding.insert_str(0, &format!("{step:?}: "));
        }
        result.with_context(|| format!("the step {step:?}"))
    }

    /// Lets the load commit about 20 transactions a second instead of 5.
    pub fn raise_load(&self) {
        self.load_pause_millis.store(50, Ordering::Relaxed);
    }

    /// Returns a number for a name that has not been used yet.
    pub(super) fn next_name(&mut self) -> u32 {
        self.names += 1;
        self.names
    }

    /// Runs statements as the owner of the tables.
    pub async fn sql(&self, sql: &str) -> Result<()> {
        self.client.batch_execute(sql).await.with_context(|| sql.to_owned())
    }

    /// Begins a transaction that writes a row to another table, and events of a new series.
    pub async fn begin(&self, table: &str, events: u32) -> Result<OpenTransaction> {
        let (client, series) = (connect(&self.rig.postgres.url()).await?, self.ledger.series());
        self.ledger.set_open(series, true);
        let insert = self.ledger.insert_sql(table, series, events);
        client.batch_execute(&format!("BEGIN; INSERT INTO job DEFAULT VALUES; {insert}")).await?;
        Ok(OpenTransaction { client, series })
    }

    /// Begins a transaction that writes in another database.
    pub(super) async fn begin_elsewhere(&mut self) -> Result<OpenTransaction> {
        let client = connect(&self.url_of("elsewhere")).await?;
        client.batch_execute(&format!("BEGIN; CREATE TABLE job_{} AS SELECT 1", self.next_name())).await?;
        Ok(OpenTransaction { client, series: self.ledger.series() })
    }

    /// Commits a transaction, whose events are due from now on.
    pub async fn commit(&self, transaction: OpenTransaction) -> Result<()> {
        self.ledger.set_open(transaction.series, false);
        Ok(transaction.client.batch_execute("COMMIT").await?)
    }

    pub(super) fn url_of(&self, database: &str) -> String {
        format!("postgres://postgres@127.0.0.1:{}/{database}", self.rig.postgres.port())
    }

    /// Commits events to the tenant that no step changes, in one transaction.
    pub async fn fill(&self, events: u32) -> Result<()> {
        self.sql(&self.ledger.insert_sql(UNCHANGED[0], self.ledger.series(), events)).await
    }

    /// Waits for events that the load has yet to write.
    pub async fn load_flows(&mut self) -> Result<()> {
        self.until_received(&self.load.map(|series| (series, self.ledger.written(series) + 1))).await
    }

    /// Waits for all committed events, and then for later ones, which would follow any duplicate.
    pub async fn settle(&mut self) -> Result<()> {
        self.until_received(&self.ledger.committed()).await?;
        self.load_flows().await
    }

    /// Waits until this many events of each series have arrived. The limit applies to the time without progress.
    pub async fn until_received(&mut self, due: &[(Series, u32)]) -> Result<()> {
        let ledger = self.ledger.clone();
        let lacking = || -> Vec<(Series, u32)> {
            let missing = due.iter().map(|(series, count)| (*series, count.saturating_sub(ledger.received(*series))));
            missing.filter(|(_, missing)| *missing > 0).collect()
        };
        loop {
            let before = lacking();
            let progress = wait_for("the due events", LIMIT, async || {
                if let Some(failure) = ledger.failure() {
                    return Ok(Some(Err(anyhow!(failure))));
                }
                if let Some(exit) = self.relay()?.process.ended()? {
                    return Ok(Some(Err(anyhow!("the relay has ended with {exit}"))));
                }
                let now = lacking();
                ensure!(now.is_empty() || now != before, "these series lack events: {now:?}");
                Ok(Some(Ok(now.is_empty())))
            });
            if progress.await?? {
                return Ok(());
            }
        }
    }

    /// Uses another program for further relays and commands, or that of the rig again.
    pub fn use_program(&mut self, program: Option<&Path>) {
        self.other_program = program.map(Path::to_owned);
    }

    async fn waljet(&self, env: &[(&str, &str)], args: &[&str]) -> Result<CliOutput> {
        let Some(program) = &self.other_program else { return run_cli_with(&self.rig, env, args).await };
        let log = self.rig.log_path().with_file_name("command.log");
        std::fs::write(&log, "")?;
        let env = env.iter().map(|(name, value)| (name.into(), value.into())).collect();
        let mut command =
            Program::start(ProgramOptions { program: program.clone(), env, log, ..self.rig.program_options(args) })?;
        let exit = wait_for("the command to end", LIMIT, async || command.ended()).await?;
        Ok(CliOutput { code: exit.code().context("it was killed")?, out: String::new(), err: command.log() })
    }

    /// Runs the `waljet init` of the installation, as the administrator.
    pub(super) async fn try_init(&self, flags: &[&str]) -> Result<CliOutput> {
        let args = [&["init", "--grant-to", "relay"], flags].concat();
        self.waljet(&[("WALJET_POSTGRES__URL", &self.rig.postgres.url())], &args).await
    }

    /// The same, and it must succeed.
    pub async fn init(&self, flags: &[&str]) -> Result<()> {
        let CliOutput { code, out, err } = self.try_init(flags).await?;
        ensure!(code == 0, "init {flags:?} exits with {code}:\n{out}{err}");
        Ok(())
    }

    /// Runs a command as the relay's role. Another exit code is a finding.
    pub async fn expect_exit(&mut self, command: &[&str], expected: i32) -> Result<()> {
        let CliOutput { code, out, err } = self.waljet(&[], command).await?;
        if code != expected {
            self.findings.push(format!("{command:?} exits with {code}, expected {expected}:\n{out}{err}"));
        }
        Ok(())
    }

    /// Waits until `waljet status` succeeds. After a catch-up, the events arrive before the relay is ready again.
    pub async fn until_healthy(&self) -> Result<()> {
        wait_for("a good status", LIMIT, async || {
            let CliOutput { code, out, err } = self.waljet(&[], &["status"]).await?;
            ensure!(code == 0, "{out}{err}");
            anyhow::Ok(true)
        })
        .await
    }

    /// Runs `waljet wait` for the events so far, because the load never ends.
    pub(super) async fn wait(&mut self) -> Result<()> {
        self.expect_exit(&["wait", "--no-follow"], 0).await
    }

    /// Fails if there is a dead letter.
    pub async fn check_no_dead_letter(&self) -> Result<()> {
        let count: i64 = self.client.query_one("SELECT count(*) FROM waljet.dead_letter", &[]).await?.try_get(0)?;
        ensure!(count == 0, "there are {count} dead letters");
        Ok(())
    }

    fn relay(&mut self) -> Result<&mut Relay> {
        self.relays.last_mut().context("no relay was started")
    }

    /// Starts a further relay, which becomes the current one.
    pub fn start_relay(&mut self) -> Result<()> {
        let program = self.other_program.clone().unwrap_or_else(|| self.rig.program_options(&[]).program);
        let relay = Relay::start(&mut self.rig, &program, self.relays.len())?;
        self.relays.push(relay);
        Ok(())
    }

    /// Waits until the current relay is ready. From then on, a failed probe is a finding.
    pub async fn until_ready(&mut self) -> Result<()> {
        self.relay()?.until_ready().await
    }

    /// Stops the current relay with SIGTERM.
    pub async fn stop_relay(&mut self) -> Result<()> {
        // Release 0.8.0 restarts its main loop after each change of the tables, and exits with 1 if it is stopped then.
        let must_succeed = self.other_program.is_none();
        self.relay()?.stop(must_succeed).await
    }

    /// Kills the current relay.
    pub fn kill_relay(&mut self) -> Result<()> {
        self.relay()?.process.kill()
    }

    /// Stops the relay, and starts one with the current configuration.
    pub async fn restart(&mut self) -> Result<()> {
        self.stop_relay().await?;
        self.start_relay()?;
        self.until_ready().await
    }

    /// Starts a standby, and then stops the active relay.
    pub(super) async fn hand_over(&mut self) -> Result<()> {
        self.start_relay()?;
        let [.., active, standby] = &mut self.relays[..] else { bail!("no relay was active") };
        standby.until_standing_by().await?;
        active.stop(true).await?;
        standby.until_ready().await
    }

    /// Returns the logs of all relays.
    #[must_use]
    pub fn log(&self) -> String {
        self.relays.iter().map(|relay| relay.process.log()).collect::<Vec<_>>().join("\n")
    }
}
