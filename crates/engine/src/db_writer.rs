//! Runs the database jobs of an owner (the one process that runs a consumer) one at a time on a dedicated connection. A
//! [`DbJob`] describes the work, [`DbWriter::perform`] runs its statements, and a [`DbReply`] carries the result back.
//! While the database is unavailable, a job is retried indefinitely with exponential backoff.
//!
//! A job that writes as the owner first checks the owner's fencing token, in the same transaction. The jobs use these
//! terms:
//!
//! - A *stored* event waits in the database, for example for a retry. Its *key* identifies its aggregate.
//! - The *journal* is the relay's index of published events, and a *refill* rebuilds a lost stream from it.
//! - A *ticket* is the fencing token of a worker's task. Tickets are issued in *series*, which are invalidated as a
//!   whole.
//! - The *cleanup* is the relay's periodic removal of old events.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use waljet_fault::hint::command;
use waljet_fault::{DEADLOCK_DETECTED, Fault, LOCK_NOT_AVAILABLE, QUERY_CANCELED, Repeats, shell_option};
use waljet_stream::{Event, JournalEnd};

use crate::LOG;
use crate::database::{
    Abandoned, ConsumerListing, CoverageChange, Declaration, DueCursor, DuePage, FormerSeries, HandoverChange,
    InventoryPage, Issuer, JobChanges, JobReport, JobTable, OwnerStatus, OwnerToken, Takeover, add_consumer,
    block_cleanup, find_consumer, journal_end, prepare, store_floor, take_over,
};
use crate::error::{DATABASE, DATABASE_UNAVAILABLE};
use crate::rules::{EventLocation, Loaded, MovedMark, Opened, Position, StorageCommand};
use crate::sql::{Connection, Pool, SqlError, error_text};

/// How long one job may take before the server counts as unresponsive.
pub(crate) const JOB_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay between retries doubles, from the initial value to the maximum.
const INITIAL_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(3);

/// Begins a transaction in which each statement sees all earlier commits, whatever the default isolation level is. The
/// timeout releases the transaction's locks if the connection is lost and the server does not notice.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '10s'";
/// Sets a short lock timeout. A handler's transaction may have locked the row of an event, and waiting for the row
/// would delay the heartbeat.
const SHORT_LOCK_WAIT: &str = "SET LOCAL lock_timeout = '100ms'; SAVEPOINT unchanged";

/// An operation on the consumer's database. Every job is idempotent.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a job lives only until it is performed")]
pub enum DbJob {
    /// Create or upgrade the tables.
    Prepare,
    /// Find the consumer with this name.
    Look(String),
    /// Begin a transaction that blocks the cleanup of this stream, unless a cleanup round is already running.
    HoldCleanUp(String),
    /// End the transaction of [`DbJob::HoldCleanUp`].
    ReleaseCleanUp,
    /// Add a consumer, unless it exists.
    Add {
        /// The consumer's name.
        name: String,
        /// Whether workers have declared the consumer.
        is_declared: bool,
        /// The stream that the consumer reads.
        stream: String,
        /// When that stream was created.
        created: i64,
        /// The position after which the consumer starts.
        position: Position,
    },
    /// Become the owner, unless another process is faster.
    TakeOver {
        /// The consumer's id.
        consumer: i32,
        /// The subjects that this process reads.
        subjects: Vec<String>,
        /// Which open transactions of the previous owner are terminated.
        abandoned: Abandoned,
    },
    /// Read what is finished after this position, and which keys have stored events.
    Open(OwnerToken, Position),
    /// Store the fingerprints by which the consumer's position is found again after a refill.
    Identify {
        /// The fencing token of this owner.
        owned: OwnerToken,
        /// When the stream was created.
        created: i64,
        /// The position, with its fingerprint.
        position: Position,
        /// The finished events after the position whose rows in `waljet.consumer_done` lack fingerprints.
        done: Vec<Position>,
    },
    /// Continue at this position, in the stream that was created at this time.
    MoveTo(OwnerToken, i64, Position),
    /// Read how far the journal of the stream with this name extends. The token is `None` before this process is the
    /// owner.
    JournalEnd(Option<OwnerToken>, String),
    /// Read the journal's floor (its lowest sequence), if this stream is on the built-in NATS server of `waljet serve`.
    StoreFloor(String),
    /// Renew the lease, and advance the stored position.
    Heartbeat {
        /// The fencing token of this owner.
        owned: OwnerToken,
        /// The position of the last heartbeat.
        from: Position,
        /// The new position.
        to: Position,
        /// The sequences between `from` and `to` whose rows in `waljet.consumer_done` are kept.
        keep: Vec<u64>,
        /// The rows of `waljet.consumer_done` that must first move to other positions.
        moved: Vec<MovedMark>,
    },
    /// Run a storage command of the scheduler.
    Command(OwnerToken, StorageCommand<Event>),
    /// Search for stored events that are due.
    Due(OwnerToken, DueCursor),
    /// Count the stored events of the keys after this one, and find those that can be tried.
    Inventory(OwnerToken, String),
    /// Let another process become the owner at once.
    Release(OwnerToken),
    /// Prepare to issue tickets from this position on, and to read the declaration.
    Issue(OwnerToken, Position),
    /// End the former series of tickets, and begin a new one.
    NextSeries(Issuer, FormerSeries),
    /// Read what workers have declared.
    Declaration(OwnerToken),
    /// Change which events the declared types cover, and then read what workers have declared.
    ChangeCoverage(OwnerToken, CoverageChange<Event>),
    /// Read what the last owner has left for its successor.
    ReadHandover(OwnerToken),
    /// Store this state for the next owner.
    HandOver(OwnerToken, HandoverChange),
    /// Change and read the long jobs that outlive their owners.
    SyncJobs(OwnerToken, JobChanges),
    /// As a former owner, store the workers' updates about their long jobs, so that the current owner sees them.
    ReportJobs(OwnerToken, Vec<JobReport>),
    /// Find out which of these events a worker has committed.
    Check(OwnerToken, Vec<EventLocation>),
    /// Terminate the transactions of abandoned tasks: those with numbers up to `last` that are not `open`.
    EndOthers {
        /// The issuer of the tasks' tickets.
        issuer: Issuer,
        /// The tasks whose transactions stay.
        open: Vec<u64>,
        /// The newest task.
        last: u64,
    },
    /// Record what `waljet consumers` shows.
    Report {
        /// The fencing token of this owner.
        owned: OwnerToken,
        /// The workers and their handlers.
        status: OwnerStatus,
        /// The id of the gap (a possible loss of events) at which the consumer has stopped.
        gap: Option<String>,
    },
}

/// The result of a [`DbJob`].
#[derive(Debug)]
pub enum DbReply {
    /// The consumer, if it exists.
    Listing(Option<ConsumerListing>),
    /// The state that the new owner takes over. `None` if this process has not become the owner.
    Takeover(Option<Takeover>),
    /// What is finished, and what is stored.
    Opened(Opened),
    /// The end of the journal. `None` if this database has no journal of the stream, or the role may not read it.
    JournalEnd(Option<JournalEnd>),
    /// The journal's floor; `None` unless the stream is on the built-in NATS server.
    StoreFloor(Option<u64>),
    /// The position that the database has now.
    Heartbeat(Position),
    /// The events are in the database.
    Stored,
    /// The first stored events of each key.
    Loaded(Vec<Loaded<Event>>),
    /// One page of keys whose first event is due.
    Due(DuePage),
    /// One page of the full scan of the stored keys.
    Inventory(InventoryPage),
    /// The JSON that the previous owner handed over, and its age.
    Handover(Option<(String, Duration)>),
    /// The handover is stored. The flag says whether the `consumer_wait` log can be used, if that was queried.
    HandedOver(Option<bool>),
    /// The long jobs, unless their table cannot be used.
    Jobs(Option<JobTable>),
    /// This owner can issue tickets now.
    Issuer(Issuer),
    /// A new series of tickets has begun.
    NextSeries {
        /// The issuer for the new series.
        issuer: Issuer,
        /// Whether the rows that were kept for the former series are deleted.
        has_deleted: bool,
    },
    /// What workers have declared.
    Declaration(Declaration),
    /// The checked events that are done.
    Committed(HashSet<EventLocation>),
    /// A lock was not available, so nothing was changed. `DbWriter::perform` puts the job here, so that its caller can
    /// retry it.
    Locked(Option<Box<DbJob>>),
    /// The job is done, and has no result.
    Done,
    /// The tables need a newer binary, or another role has to create or upgrade them.
    Refused(Box<Fault>),
    /// Another process is the owner, or the connection was lost.
    NotOwner,
}

/// Runs jobs on a dedicated connection. Busy handlers therefore cannot delay the heartbeat, and the end of this
/// connection shows other processes that the owner is gone.
#[derive(Clone)]
pub struct DbWriter {
    pool: Arc<dyn Pool>,
    /// The name of the consumer, for the log.
    consumer: Arc<str>,
    /// `None` before the first job, during a job, and after a failure.
    connection: Arc<Mutex<Option<Box<dyn Connection>>>>,
    failure_log: Arc<Mutex<Repeats>>,
}

impl DbWriter {
    /// Creates a writer, which connects when it runs its first job.
    pub fn new(pool: impl Pool, consumer: &str) -> Self {
        Self {
            pool: Arc::new(pool),
            consumer: consumer.into(),
            connection: Arc::default(),
            failure_log: Arc::default(),
        }
    }

    /// Returns a writer that uses a separate connection.
    pub(crate) fn second(&self) -> Self {
        Self { connection: Arc::default(), ..self.clone() }
    }

    /// Creates or upgrades the tables. Returns `false` if other transactions are using them, so that the caller has to
    /// try again. It retries no other error, so that a service learns at its start what is wrong.
    pub async fn prepare(&self, hint: &str) -> Result<bool, Fault> {
        match self.perform_once(&DbJob::Prepare).await {
            Ok(DbReply::Refused(fault)) => Err(*fault),
            Ok(_) => Ok(true),
            Err(error) if matches!(error.state.as_deref(), Some(LOCK_NOT_AVAILABLE | DEADLOCK_DETECTED)) => Ok(false),
            Err(cause) => {
                Err(Fault::new(DATABASE, "could not prepare the consumer's database").hint(hint).cause(cause))
            }
        }
    }

    /// Runs the watchdog, with which the server terminates this owner's transactions if the process freezes. Never
    /// returns.
    pub fn run_watchdog(&self, owned: OwnerToken) -> impl Future<Output = ()> + use<> {
        crate::database::watchdog::run(self.pool.clone(), owned)
    }

    /// Runs a job, and retries it for as long as the database is unavailable.
    pub async fn perform(self, job: DbJob) -> Result<DbReply, Fault> {
        let mut backoff = INITIAL_BACKOFF;
        loop {
            match self.perform_once(&job).await {
                Ok(DbReply::Locked(_)) => return Ok(DbReply::Locked(Some(Box::new(job)))),
                Ok(DbReply::NotOwner) => return Ok(DbReply::NotOwner),
                Ok(reply) => {
                    if self.failure_log.lock().await.is_over() {
                        tracing::info!(target: LOG, "the consumer's database is available again");
                    }
                    job.log_dead_letters(&self.consumer);
                    return Ok(reply);
                }
                Err(error) if error.is_temporary || error.state.as_deref() == Some(QUERY_CANCELED) => {
                    let code = DATABASE_UNAVAILABLE;
                    let error = error_text(&error);
                    if self.failure_log.lock().await.should_log(code, Instant::now()) {
                        tracing::warn!(target: LOG, %code, error, "the consumer's database is unavailable; retrying");
                    }
                }
                Err(cause) => {
                    return Err(Fault::new(DATABASE, "the database rejected a statement of the consumer").cause(cause));
                }
            }
            sleep(backoff).await;
            backoff = (backoff * 2).min(MAX_BACKOFF);
        }
    }

    /// Runs a job once, with a timeout. It connects first if necessary, unless only the owner may run the job.
    async fn perform_once(&self, job: &DbJob) -> Result<DbReply, SqlError> {
        let performed = async {
            // After a failure, or if this future is dropped, the connection is closed. That ends its transaction.
            let open = self.connection.lock().await.take();
            let mut connection = match open {
                Some(connection) => connection,
                // Do not reconnect as the owner. After a crash or a failover, the database may have lost transactions
                // that this process counts as committed. Only the stored position is reliable then, and a new owner
                // starts from it.
                None if job.owned().is_some() && !matches!(job, DbJob::Release(_)) => return Ok(DbReply::NotOwner),
                None => self.pool.dedicated().await?,
            };
            // The two cleanup jobs begin and end one transaction between them, so neither is wrapped in another.
            let reply = if job.only_reads() || matches!(job, DbJob::HoldCleanUp(_) | DbJob::ReleaseCleanUp) {
                perform(&mut *connection, job).await?
            } else {
                in_transaction(&mut *connection, job).await?
            };
            *self.connection.lock().await = Some(connection);
            Ok(reply)
        };
        timeout(JOB_TIMEOUT, performed).await.map_err(|_| SqlError::no_answer())?
    }
}

impl fmt::Debug for DbWriter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keeper").finish_non_exhaustive()
    }
}

impl DbJob {
    /// Logs the dead letters that this job has stored. The reason is omitted, because a handler's error may contain
    /// event data.
    fn log_dead_letters(&self, consumer: &str) {
        let Self::Command(_, storage_command) = self else { return };
        // A failed event without a next attempt is a dead letter.
        for (_, dead) in storage_command.retry_updates().into_iter().filter(|(_, tried)| tried.next.is_none()) {
            let hint = command(format!("dead-letters list {}", shell_option("--consumer", consumer)));
            let code = "consumer-handler";
            tracing::error!(
                target: LOG,
                code,
                attempts = dead.record.attempts,
                hint = %hint.printed(),
                "an event is a dead letter of a consumer"
            );
        }
    }

    /// Returns the fencing token, if only the owner may run this job.
    fn owned(&self) -> Option<OwnerToken> {
        match self {
            Self::Prepare
            | Self::Look(_)
            | Self::StoreFloor(_)
            | Self::HoldCleanUp(_)
            | Self::ReleaseCleanUp
            | Self::Add { .. }
            | Self::TakeOver { .. }
            | Self::ReportJobs(..) => None,
            Self::JournalEnd(owned, _) => *owned,
            Self::Open(owned, _)
            | Self::Identify { owned, .. }
            | Self::MoveTo(owned, ..)
            | Self::Heartbeat { owned, .. }
            | Self::Command(owned, _)
            | Self::Due(owned, _)
            | Self::Inventory(owned, _)
            | Self::ReadHandover(owned)
            | Self::HandOver(owned, _)
            | Self::SyncJobs(owned, _)
            | Self::Release(owned)
            | Self::Issue(owned, _)
            | Self::NextSeries(Issuer { owned, .. }, _)
            | Self::Declaration(owned)
            | Self::ChangeCoverage(owned, _)
            | Self::Check(owned, _)
            | Self::EndOthers { issuer: Issuer { owned, .. }, .. }
            | Self::Report { owned, .. } => Some(*owned),
        }
    }

    /// Returns whether the job needs no transaction and no fencing. Reads by a former owner are harmless, because it
    /// cannot commit any event.
    fn only_reads(&self) -> bool {
        let is_load = matches!(self, Self::Command(_, StorageCommand::Load { .. }));
        is_load
            || matches!(
                self,
                Self::Look(_) | Self::JournalEnd(..) | Self::StoreFloor(_) | Self::Declaration(_) | Self::Check(..)
            )
    }
}

/// Runs a job in a transaction, after the fencing check. A storage command that meets a locked row returns `Locked`.
async fn in_transaction(tx: &mut dyn Connection, job: &DbJob) -> Result<DbReply, SqlError> {
    let is_owner = match job.owned() {
        Some(owned) => owned.lock(tx, BEGIN).await?,
        None => tx.rows(BEGIN, &[]).await.map(|_| true)?,
    };
    let reply = if !is_owner {
        DbReply::NotOwner
    } else if matches!(job, DbJob::Command(..)) {
        tx.rows(SHORT_LOCK_WAIT, &[]).await?;
        match perform(tx, job).await {
            Err(error) if error.state.as_deref() == Some(LOCK_NOT_AVAILABLE) => {
                tx.rows("ROLLBACK TO unchanged", &[]).await.map(|_| DbReply::Locked(None))?
            }
            reply => reply?,
        }
    } else {
        perform(tx, job).await?
    };
    tx.rows("COMMIT", &[]).await.map(|_| reply)
}

/// Runs the statements of a job.
async fn perform(tx: &mut dyn Connection, job: &DbJob) -> Result<DbReply, SqlError> {
    let done = |()| DbReply::Done;
    match job {
        DbJob::Prepare => Ok(prepare(tx).await?.map_or(DbReply::Done, |fault| DbReply::Refused(Box::new(fault)))),
        DbJob::Look(name) => find_consumer(tx, name).await.map(DbReply::Listing),
        DbJob::HoldCleanUp(stream) => {
            tx.rows(BEGIN, &[]).await?;
            if block_cleanup(tx, stream).await? {
                return Ok(DbReply::Done);
            }
            tx.rows("COMMIT", &[]).await.map(|_| DbReply::Locked(None))
        }
        DbJob::ReleaseCleanUp => tx.rows("COMMIT", &[]).await.map(|_| DbReply::Done),
        DbJob::Add { name, is_declared, stream, created, position } => {
            add_consumer(tx, name, stream, *created, *position, *is_declared).await.map(done)
        }
        DbJob::TakeOver { consumer, subjects, abandoned } => {
            take_over(tx, *consumer, subjects, *abandoned).await.map(DbReply::Takeover)
        }
        DbJob::Open(owned, position) => owned.open(tx, *position).await.map(DbReply::Opened),
        DbJob::Identify { owned, created, position, done: marks } => {
            owned.identify(tx, (*created, *position), marks).await.map(done)
        }
        DbJob::MoveTo(owned, created, position) => owned.move_to(tx, *created, *position).await.map(done),
        DbJob::StoreFloor(stream) => store_floor(tx, stream).await.map(DbReply::StoreFloor),
        DbJob::JournalEnd(_, stream) => journal_end(tx, stream).await.map(DbReply::JournalEnd),
        DbJob::Heartbeat { owned, from, to, keep, moved } => {
            owned.move_marks(tx, moved).await?;
            owned.heartbeat(tx, (*from, *to), keep).await.map(|()| DbReply::Heartbeat(*to))
        }
        DbJob::Command(owned, StorageCommand::Store(events)) => owned.store(tx, events).await.map(|()| DbReply::Stored),
        DbJob::Command(owned, StorageCommand::Postpone(number, _, tried)) => {
            owned.postpone(tx, *number, tried).await.map(done)
        }
        DbJob::Command(owned, StorageCommand::Load { keys, depth }) => {
            owned.load(tx, keys, *depth).await.map(DbReply::Loaded)
        }
        DbJob::Command(owned, StorageCommand::RetryEarly(early_retry)) => {
            owned.retry_early(tx, early_retry).await.map(done)
        }
        DbJob::Command(owned, StorageCommand::Delete(number)) => owned.delete(tx, *number).await.map(done),
        DbJob::Command(owned, StorageCommand::Wake) => owned.wake_unserved(tx).await.map(done),
        DbJob::Due(owned, after) => owned.due(tx, *after).await.map(DbReply::Due),
        DbJob::Inventory(owned, after) => owned.inventory(tx, after).await.map(DbReply::Inventory),
        DbJob::ReadHandover(owned) => owned.handover(tx).await.map(DbReply::Handover),
        DbJob::HandOver(owned, change) => owned.hand_over(tx, change).await.map(DbReply::HandedOver),
        DbJob::SyncJobs(owned, changes) => owned.sync_jobs(tx, changes).await.map(DbReply::Jobs),
        DbJob::ReportJobs(owned, reports) => owned.report_jobs(tx, reports).await.map(done),
        DbJob::Release(owned) => owned.release(tx).await.map(done),
        DbJob::Issue(owned, position) => {
            owned.register_dispatcher(tx).await?;
            owned.prepare_declaration(tx).await?;
            Issuer::begin(*owned, tx, *position).await.map(DbReply::Issuer)
        }
        DbJob::NextSeries(issuer, former) => {
            let has_deleted = issuer.end_series(tx, former).await?;
            Ok(DbReply::NextSeries { issuer: issuer.begin_series(tx).await?, has_deleted })
        }
        DbJob::Declaration(owned) => Ok(owned.declaration(tx).await?.map_or(DbReply::NotOwner, DbReply::Declaration)),
        DbJob::ChangeCoverage(owned, change) => {
            let moved_keys = Box::pin(owned.change_coverage(tx, change)).await?;
            let declaration = owned.declaration(tx).await?;
            Ok(declaration.map_or(DbReply::NotOwner, |read| DbReply::Declaration(Declaration { moved_keys, ..read })))
        }
        DbJob::Check(owned, events) => owned.committed(tx, events).await.map(DbReply::Committed),
        DbJob::EndOthers { issuer, open, last } => issuer.end_others(tx, open, *last).await.map(done),
        DbJob::Report { owned, status, gap } => owned.report(tx, status, gap.as_deref()).await.map(done),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use futures_util::future::BoxFuture;
    use tracing::instrument::WithSubscriber;
    use tracing::{Metadata, span};

    use super::*;

    /// A pool that times out three times, and then fails permanently.
    struct Unavailable(AtomicU32);

    impl Pool for Unavailable {
        fn dedicated(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, SqlError>> {
            let error = if self.0.fetch_add(1, Relaxed) < 3 { SqlError::no_answer() } else { SqlError::unexpected() };
            Box::pin(async { Err(error) })
        }
    }

    struct LogCapture(std::sync::mpsc::SyncSender<String>);

    impl tracing::Subscriber for LogCapture {
        fn event(&self, event: &tracing::Event<'_>) {
            self.0.send(format!("{event:?}")).unwrap();
        }
        fn enabled(&self, _: &Metadata<'_>) -> bool {
            true
        }
        fn new_span(&self, _: &span::Attributes<'_>) -> span::Id {
            span::Id::from_u64(1)
        }
        fn record(&self, _: &span::Id, _: &span::Record<'_>) {}
        fn record_follows_from(&self, _: &span::Id, _: &span::Id) {}
        fn enter(&self, _: &span::Id) {}
        fn exit(&self, _: &span::Id) {}
    }

    #[tokio::test]
    async fn an_outage_is_logged_once_with_its_code() {
        let (log, lines) = std::sync::mpsc::sync_channel(1000);
        let lookup =
            DbWriter::new(Unavailable(AtomicU32::new(0)), "billing").perform(DbJob::Look("billing".to_owned()));
        assert!(lookup.with_subscriber(LogCapture(log)).await.is_err());
        let lines: Vec<_> = lines.try_iter().collect();
        assert!(matches!(&lines[..], [line] if line.contains("consumer-database-unavailable")), "{lines:?}");
    }
}
