//! Serves one consumer: waits as a standby, becomes its *owner* (the one process that dispatches its events), loads the
//! previous owner's state, dispatches events to workers, and finally releases the consumer.
//!
//! A [`Dispatcher`] runs the engine and acts as its executor: instead of calling handlers, it sends the events to
//! workers, which can be written in any language. [`transport`] receives the workers' requests from NATS and sends them
//! tasks. [`rules`] decides which worker gets an event, and what a response means. [`remote`] connects the two with the
//! clock and the database.
//!
//! The *engine* (the crate `waljet-engine`) reads the stream, keeps each aggregate's events in order, and stores the
//! consumer's position. An owner saves its rate limits and workers in a *handover* for the next one. *Long jobs* are
//! tasks that keep running after their owner has released the consumer.

#[cfg(test)]
mod cost;
mod earlier_events;
mod first_start;
mod former_owner;
mod hints;
mod known_handlers;
mod lookahead_scan;
#[cfg(any(test, feature = "fuzzing"))]
pub(crate) mod properties;
mod remote;
mod results;
pub(crate) mod rules;
mod size_limit;
mod transport;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use async_nats::Client;
use futures_util::future::BoxFuture;
use serde::Deserialize;
use tokio::sync::watch;
use tokio::time::timeout;
use waljet_engine::database::{Abandoned, Declaration, JobChanges, OwnerStatus};
use waljet_engine::db_writer::{DbJob, DbReply, DbWriter};
use waljet_engine::executor::OwnershipEnd;
use waljet_engine::lifecycle::Halt;
use waljet_engine::renewal::Owners;
use waljet_engine::rules::{DeclarationOrigin, Retries, SchedulerLimits};
use waljet_engine::service::{ConsumerService, StartPosition, stopped};
use waljet_engine::sql::Pool;
use waljet_event::Timestamp;
use waljet_event::headers::parse_commit_time;
use waljet_fault::Fault;
use waljet_postgres::{ConnectOptions, JournalTable};
use waljet_stream::Broker;

use self::first_start::{FirstStart, StartCheck};
pub use self::hints::{PAUSED_WITHOUT_START, UNSURE_TYPE_GAP, start_hint};
use self::remote::RemoteWorkers;
use self::rules::{Dispatch, InitialState, Stop};

/// The tolerated skew, in microseconds, between the clocks that timestamp events and stream messages.
const CLOCK_SKEW: i64 = 300_000_000;

/// How long a new consumer waits for the database of the outbox.
const JOURNAL_TIMEOUT: Duration = Duration::from_secs(3);

/// A consumer that workers have declared.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct DeclaredConsumer {
    /// The consumer's name.
    pub(crate) name: String,
    /// The NATS subject to which the consumer's workers send their requests.
    pub(crate) subject: String,
    /// The event types that the consumer gets.
    pub(crate) types: Types,
    /// The start times that some of the types had before a backfill moved them back.
    pub(crate) original_times: Types,
    /// When the consumer was first declared, in microseconds since 2000.
    pub(crate) declared_at: i64,
    /// The sequences that the streams had reached at that time, according to the relay checkpoints in this database.
    pub(crate) stream_marks: Vec<StreamMark>,
    /// The gaps (possible losses of events) that an operator has accepted.
    pub(crate) accepted_gaps: Vec<String>,
    /// The runs of `waljet replay` whose copies the consumer gets.
    pub(crate) replays: Vec<String>,
    /// Set if its workers have chosen no start, and that may matter.
    start_check: Option<StartCheck>,
    /// Changes with each pause, resumption and rewind.
    revision: String,
    /// Whether no dispatcher has read a stream for it yet.
    #[serde(skip)]
    pub(crate) is_new: bool,
}

impl DeclaredConsumer {
    /// Returns whether it must not get a position yet, because it may run old events that nobody has asked for.
    fn awaits_start(&self) -> bool {
        self.is_new && self.start_check.is_some()
    }

    /// Returns where a new consumer starts: shortly before the earliest start time of its types.
    fn start(&self) -> StartPosition {
        // `None` stands for all events and is the minimum, so one such type starts the consumer at the first message.
        let since = self.types.0.values().min().copied().flatten();
        since.map_or(StartPosition::First, |since| StartPosition::At(since.saturating_sub(CLOCK_SKEW)))
    }

    /// Adds to `stream_marks` the sequence that the stream had reached when a new consumer was declared, unless its own
    /// database knows that sequence. The source is the relay's journal (its index of published events). If the lookup
    /// fails, the mark stays unknown, and only the stream's own state can show that no event is lost.
    async fn load_marks_from_journal(&mut self, journal: ConnectOptions, stream: &str) {
        if !self.is_new || self.stream_marks.iter().any(|mark| mark.stream == stream) {
            return;
        }
        let journal = JournalTable::new(journal, "", None).read_only();
        let found = timeout(JOURNAL_TIMEOUT, journal.sequences_at(stream, Timestamp(self.declared_at))).await;
        let mark = |(created, sequence)| StreamMark { stream: stream.to_owned(), created, sequence };
        // A timeout and a failed query both add no mark.
        self.stream_marks.extend(found.into_iter().flatten().flatten().map(mark));
    }

    /// Returns when the consumer was first declared, and which sequence `stream` had reached then, if that is known.
    fn origin(&self, stream: &str) -> DeclarationOrigin {
        // After a restore, the consumer may have been declared anew, while its restored types start earlier. The stream
        // marks belong to the new declaration, so they do not apply to that earlier time.
        if let Some(&time) = self.types.0.values().flatten().min().filter(|since| **since < self.declared_at) {
            return DeclarationOrigin { time, mark: None };
        }
        let marks = self.stream_marks.iter().filter(|mark| mark.stream == stream);
        let mark = marks.filter_map(|mark| Some((parse_commit_time(&mark.created)?.0, mark.sequence))).max();
        DeclarationOrigin { time: self.declared_at, mark }
    }
}

/// Types and patterns, each with the time from which its events are delivered, in microseconds since 2000, or `None`
/// for all events.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
pub(crate) struct Types(pub BTreeMap<String, Option<i64>>);

impl Types {
    fn of(declaration: &Declaration) -> Self {
        let ranges = declaration.subscription.types.iter().map(|state| &state.range);
        Self(ranges.map(|range| (range.pattern.clone(), range.since)).collect())
    }

    /// Returns the types in `known` that are missing here, or that start later here.
    #[must_use]
    pub(crate) fn lacking(&self, known: &Self) -> Self {
        let lacking = known.0.iter().filter(|(pattern, since)| self.0.get(*pattern).is_none_or(|own| own > *since));
        Self(lacking.map(|(pattern, since)| (pattern.clone(), *since)).collect())
    }
}

/// A sequence that a stream had reached.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub(crate) struct StreamMark {
    stream: String,
    /// The stream's creation time, as NATS formats it.
    created: String,
    sequence: u64,
}

/// What this process does for a consumer. Updated each second while NATS and the database respond.
#[derive(Clone, Debug, Default)]
#[allow(clippy::large_enum_variant, reason = "a consumer has one")]
pub(crate) enum Role {
    /// This process is still querying the database or the stream.
    #[default]
    Starting,
    /// The consumer is new, and waits for its workers to choose a start. It has no owner.
    Paused,
    /// Another process is the owner.
    StandBy,
    /// This process is the owner, but cannot read the stream or reach the workers, for the given reason.
    Blocked(String),
    /// This process is the owner, and is dispatching events.
    Owner(OwnerStatus),
}

/// What is needed to serve a consumer.
#[derive(Debug)]
pub(crate) struct Dispatcher {
    /// The consumer, as it was last read.
    pub(crate) consumer: watch::Receiver<DeclaredConsumer>,
    /// Signals that a declaration in the consumer's database may have changed.
    pub(crate) changes: watch::Receiver<()>,
    /// The owners in that database whose leases are renewed together.
    pub(crate) owners: Owners,
    /// The work subjects from before restarts of the database. Workers that use them are told to declare again.
    pub(crate) former_subjects: Vec<String>,
    /// The connection to the workers.
    pub(crate) client: Client,
    /// The largest message that the NATS server accepts on this connection.
    pub(crate) max_payload: watch::Receiver<usize>,
    /// Access to the stream.
    pub(crate) broker: Broker,
    /// The database with the journal of the stream, if there may be one.
    pub(crate) journal: Option<ConnectOptions>,
    /// The maximum number of events that are moved into the database so that later events can start.
    pub(crate) max_moved_events: usize,
    /// How many bytes of events are kept in memory. `None` for the default.
    pub(crate) queued_bytes: Option<usize>,
    /// Whether a new consumer without a start is paused if it would run old events.
    pub(crate) checks_start: bool,
    /// Requests a graceful stop: open tasks finish, and then the consumer is released.
    pub(crate) stop: watch::Receiver<bool>,
    /// The reason for stopping. Dropped when the consumer is released, which is the signal that a handover waits for.
    pub(crate) stop_reason: watch::Receiver<Stop>,
    /// Receives each change of the role.
    pub(crate) role: watch::Sender<Role>,
}

impl Dispatcher {
    /// Waits as a standby, and then serves the consumer until this process stops or loses the ownership.
    ///
    /// # Errors
    ///
    /// The consumer cannot continue. A gap is recorded in the database, so that an operator can accept it.
    pub(crate) fn run(self, database: impl Pool) -> BoxFuture<'static, Result<(), Fault>> {
        Box::pin(async move {
            if self.consumer.borrow().awaits_start() {
                let Self { broker, client, role, .. } = &self;
                let (consumer, may_pause) = (self.consumer.clone(), self.checks_start);
                let first_start = FirstStart { consumer, may_pause, database: &database, broker, client, role };
                let mut stop = self.stop.clone();
                tokio::select! {
                    waited = Box::pin(first_start.wait()) => waited?,
                    () = stopped(&mut stop) => return Ok(()),
                }
            }
            let db_writer = DbWriter::new(database, &self.consumer.borrow().name);
            Box::pin(self.serve(db_writer)).await
        })
    }

    async fn serve(self, db_writer: DbWriter) -> Result<(), Fault> {
        let Self {
            consumer: latest_declaration,
            changes,
            owners,
            former_subjects,
            client,
            max_payload,
            broker,
            journal,
            max_moved_events,
            queued_bytes,
            checks_start: _,
            mut stop,
            stop_reason,
            role,
        } = self;
        let mut consumer = latest_declaration.borrow().clone();
        if let Some(journal) = journal {
            Box::pin(consumer.load_marks_from_journal(journal, &broker.stream)).await;
        }
        let default_limits = SchedulerLimits::new(usize::MAX, Retries::default());
        let mut service = ConsumerService {
            start: consumer.start(),
            origin: Some(consumer.origin(&broker.stream)),
            name: consumer.name,
            limits: SchedulerLimits {
                queued_bytes: queued_bytes.unwrap_or(default_limits.queued_bytes),
                ..default_limits
            },
            abandoned: Abandoned::All,
            replays: consumer.replays,
            accepted: consumer.accepted_gaps,
            hints: hints::for_operator,
            keeper: db_writer,
            broker,
            stop: stop.clone(),
        };
        let (ownership, takeover) = tokio::select! {
            takeover = service.stand_by(true, || drop(role.send_replace(Role::StandBy))) => takeover?,
            () = stopped(&mut stop) => return Ok(()),
        };
        role.send_replace(Role::Starting);
        let owned = takeover.owned;
        let db_writer = service.keeper.clone();
        // Set after a graceful stop: the state to save for the next owner, and the long jobs that still run.
        let mut drained = None;
        let ended = async {
            let Some((takeover, mut lanes)) = service.open(takeover).await? else { return Ok(OwnershipEnd::TakenOver) };
            // A database job has another reply than the expected one only if this process has lost the ownership.
            // The issuer creates the tickets (fencing tokens) that workers need in order to commit.
            let DbReply::Issuer(issuer) = db_writer.clone().perform(DbJob::Issue(owned, takeover.position)).await?
            else {
                return Ok(OwnershipEnd::TakenOver);
            };
            let DbReply::Declaration(declaration) = db_writer.clone().perform(DbJob::Declaration(owned)).await? else {
                return Ok(OwnershipEnd::TakenOver);
            };
            // The database may have been restored while this process was a standby. If it lacks types that the
            // supervisor last read, give up the ownership, so that the supervisor writes them back first.
            if !Types::of(&declaration).lacking(&latest_declaration.borrow().types).0.is_empty() {
                return Ok(OwnershipEnd::TakenOver);
            }
            if let Some(halt) = previous_halt_at_unsure_type(&service.name, &declaration) {
                return Err(halt);
            }
            let DbReply::Handover(handover) = db_writer.clone().perform(DbJob::ReadHandover(owned)).await? else {
                return Ok(OwnershipEnd::TakenOver);
            };
            // An unreadable handover is ignored. That loses only the pauses in it.
            let handover = handover.and_then(|(json, age)| Some((serde_json::from_str(&json).ok()?, age)));
            let DbReply::Jobs(table) = db_writer.clone().perform(DbJob::SyncJobs(owned, JobChanges::default())).await?
            else {
                return Ok(OwnershipEnd::TakenOver);
            };
            let (jobs, now) = (table.unwrap_or_default().jobs, ownership.since.elapsed());
            let previous_gap = declaration.gap.clone();
            let initial_state =
                InitialState { declaration, handover, jobs, owner_lock: issuer.token, max_moved_events, now };
            let transport =
                transport::WorkerTransport::open(client, (consumer.subject, former_subjects), issuer, max_payload)
                    .await?;
            let mut workers = RemoteWorkers::new(
                transport,
                Dispatch::new(&mut lanes, initial_state),
                Arc::clone(&ownership),
                (&service, takeover.created, previous_gap),
                (latest_declaration.clone(), changes, stop_reason.clone()),
                role,
                results::ResultLog::new(service.name.clone()),
            );
            owners.add(&ownership);
            match service.own(ownership, &takeover, lanes, &mut workers).await? {
                OwnershipEnd::UnsureType(declared) => Err(hints::unsure_type(&service.name, &declared)),
                OwnershipEnd::Stopped => {
                    drained = Some(workers.release());
                    Ok(OwnershipEnd::Stopped)
                }
                end => Ok(end),
            }
        };
        let ended: Result<OwnershipEnd, Halt> = ended.await;
        let gap = ended.as_ref().err().and_then(|halt| halt.gap.clone());
        let (handover, long_jobs) = drained.unzip();
        let report = DbJob::Report { owned, status: OwnerStatus::default(), gap };
        service.release(handover.into_iter().chain([report, DbJob::Release(owned)])).await;
        // Dropping this receiver tells the supervisor that the consumer is released.
        drop(stop_reason);
        if let Some((jobs, transport)) = long_jobs {
            Box::pin(former_owner::report_jobs(jobs, transport, db_writer)).await?;
        }
        ended.map(drop).map_err(|halt| halt.fault)
    }
}

/// Returns the error with which the previous owner stopped, if the cause is a type that is still *unsure*: a restore
/// may have lost an earlier declaration of it.
///
/// The new owner then stops at once. Reading on to the event that caused the stop would take seconds, in which the
/// consumer would look healthy.
fn previous_halt_at_unsure_type(consumer: &str, declaration: &Declaration) -> Option<Halt> {
    let unsure = declaration.subscription.types.iter().filter(|state| state.is_unsure);
    unsure.map(|state| hints::unsure_type(consumer, &state.range)).find(|halt| halt.gap == declaration.gap)
}
