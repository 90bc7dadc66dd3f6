//! `waljet reset`: removes all events from an installation of `waljet dev`.
//!
//! The command itself changes only the outbox's database. A running `waljet dev` stops its parts (relay, dispatcher and
//! webhook sender) during the reset, and then replaces the stream. If it is not running, it replaces the stream at its
//! next start.
//!
//! The two processes coordinate through PostgreSQL advisory locks. `waljet dev` holds `Work` while it uses the tables,
//! and `Ready` once its setup has finished. This command holds `Reset` to exclude a second reset, and `Stop` to ask for
//! `Work`.

use std::time::Duration;

use serde::Serialize;
use tokio::time::{sleep, timeout};
use waljet_config::{Config, Inputs};
use waljet_fault::hint::command;
use waljet_fault::{Fault, LOCK_NOT_AVAILABLE, hint};
use waljet_job::{Failure, Job, Reporter, halt};
use waljet_ops::admission::{Applicant, DatabaseStatus, database_status};
use waljet_ops::consumers::database_name;
use waljet_ops::dev_locks::{LOCK_POLL_INTERVAL, Lock, Locks};
use waljet_ops::error::{DATABASE_IN_USE, DEV, NOT_OF_DEV};
use waljet_ops::{Effect, OperationOutcome};
use waljet_postgres::installation::{Counted, Installation, Pending};
use waljet_postgres::{ServerError, TableName};

use super::project::Project;
use super::settings::{self, APPLICATION_NAME, CHECKPOINT};
use super::stream;

/// How long `waljet dev` may take to stop its parts, and to start them again.
const STEP_TIMEOUT: Duration = Duration::from_secs(60);

/// What a reset removes. Scripts rely on the member names.
#[derive(Debug, Serialize)]
pub struct Reset {
    /// The database of the outbox.
    pub database: String,
    /// The rows of its outbox tables.
    pub events: u64,
    /// The number of timers.
    pub timers: u64,
    /// The dead letters of its relay, consumers and targets (webhook endpoints).
    pub dead_letters: u64,
    /// The other events that are waiting in the database for a consumer or target.
    pub waiting: u64,
    /// `false` in a dry run.
    pub done: bool,
}

/// Returns the configuration of the `waljet dev` that is running in this directory with the command's database. If none
/// is running, returns the configuration that it would use.
///
/// # Errors
///
/// The configuration is wrong, or several processes run and the command names no database.
pub fn config_of_dev(inputs: &Inputs) -> Result<Config, Failure> {
    // `load` applies the settings of a running `waljet dev`, which can be recognized by its slot name, `CHECKPOINT`. If
    // `load` has found several instances, it is unclear which one is meant.
    if let Some(config) = waljet_config::load(inputs).ok().filter(|config| config.relay.source.slot == CHECKPOINT) {
        let [first, second, ..] = config.servers.found.as_slice() else { return Ok(config) };
        let what =
            format!("nothing was changed: waljet dev runs in this directory with {first}, and also with {second}");
        return Err(Failure::usage([
            halt(DEV, what).hint(hint!("name the database: DATABASE_URL=URL {}", command("reset --yes")))
        ]));
    }
    let given = settings::given(inputs);
    let project = Project::read(&given).map_err(|fault| Failure::usage([fault]))?;
    let settings = Some(settings::complete(inputs, &given, &project).0);
    let config = waljet_config::load(&Inputs { settings, ..inputs.clone() }).map_err(Failure::usage)?;
    settings::check(&config).map(|()| config)
}

/// Removes all events, timers and dead letters. When it returns, a running `waljet dev` takes new events again.
pub fn reset<'a>(config: &'a Config, effect: Effect, reporter: &'a dyn Reporter) -> Job<'a, OperationOutcome<Reset>> {
    Box::pin(async move {
        let source = &config.relay.source;
        let installation = Installation::open(&source.connect, source).await?;
        let locks = Locks::connect(&source.connect).await?;
        // Wait for another reset, and then for the setup that follows it. In between, the database has no checkpoint
        // of `waljet dev`, and `admit` would reject it.
        wait_for(reporter, "the end of another reset", locks.take(Lock::Reset)).await?;
        let is_set_up = async {
            while locks.held().await?.shows_set_up() {
                sleep(LOCK_POLL_INTERVAL).await;
            }
            Ok(())
        };
        wait_for(reporter, "the start of waljet dev", is_set_up).await?;
        admit(config, &installation).await?;
        installation.require_schema()?;
        refuse_other_databases(config).await?;
        let locks_before = locks.held().await?;
        if locks_before.has(Lock::ForeignStream) {
            return Err(stream::not_own(config).into());
        }

        let relay = waljet_relay::patterns::expand(&config.relay).await?;
        let outbox: Vec<TableName> = relay.tables().map(|(_, name)| name.clone()).collect();
        let (database, events) = (database_name(&source.connect), installation.outbox_rows(&outbox).await?);
        let Pending { dead_letters, waiting, timers } = installation.pending().await?;
        let dry_run_message = format!("{database} would lose all events, timers and dead letters");
        let outcome = OperationOutcome::of(Reset {
            database,
            events,
            timers,
            dead_letters,
            waiting,
            done: effect.is_confirmed(),
        });
        if !effect.is_confirmed() {
            return Ok(outcome.and(effect.confirm(&dry_run_message)));
        }

        // `Stop` asks a running `waljet dev` to stop its parts, and it releases `Work` when they have stopped.
        locks.take(Lock::Stop).await?;
        wait_for(reporter, "the parts of waljet dev to stop", locks.take(Lock::Work)).await?;
        remove(config, &installation, &outbox).await?;
        locks.release(Lock::Stop).await?;
        locks.release(Lock::Work).await?;
        let dev_is_ready = async {
            // If a `waljet dev` was running before, wait until it is ready again.
            while locks_before.has(Lock::Work) && !locks.held().await?.has(Lock::Ready) {
                sleep(LOCK_POLL_INTERVAL).await;
            }
            Ok(())
        };
        Ok(outcome.and(wait_for(reporter, "waljet dev to start its parts again", dev_is_ready).await))
    })
}

/// Rejects a database unless `waljet dev`, and no other installation, has used it.
async fn admit(config: &Config, installation: &Installation) -> Result<(), Fault> {
    let why = match database_status(installation, config, Applicant::Dev).await? {
        DatabaseStatus::Own | DatabaseStatus::DeclaredCopy { is_new: false } => return Ok(()),
        DatabaseStatus::New | DatabaseStatus::DeclaredCopy { is_new: true } => {
            "waljet dev has never run with it".to_owned()
        }
        DatabaseStatus::BeingRestored => "a restore is not finished".to_owned(),
        DatabaseStatus::OfOtherCluster(_) => "it was restored from a dump".to_owned(),
        DatabaseStatus::OfAnother(why) | DatabaseStatus::MayBeCopy(why) | DatabaseStatus::OwnForNow(why) => why,
    };
    let name = database_name(&config.relay.source.connect);
    Err(halt(NOT_OF_DEV, format!("nothing was changed: {name} is not a database of waljet dev: {why}"))
        .hint("start waljet dev with a database of your own, and run this command in the same directory"))
}

/// Fails if a consumer in another database reads the stream. That database may belong to another installation, so
/// it is never changed, and its consumer could not continue in a new stream.
async fn refuse_other_databases(config: &Config) -> Result<(), Fault> {
    let (source, stream) = (&config.relay.source, &config.relay.stream.stream);
    let own = database_name(&source.connect);
    for database in config.dispatch.options.databases.iter().filter(|database| database_name(database) != own) {
        let other = Installation::open(&database.named(APPLICATION_NAME), source).await?;
        if let Some(consumer) = other.consumer_of(stream).await? {
            let name = database_name(database);
            let what = format!("nothing was changed: consumer {consumer:?} in {name} reads stream {stream:?}");
            let hint = format!(
                "a reset clears only {own}, so that consumer would lose its position; remove {name} from dispatch.databases"
            );
            return Err(halt(NOT_OF_DEV, what).hint(hint));
        }
    }
    Ok(())
}

async fn remove(config: &Config, installation: &Installation, outbox: &[TableName]) -> Result<(), Fault> {
    // The locks stop only `waljet dev`, so look for any other process.
    if let Some(process) = installation.running_process(Counted::Program).await? {
        let name = database_name(&config.relay.source.connect);
        return Err(halt(DATABASE_IN_USE, format!("nothing was changed: {process} works with {name}"))
            .hint("stop that process, and repeat the command"));
    }
    installation.reset(outbox, &config.relay.stream.stream).await.map_err(with_hint)
}

fn with_hint(fault: Fault) -> Fault {
    if ServerError::has_sqlstate(&fault, LOCK_NOT_AVAILABLE) {
        fault.hint("an open transaction has locked an event or a timer: end it, and repeat the command")
    } else {
        fault
    }
}

/// Waits for another process, and says so if that takes long.
async fn wait_for(
    reporter: &dyn Reporter,
    what: &str,
    done: impl Future<Output = Result<(), Fault>>,
) -> Result<(), Fault> {
    let mut progress = reporter.begin("reset");
    let show = async {
        loop {
            progress.waits_for(Some(what.into()));
            sleep(Duration::from_millis(500)).await;
        }
    };
    tokio::select! {
        done = timeout(STEP_TIMEOUT, done) => done.unwrap_or_else(|_| {
            let what = format!("the reset timed out: it waited {} s for {what}", STEP_TIMEOUT.as_secs());
            Err(halt(DEV, what).hint("check the output of waljet dev to see what it is waiting for"))
        }),
        never = show => never,
    }
}
