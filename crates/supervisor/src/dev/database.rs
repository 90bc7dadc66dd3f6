//! Prepares a developer's database for `waljet dev`, and notices when it is replaced, truncated or about to be reset.
//! The parts (relay, dispatcher and webhook sender) have to stop for a replacement or a reset.

use std::time::Duration;

use tokio::time::sleep;
use waljet_config::Config;
use waljet_fault::Fault;
use waljet_job::{Failure, Reporter, Shutdown, Silent};
use waljet_ops::admission::DatabaseStatus;
use waljet_ops::copy::forget_earlier_copy;
use waljet_ops::dev_locks::{HeldLocks, Lock};
use waljet_ops::init::{self, ChangesOnlyReporter, InitRequest, InitStep, Roles, Start, StepReporter, Warnings};
use waljet_postgres::SqlSession;
use waljet_postgres::TableName;
use waljet_postgres::installation::Installation;
use waljet_postgres::sql::quote_literal;
use waljet_relay::patterns;

use super::stream::{self, DevStream, StreamOwner};

/// How often to poll the database for changes.
const DATABASE_POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Migrations count as finished when the number of tables and indexes has been stable for this long.
const MIGRATION_QUIET_PERIOD: Duration = Duration::from_secs(1);
/// How often to poll for a reset request. A test that starts with a reset waits half of this on average.
const RESET_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) struct DevDatabase<'a> {
    config: &'a Config,
    session: SqlSession,
}

/// The object ids of the database, of our own tables, and of the outbox tables. A missing table has an empty string.
#[derive(Clone)]
pub(super) struct Identity {
    /// The database itself, followed by waljet's tables.
    own: Vec<String>,
    outbox: Vec<String>,
}

/// The result of setting up the database.
pub(super) struct PreparedDatabase {
    pub(super) identity: Identity,
    /// Whose database it was before the setup.
    pub(super) status: DatabaseStatus,
    /// Whether the setup has started with an empty stream.
    pub(super) is_stream_new: bool,
    /// Whether a reset may remove the stream.
    pub(super) is_stream_own: bool,
}

impl Identity {
    /// Returns whether nothing that existed earlier was dropped since.
    pub(super) fn continues(&self, earlier: &Self) -> bool {
        let pairs = self.own.iter().zip(&earlier.own).chain(self.outbox.iter().zip(&earlier.outbox));
        pairs.filter(|(_, earlier_oid)| !earlier_oid.is_empty()).all(|(now, earlier_oid)| now == earlier_oid)
    }

    pub(super) fn has_outbox(&self) -> bool {
        !self.outbox.iter().any(String::is_empty)
    }
}

impl<'a> DevDatabase<'a> {
    pub(super) async fn connect(config: &'a Config) -> Result<Self, Fault> {
        Ok(Self { config, session: SqlSession::read_only(&config.relay.source.connect).await? })
    }

    /// Returns the outbox tables without the patterns, whose tables the relay follows by itself.
    fn named_tables(&self) -> impl Iterator<Item = &TableName> {
        self.config.relay.tables().map(|(_, name)| name).filter(|name| !name.is_pattern())
    }

    pub(super) async fn identity(&self) -> Result<Identity, Fault> {
        const WALJET_TABLES: [&str; 3] = ["waljet.checkpoint", "waljet.consumer_declaration", "waljet.target"];
        let outbox = self.named_tables().map(TableName::quoted);
        let names: Vec<_> =
            WALJET_TABLES.map(str::to_owned).into_iter().chain(outbox).map(|name| quote_literal(&name)).collect();
        let query = format!(
            "SELECT oid::text FROM pg_database WHERE datname = current_database()
             UNION ALL SELECT coalesce(to_regclass(name)::oid::text, '') FROM unnest(ARRAY[{}]) name",
            names.join(", ")
        );
        let mut own = self.session.first_column("look for the tables", &query).await?;
        let outbox = own.split_off(own.len().min(1 + WALJET_TABLES.len()));
        Ok(Identity { own, outbox })
    }

    /// Creates what is missing. In a database that is new to us, the rows of waljet's own outbox are published, too.
    ///
    /// After a reset, the stream is deleted first. That also happens for a new database if this process runs the NATS
    /// server (`owns_server`).
    pub(super) async fn prepare(
        &self,
        status: DatabaseStatus,
        owns_server: bool,
        shutdown: Shutdown,
        reporter: &dyn StepReporter,
    ) -> Result<PreparedDatabase, Failure> {
        let mut config = Box::new(self.config.clone());
        config.relay = patterns::expand(&config.relay).await?;
        let (config, source) = (&*config, &config.relay.source);
        Box::pin(init::upgrade(&source.connect, &ChangesOnlyReporter(reporter))).await?;
        let installation = Installation::open(&source.connect, source).await?;
        let is_reset = installation.is_reset().await?;
        let is_new = is_reset || status.is_new();
        // Find out who owns the stream. Except after a reset, a failure is ignored: `init` reports an unresponsive
        // server.
        let owner = async { DevStream::connect(config).await?.owner().await };
        let owner = if owns_server { Ok(StreamOwner::Dev) } else { owner.await };
        let owner = if is_reset { owner? } else { owner.unwrap_or(StreamOwner::Other) };
        if is_reset && owner == StreamOwner::Other {
            return Err(stream::not_own(config).into());
        }
        let is_stream_new = is_reset || (is_new && owns_server);
        if is_stream_new {
            let was_deleted = DevStream::connect(config).await?.delete().await?;
            if was_deleted && !is_reset {
                reporter.remark("the database is new, so the stream was emptied");
            }
        }
        if is_reset {
            Box::pin(forget_earlier_copy(&config.relay)).await?;
            installation.end_reset().await?;
        }

        // Tests reset constantly, so do not report each time that the stream and the checkpoint were created.
        let host: &dyn StepReporter = if is_reset { &Silent } else { reporter };
        let warnings = Warnings(host);
        let reporter = &ChangesOnlyReporter(if is_new { &warnings } else { host });
        // A table with other columns than our own outbox has belonged to another relay, which may have sent its rows.
        let mut has_sent_rows = false;
        for (_, table) in config.relay.tables().filter(|_| !is_reset) {
            has_sent_rows |= installation.has_other_columns(table).await?;
        }
        let backfill = is_new && !status.is_declared_copy() && !has_sent_rows;
        let mut request =
            InitRequest { backfill, skip_existing: !backfill, without_index: true, ..InitRequest::default() };
        let start = Box::pin(set_up_relay(config, &mut request, reporter)).await?;
        for database in &config.dispatch.options.databases {
            init::subscribers::check_consumer(database, Some(&source.slot)).await?;
            init::unless_outdated(init::consumer(database, &Roles::default(), reporter).await)?;
        }
        let mut is_stream_own = owner != StreamOwner::Other;
        if !owns_server && (is_reset || owner == StreamOwner::Nobody) {
            // Mark the stream as ours, so that a reset may delete it. If the NATS user may not update streams, or with
            // `nats.notes = false`, it stays unmarked, and everything except a reset still works.
            is_stream_own = config.relay.stream.notes && DevStream::connect(config).await?.mark_as_own().await.is_ok();
        }
        let identity = self.identity().await?;
        if request.backfill {
            init::backfill(&config.relay, &request, shutdown, reporter).await?;
        } else if matches!(start, Start::Publish) {
            init::publish_existing(&config.relay, &request, shutdown, reporter).await?;
        }
        if is_new {
            host.step(InitStep::Created("the tables of waljet"));
        }
        Ok(PreparedDatabase { identity, status, is_stream_new, is_stream_own })
    }

    /// Returns whether `waljet reset` wants the parts to stop.
    pub(super) async fn is_reset_wanted(&self) -> Result<bool, Fault> {
        Ok(HeldLocks::read(&self.session).await?.has(Lock::Stop))
    }

    /// Completes when `waljet reset` wants the parts to stop.
    pub(super) async fn reset_wanted(&self) {
        while !self.is_reset_wanted().await.unwrap_or(false) {
            sleep(RESET_POLL_INTERVAL).await;
        }
    }

    /// Completes when an outbox table is truncated, as by Django's `flush` command. Truncation changes its
    /// `relfilenode`.
    pub(super) async fn truncated(&self) {
        let names: Vec<_> = self.named_tables().map(|name| quote_literal(&name.quoted())).collect();
        let query = format!(
            "SELECT relfilenode FROM unnest(ARRAY[{}]::text[]) name JOIN pg_class ON oid = to_regclass(name) ORDER BY name",
            names.join(", ")
        );
        let mut known = None;
        loop {
            if let Ok(files) = self.session.first_column("look for the files of the outbox", &query).await
                // Ignore a dropped table here: `changed` notices that, and stops the parts.
                && files.len() == names.len()
                && *known.get_or_insert_with(|| files.clone()) != files
            {
                return;
            }
            sleep(MIGRATION_QUIET_PERIOD).await;
        }
    }

    /// Completes when the database becomes unreachable, or when it or its tables are replaced.
    pub(super) async fn changed(&self, known: &Identity) {
        while self.identity().await.is_ok_and(|now| now.continues(known)) {
            sleep(DATABASE_POLL_INTERVAL).await;
        }
    }

    /// Waits until the database is back and its migrations seem to be finished. If they create the outbox, it also
    /// waits for that table: they would fail if we created it first.
    pub(super) async fn wait(&self, migrations_create_outbox: bool, reporter: &dyn Reporter) -> Identity {
        let (mut reported_reason, mut previous_count) = (None, None);
        loop {
            let reason = match self.identity().await {
                Err(fault) => fault.summary(),
                Ok(now) if migrations_create_outbox && !now.has_outbox() => {
                    "the outbox table is missing: run your migrations, or restart waljet dev to create it".to_owned()
                }
                Ok(now) => {
                    let count =
                        self.session.first_column("count the tables", "SELECT count(*) FROM pg_class").await.ok();
                    if count.is_some() && count == previous_count {
                        return now;
                    }
                    previous_count = count;
                    sleep(MIGRATION_QUIET_PERIOD).await;
                    continue;
                }
            };
            if reported_reason.as_ref() != Some(&reason) {
                reporter.remark(&format!("waiting: {reason}"));
            }
            (reported_reason, previous_count) = (Some(reason), None);
            sleep(DATABASE_POLL_INTERVAL).await;
        }
    }
}

/// Runs `waljet init`, whose request also decides on the rows of added tables.
async fn set_up_relay(
    config: &Config,
    request: &mut InitRequest,
    reporter: &dyn StepReporter,
) -> Result<Start, Failure> {
    let mut config = Box::new(config.clone());
    let added_rows = init::AddedRows::take(&mut config.relay, request).await?;
    let start = init::init(&config, request, reporter).await?;
    if let Some(added_rows) = added_rows {
        added_rows.record(&config.relay, reporter).await?;
    }
    Ok(start)
}
