//! Does what the owner needs from the database, one thing after the other, however long the database is unavailable.

use std::collections::HashSet;
use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use waljet_fault::hint::command;
use waljet_fault::{Fault, LOCK_NOT_AVAILABLE, QUERY_CANCELED, Repeats, shell_option};
use waljet_stream::{Event, JournalEnd};

use crate::LOG;
use crate::database::{
    Abandoned, CoverageChange, Declaration, DueCursor, DuePage, FormerSeries, HandoverChange, InventoryPage, Issuer,
    JobChanges, JobReport, JobTable, Listing, Owned, OwnerStatus, Takeover, add, hold_clean_up, journal_end, look,
    prepare, store_floor, take_over,
};
use crate::error::{DATABASE, DATABASE_UNAVAILABLE};
use crate::rules::{Command, EventLocation, Loaded, MovedMark, Opened, Position};
use crate::sql::{Connection, Pool, SqlError, error_text};

/// How long one thing may take. A server that needs longer does not answer.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);
/// The pause between two tries doubles, from the first to the longest.
const FIRST_PAUSE: Duration = Duration::from_millis(100);
const LONGEST_PAUSE: Duration = Duration::from_secs(3);

/// Each statement has to see what was committed before it, whatever the database's default is. If the connection is
/// lost and the server does not notice, the locks of the transaction must not stay.
const BEGIN: &str = "BEGIN ISOLATION LEVEL READ COMMITTED; SET LOCAL idle_in_transaction_session_timeout = '10s'";
/// A handler's transaction may have locked the row of an event. Waiting for it would hold back the heartbeat.
const IMPATIENT: &str = "SET LOCAL lock_timeout = '100ms'; SAVEPOINT unchanged";

/// What the database has to do. Each can be done twice without harm.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a job lives only until it is performed")]
pub enum Job {
    /// Create or upgrade the tables.
    Prepare,
    /// Find the consumer with this name.
    Look(String),
    /// Begin a transaction during which this stream is not cleaned up, unless a round of the cleanup runs.
    HoldCleanUp(String),
    /// End that transaction.
    ReleaseCleanUp,
    /// Add a consumer, unless it exists.
    Add {
        /// Its name.
        name: String,
        /// Whether workers have declared it.
        is_declared: bool,
        /// The stream that it reads.
        stream: String,
        /// When that stream was created.
        created: i64,
        /// It begins after this position.
        position: Position,
    },
    /// Become the owner, unless another process is faster.
    TakeOver {
        /// The consumer's id.
        consumer: i32,
        /// The subjects that this process reads.
        subjects: Vec<String>,
        /// Which open transactions of the last owner are ended.
        abandoned: Abandoned,
    },
    /// Read what is finished after this position, and which keys have stored events.
    Open(Owned, Position),
    /// Store what the stream has shown about the consumer's place, so that the place is found again after a refill.
    Identify {
        /// Proves that this process is the owner.
        owned: Owned,
        /// When the stream was created.
        created: i64,
        /// The position, with its fingerprint.
        position: Position,
        /// The finished events after it whose marks lack their fingerprints.
        done: Vec<Position>,
    },
    /// Continue at this position, in the stream that was created at this time.
    MoveTo(Owned, i64, Position),
    /// Read the end of the journal of the stream with this name.
    JournalEnd(Option<Owned>, String),
    /// Read the floor of the journal, if this stream is in the built-in store of `waljet serve`.
    StoreFloor(String),
    /// Renew the lease, and move the position on.
    Heartbeat {
        /// Proves that this process is the owner.
        owned: Owned,
        /// The position of the last heartbeat.
        from: Position,
        /// The new position.
        to: Position,
        /// The sequences between the two whose rows in `waljet.consumer_done` stay.
        keep: Vec<u64>,
        /// The rows there that get other positions first.
        moved: Vec<MovedMark>,
    },
    /// Do what the flow asks for.
    Command(Owned, Command<Event>),
    /// Look for stored events whose time has come.
    Due(Owned, DueCursor),
    /// Count the stored events of the keys after this one, and find those that can be tried.
    Inventory(Owned, String),
    /// Let another process become the owner at once.
    Release(Owned),
    /// Become able to issue tickets, beginning at this position, and to read the declaration.
    Issue(Owned, Position),
    /// End the former series of tickets, and begin a new one.
    NextSeries(Issuer, FormerSeries),
    /// Read what workers have declared.
    Declaration(Owned),
    /// Change what its types cover, and then read what workers have declared.
    ChangeCoverage(Owned, CoverageChange<Event>),
    /// Read what the last owner has left for its successor.
    ReadHandover(Owned),
    /// Leave this for the next owner.
    HandOver(Owned, HandoverChange),
    /// Change and read the long jobs that outlive their owners.
    SyncJobs(Owned, JobChanges),
    /// As a former owner, pass on what workers say about their long jobs.
    ReportJobs(Owned, Vec<JobReport>),
    /// Find out which of these events are done.
    Check(Owned, Vec<EventLocation>),
    /// End the transactions of the tasks up to `last` that are not `open`.
    EndOthers {
        /// Who has issued their tickets.
        issuer: Issuer,
        /// The tasks whose transactions stay.
        open: Vec<u64>,
        /// The newest task.
        last: u64,
    },
    /// Record what `waljet consumers` shows.
    Report {
        /// Proves that this process is the owner.
        owned: Owned,
        /// The workers and their handlers.
        status: OwnerStatus,
        /// The id of the gap at which the consumer has stopped.
        gap: Option<String>,
    },
}

/// What came of it.
#[derive(Debug)]
pub enum Reply {
    /// The consumer, if it exists.
    Listing(Option<Listing>),
    /// What the new owner finds. `None` if this process has not become the owner.
    Takeover(Option<Takeover>),
    /// What is finished, and what is stored.
    Opened(Opened),
    /// `None` if this database has no journal of the stream, or the role may not read it.
    JournalEnd(Option<JournalEnd>),
    /// That floor.
    StoreFloor(Option<u64>),
    /// The position that the database has now.
    Heartbeat(Position),
    /// The events are in the database.
    Stored,
    /// The first stored events of each key.
    Loaded(Vec<Loaded<Event>>),
    /// The keys whose time has come.
    Due(DuePage),
    /// A part of the inventory.
    Inventory(InventoryPage),
    /// Its JSON, and its age.
    Handover(Option<(String, Duration)>),
    /// The handover is written. Says whether the log of waits can be used, if the database was asked that.
    HandedOver(Option<bool>),
    /// The long jobs, unless their table cannot be used.
    Jobs(Option<JobTable>),
    /// This owner can issue tickets now.
    Issuer(Issuer),
    /// A new series of tickets has begun.
    NextSeries {
        /// It issues them.
        issuer: Issuer,
        /// Whether the rows that were kept for the former series are deleted.
        has_deleted: bool,
    },
    /// What workers have declared.
    Declaration(Declaration),
    /// Those of the events that are done.
    Committed(HashSet<EventLocation>),
    /// A lock was not available, so nothing was changed. The job has to be done again.
    Locked(Option<Box<Job>>),
    /// The job is done, and has no result.
    Done,
    /// The tables need a newer program.
    Refused(Box<Fault>),
    /// Another process is the owner, or the connection was lost.
    NotOwner,
}

/// Does jobs on a connection of its own. So busy handlers cannot hold back the heartbeat, and the end of this
/// connection shows other processes that the owner is gone.
#[derive(Clone)]
pub struct Keeper {
    pool: Arc<dyn Pool>,
    /// The name of the consumer, for the log.
    consumer: Arc<str>,
    connection: Arc<Mutex<Option<Box<dyn Connection>>>>,
    outages: Arc<Mutex<Repeats>>,
}

impl Keeper {
    /// Makes a keeper, which connects at its first job.
    pub fn new(pool: impl Pool, consumer: &str) -> Self {
        Self { pool: Arc::new(pool), consumer: consumer.into(), connection: Arc::default(), outages: Arc::default() }
    }

    /// Returns a keeper with another connection.
    pub(crate) fn second(&self) -> Self {
        Self { connection: Arc::default(), ..self.clone() }
    }

    /// Creates what is missing in the database. Tries only once, so that a service learns at its start what is wrong.
    pub async fn prepare(&self, hint: &str) -> Result<(), Fault> {
        let reply = self.perform_once(&Job::Prepare).await.map_err(|cause| {
            Fault::new(DATABASE, "could not prepare the consumer's database").hint(hint).cause(cause)
        })?;
        if let Reply::Refused(fault) = reply { Err(*fault) } else { Ok(()) }
    }

    /// Lets the server end this owner's transactions if the process freezes. Never ends.
    pub fn guard(&self, owned: Owned) -> impl Future<Output = ()> + use<> {
        crate::database::watchdog::guard(self.pool.clone(), owned)
    }

    /// Does a job, and tries again for as long as the database is unavailable.
    pub async fn perform(self, job: Job) -> Result<Reply, Fault> {
        let mut pause = FIRST_PAUSE;
        loop {
            match self.perform_once(&job).await {
                Ok(Reply::Locked(_)) => return Ok(Reply::Locked(Some(Box::new(job)))),
                Ok(Reply::NotOwner) => return Ok(Reply::NotOwner),
                Ok(reply) => {
                    if self.outages.lock().await.is_over() {
                        tracing::info!(target: LOG, "the consumer's database is available again");
                    }
                    job.log_dead_letters(&self.consumer);
                    return Ok(reply);
                }
                Err(error) if error.is_temporary || error.state.as_deref() == Some(QUERY_CANCELED) => {
                    let code = DATABASE_UNAVAILABLE;
                    let error = error_text(&error);
                    if self.outages.lock().await.should_log(code, Instant::now()) {
                        tracing::warn!(target: LOG, %code, error, "the consumer's database is unavailable; retrying");
                    }
                }
                Err(cause) => {
                    return Err(Fault::new(DATABASE, "the database refused a statement of the consumer").cause(cause));
                }
            }
            sleep(pause).await;
            pause = (pause * 2).min(LONGEST_PAUSE);
        }
    }

    async fn perform_once(&self, job: &Job) -> Result<Reply, SqlError> {
        let performed = async {
            // After a failure, or if this future is dropped, the connection is closed. That ends its transaction.
            let open = self.connection.lock().await.take();
            let mut connection = match open {
                Some(connection) => connection,
                // After a crash or a failover, the database may lack effects that this process counts as committed.
                // Only the stored position is right then, and a new owner begins there.
                None if job.owned().is_some() && !matches!(job, Job::Release(_)) => return Ok(Reply::NotOwner),
                None => self.pool.dedicated().await?,
            };
            let reply = if job.only_reads() || matches!(job, Job::HoldCleanUp(_) | Job::ReleaseCleanUp) {
                perform(&mut *connection, job).await?
            } else {
                in_transaction(&mut *connection, job).await?
            };
            *self.connection.lock().await = Some(connection);
            Ok(reply)
        };
        timeout(TIMEOUT, performed).await.map_err(|_| SqlError::no_answer())?
    }
}

impl fmt::Debug for Keeper {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keeper").finish_non_exhaustive()
    }
}

impl Job {
    /// The reason is left out: a handler's error may contain values of the event.
    fn log_dead_letters(&self, consumer: &str) {
        let Self::Command(_, done) = self else { return };
        for (_, dead) in done.tries().into_iter().filter(|(_, tried)| tried.next.is_none()) {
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

    /// Returns the owner, if only the owner may do this.
    fn owned(&self) -> Option<Owned> {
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

    /// Returns whether it needs no transaction. What a former owner reads does no harm: none of its claims succeeds.
    fn only_reads(&self) -> bool {
        let is_load = matches!(self, Self::Command(_, Command::Load { .. }));
        is_load
            || matches!(
                self,
                Self::Look(_) | Self::JournalEnd(..) | Self::StoreFloor(_) | Self::Declaration(_) | Self::Check(..)
            )
    }
}

async fn in_transaction(tx: &mut dyn Connection, job: &Job) -> Result<Reply, SqlError> {
    let is_owner = match job.owned() {
        Some(owned) => owned.lock(tx, BEGIN).await?,
        None => tx.rows(BEGIN, &[]).await.map(|_| true)?,
    };
    let reply = if !is_owner {
        Reply::NotOwner
    } else if matches!(job, Job::Command(..)) {
        tx.rows(IMPATIENT, &[]).await?;
        match perform(tx, job).await {
            Err(error) if error.state.as_deref() == Some(LOCK_NOT_AVAILABLE) => {
                tx.rows("ROLLBACK TO unchanged", &[]).await.map(|_| Reply::Locked(None))?
            }
            reply => reply?,
        }
    } else {
        perform(tx, job).await?
    };
    tx.rows("COMMIT", &[]).await.map(|_| reply)
}

async fn perform(tx: &mut dyn Connection, job: &Job) -> Result<Reply, SqlError> {
    let done = |()| Reply::Done;
    match job {
        Job::Prepare => Ok(prepare(tx).await?.map_or(Reply::Done, |fault| Reply::Refused(Box::new(fault)))),
        Job::Look(name) => look(tx, name).await.map(Reply::Listing),
        Job::HoldCleanUp(stream) => {
            tx.rows(BEGIN, &[]).await?;
            if hold_clean_up(tx, stream).await? {
                return Ok(Reply::Done);
            }
            tx.rows("COMMIT", &[]).await.map(|_| Reply::Locked(None))
        }
        Job::ReleaseCleanUp => tx.rows("COMMIT", &[]).await.map(|_| Reply::Done),
        Job::Add { name, is_declared, stream, created, position } => {
            add(tx, name, stream, *created, *position, *is_declared).await.map(done)
        }
        Job::TakeOver { consumer, subjects, abandoned } => {
            take_over(tx, *consumer, subjects, *abandoned).await.map(Reply::Takeover)
        }
        Job::Open(owned, position) => owned.open(tx, *position).await.map(Reply::Opened),
        Job::Identify { owned, created, position, done: marks } => {
            owned.identify(tx, (*created, *position), marks).await.map(done)
        }
        Job::MoveTo(owned, created, position) => owned.move_to(tx, *created, *position).await.map(done),
        Job::StoreFloor(stream) => store_floor(tx, stream).await.map(Reply::StoreFloor),
        Job::JournalEnd(_, stream) => journal_end(tx, stream).await.map(Reply::JournalEnd),
        Job::Heartbeat { owned, from, to, keep, moved } => {
            owned.move_marks(tx, moved).await?;
            owned.heartbeat(tx, (*from, *to), keep).await.map(|()| Reply::Heartbeat(*to))
        }
        Job::Command(owned, Command::Store(events)) => owned.store(tx, events).await.map(|()| Reply::Stored),
        Job::Command(owned, Command::Postpone(number, _, tried)) => owned.postpone(tx, *number, tried).await.map(done),
        Job::Command(owned, Command::Load { keys, depth }) => owned.load(tx, keys, *depth).await.map(Reply::Loaded),
        Job::Command(owned, Command::RetryEarly(early_retry)) => owned.retry_early(tx, early_retry).await.map(done),
        Job::Command(owned, Command::Delete(number)) => owned.delete(tx, *number).await.map(done),
        Job::Command(owned, Command::Wake) => owned.wake_unserved(tx).await.map(done),
        Job::Due(owned, after) => owned.due(tx, *after).await.map(Reply::Due),
        Job::Inventory(owned, after) => owned.inventory(tx, after).await.map(Reply::Inventory),
        Job::ReadHandover(owned) => owned.handover(tx).await.map(Reply::Handover),
        Job::HandOver(owned, change) => owned.hand_over(tx, change).await.map(Reply::HandedOver),
        Job::SyncJobs(owned, changes) => owned.sync_jobs(tx, changes).await.map(Reply::Jobs),
        Job::ReportJobs(owned, reports) => owned.report_jobs(tx, reports).await.map(done),
        Job::Release(owned) => owned.release(tx).await.map(done),
        Job::Issue(owned, position) => {
            owned.register_dispatcher(tx).await?;
            owned.prepare_declaration(tx).await?;
            Issuer::begin(*owned, tx, *position).await.map(Reply::Issuer)
        }
        Job::NextSeries(issuer, former) => {
            let has_deleted = issuer.end_series(tx, former).await?;
            Ok(Reply::NextSeries { issuer: issuer.begin_series(tx).await?, has_deleted })
        }
        Job::Declaration(owned) => Ok(owned.declaration(tx).await?.map_or(Reply::NotOwner, Reply::Declaration)),
        Job::ChangeCoverage(owned, change) => {
            let moved_keys = Box::pin(owned.change_coverage(tx, change)).await?;
            let declaration = owned.declaration(tx).await?;
            Ok(declaration.map_or(Reply::NotOwner, |read| Reply::Declaration(Declaration { moved_keys, ..read })))
        }
        Job::Check(owned, events) => owned.committed(tx, events).await.map(Reply::Committed),
        Job::EndOthers { issuer, open, last } => issuer.end_others(tx, open, *last).await.map(done),
        Job::Report { owned, status, gap } => owned.report(tx, status, gap.as_deref()).await.map(done),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU32, Ordering::Relaxed};

    use futures_util::future::BoxFuture;
    use tracing::instrument::WithSubscriber;
    use tracing::{Metadata, span};

    use super::*;

    /// Does not answer three times, and then refuses.
    struct Unavailable(AtomicU32);

    impl Pool for Unavailable {
        fn dedicated(&self) -> BoxFuture<'_, Result<Box<dyn Connection>, SqlError>> {
            let error = if self.0.fetch_add(1, Relaxed) < 3 { SqlError::no_answer() } else { SqlError::unexpected() };
            Box::pin(async { Err(error) })
        }
    }

    struct Log(std::sync::mpsc::SyncSender<String>);

    impl tracing::Subscriber for Log {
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
        let looked = Keeper::new(Unavailable(AtomicU32::new(0)), "billing").perform(Job::Look("billing".to_owned()));
        assert!(looked.with_subscriber(Log(log)).await.is_err());
        let lines: Vec<_> = lines.try_iter().collect();
        assert!(matches!(&lines[..], [line] if line.contains("consumer-database-unavailable")), "{lines:?}");
    }
}
