//! The builder of a consumer: its settings, and how it starts.
//!
//! `Consumer::begin` validates the settings. With subjects, it then spawns the engine, which reads the stream in this
//! process. With event types, it declares the consumer and spawns a *worker*, which gets its events from a dispatcher.

mod check;
mod limits;
#[cfg(test)]
#[cfg(feature = "tokio-postgres")]
mod options_tests;

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::Instant;
use waljet_engine::database::Abandoned;
use waljet_engine::db_writer::DbWriter;
use waljet_engine::protocol::HandlerSpec;
use waljet_engine::rules::{Retries, SchedulerLimits};
use waljet_engine::service::{ConsumerService, StartPosition, stopped};
use waljet_engine::sql::Pool;
use waljet_fault::Fault;
use waljet_stream::{Broker, Requests};

use self::limits::HandlerLimits;
use super::claim::ClaimLog;
use super::delivery::Delivery;
use super::events::Events;
use super::nats::Nats;
use super::process::Handlers;
use super::worker::declaration::Declarer;
use super::worker::team::{Member, Team};
use super::worker::{Worker, WorkerOptions};
use super::{hints, local};
use crate::error::{Error, SETTINGS};

/// How many events are processed at the same time unless the service says otherwise.
const DEFAULT_LANES: usize = 16;
/// The maximum number of events that are processed at the same time. Each needs a database connection.
const MAX_LANES: usize = 1000;

/// The task that fills the queue of events.
type Engine = JoinHandle<Result<(), Fault>>;

/// Connects to the server that has the stream. `pool` leads to the database in which the events have their effects.
///
/// # Errors
///
/// The server cannot be reached, or rejects the login.
pub async fn connect<P: Pool + Clone>(nats: impl Into<Nats>, pool: P) -> Result<Consumer<P>, Error> {
    Ok(Consumer::new(nats.into().connect().await?, pool))
}

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// A call that is cancelled may have had its effect, so this outlasts the usual timeouts of providers and their clients.
const DEFAULT_CALL_TIMEOUT: Duration = Duration::from_secs(300);

/// A consumer that is being set up. It begins with [`run`](Self::run), [`run_batches`](Self::run_batches),
/// [`call`](Self::call) or [`events`](Self::events).
#[must_use = "it begins with `run`, `run_batches`, `call` or `events`"]
pub struct Consumer<P> {
    requests: Requests,
    pool: P,
    timeout: Option<Duration>,
    /// Whether the handler is that of `call`, which runs without a transaction.
    is_call: bool,
    name: String,
    stream: Option<String>,
    subjects: Vec<String>,
    /// The event types of a worker. Empty for a consumer that reads the stream itself.
    types: Vec<String>,
    batch: Option<usize>,
    group: Option<usize>,
    has_inbox: bool,
    max_silence: Option<Duration>,
    /// In a box, because each future of a running consumer has copies of this structure.
    handler_limits: Box<HandlerLimits>,
    is_fair: bool,
    attempts: Option<u32>,
    /// The link to the other handlers of the same worker.
    team: Team,
    claims: Arc<ClaimLog>,
    limits: SchedulerLimits,
    /// Where a new consumer begins, if the service has said so.
    start: Option<StartPosition>,
    /// Whether the types of this handler also get the events from before their declaration.
    starts_at_first: bool,
    /// Becomes true when the database knows the consumer and its types. All handlers of a worker share it.
    is_declared: watch::Sender<bool>,
    replays: Vec<String>,
    /// The ids of the accepted gaps: losses of events after which the consumer continues.
    accepted: Vec<String>,
    stop: Option<BoxFuture<'static, ()>>,
}

impl<P> Consumer<P> {
    fn time_limit(&self) -> Duration {
        self.timeout.unwrap_or(if self.is_call { DEFAULT_CALL_TIMEOUT } else { DEFAULT_TIMEOUT })
    }
}

impl<P> fmt::Debug for Consumer<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer").field("name", &self.name).field("subjects", &self.subjects).finish_non_exhaustive()
    }
}

impl<P: Pool + Clone> Consumer<P> {
    fn new(requests: Requests, pool: P) -> Self {
        Self {
            requests,
            pool,
            timeout: None,
            is_call: false,
            name: String::new(),
            stream: None,
            subjects: Vec::new(),
            types: Vec::new(),
            batch: None,
            group: None,
            has_inbox: false,
            max_silence: None,
            handler_limits: Box::default(),
            is_fair: false,
            attempts: None,
            team: Team::new(),
            claims: Arc::new(ClaimLog::new(Instant::now())),
            limits: SchedulerLimits::new(DEFAULT_LANES, Retries::default()),
            start: None,
            starts_at_first: false,
            is_declared: watch::Sender::new(false),
            replays: Vec::new(),
            accepted: Vec::new(),
            stop: None,
        }
    }

    /// Names the consumer. Its position in the stream is kept in the database under this name. Of all processes with
    /// the same name, one works and the others stand by.
    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Sets which events are read, such as `outbox.order.>`. Call it again for more subjects.
    ///
    /// A subject that is added later applies from the consumer's current position on.
    pub fn subject(mut self, subject: impl Into<String>) -> Self {
        self.subjects.push(subject.into());
        self
    }

    /// Makes this process one of the [workers](crate#many-processes) of `waljet dispatch`, for events of this type,
    /// such as `order.created` or `order.*`. Call it again for more types.
    ///
    /// The dispatcher reads the stream then, so `subject`, `replay` and `accept_gap` cannot be set.
    pub fn worker_for(mut self, event_type: impl Into<String>) -> Self {
        self.types.push(event_type.into());
        self
    }

    /// Returns an additional handler of this [worker](Self::worker_for), for events of another type.
    ///
    /// It has its own types, [`timeout`](Self::timeout) and limits, such as [`rate`](Self::rate). It begins with its own
    /// `run`, `run_batches`, `call` or `events`. All other settings are those of the first handler, and all handlers
    /// share its concurrency (`lanes`). The worker starts when all have begun, and stops if one is dropped.
    ///
    /// ```no_run
    /// # async fn send_mail(key: &str) -> anyhow::Result<()> { Ok(()) }
    /// # async fn example(consumer: waljet_consumer::Consumer<sqlx::PgPool>) -> anyhow::Result<()> {
    /// let orders = consumer.named("shop").worker_for("order.*");
    /// let users = orders.another_handler("user.created").timeout(std::time::Duration::from_secs(5));
    /// tokio::try_join!(
    ///     orders.run(async |tx, event| {
    ///         let insert = sqlx::query("INSERT INTO invoice (event_id) VALUES ($1)");
    ///         insert.bind(event.id()).execute(&mut **tx).await.map(drop)
    ///     }),
    ///     users.call(async |event| send_mail(event.original_id()).await, async |_, _, ()| anyhow::Ok(())),
    /// )?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// If several handlers match an event, one without a `*` in its types gets it. Among equals, the first handler
    /// does, and then the one that has begun earlier.
    pub fn another_handler(&self, event_type: impl Into<String>) -> Self {
        let team = self.team.invite();
        let claims = self.claims.clone();
        let is_declared = self.is_declared.clone();
        Self { team, claims, is_declared, timeout: self.timeout, ..Self::new(self.requests.clone(), self.pool.clone()) }
            .worker_for(event_type)
    }

    /// Lets up to `size` events of a [worker](Self::worker_for) share a transaction of `run`, at most 1,000. The handler
    /// is still called for one event at a time. See [groups](crate#groups) for when that helps.
    pub fn group(mut self, size: usize) -> Self {
        self.group = Some(size);
        self
    }

    /// Sets for how long a [worker](Self::worker_for) keeps its events while its process is blocked or frozen: from
    /// 6 s, which is the default, to an hour. The events of a worker that has died wait just as long.
    pub fn max_silence(mut self, time: Duration) -> Self {
        self.max_silence = Some(time);
        self
    }

    /// Lets a [worker](Self::worker_for) also store the [original id](crate::Event::original_id) of each event, with
    /// its effect. An event whose id is known does not reach the handler, so it has no second effect after a catch-up,
    /// a replay or a rewind. The SQL function `waljet.forget` deletes old ids.
    pub fn inbox(mut self) -> Self {
        self.has_inbox = true;
        self
    }

    /// Names the stream. Without it, the one stream that has the subject is used. A worker then gets the events of the
    /// dispatcher's `nats.stream`, so it needs this for the events of another service.
    pub fn stream(mut self, stream: impl Into<String>) -> Self {
        self.stream = Some(stream.into());
        self
    }

    /// Sets the concurrency: how many events are processed at the same time, each of a different aggregate. The default
    /// is 16. Each *lane* needs a connection of the pool, and the consumer keeps one more for itself. A batch or a
    /// group takes one lane.
    pub fn lanes(mut self, lanes: usize) -> Self {
        self.limits.lanes = lanes;
        self
    }

    /// Begins with events that are stored from now on. Without it, a new consumer begins with the oldest event of the
    /// stream.
    ///
    /// This has no effect on a consumer that the database already knows.
    pub fn only_new(mut self) -> Self {
        self.start = Some(StartPosition::New);
        self
    }

    /// Begins with the oldest event of the stream, which is the default. Without this, the dispatcher pauses a new
    /// [worker](Self::worker_for) that joins older consumers, if it would for example mail all past customers.
    pub fn with_old_events(mut self) -> Self {
        self.start = Some(StartPosition::First);
        self
    }

    /// Lets this handler of a [worker](Self::worker_for) also get the events that were published before its types were
    /// first declared, if the stream still has them. So it does not matter whether a release starts its publishers or
    /// its workers first.
    pub fn start_at_first(mut self) -> Self {
        self.starts_at_first = true;
        self
    }

    /// Returns a future that is ready when the database knows the consumer and its types.
    ///
    /// Without [`start_at_first`](Self::start_at_first), a new type counts only for the events that are committed after
    /// that. A program that also publishes can wait for it, while the consumer runs:
    ///
    /// ```no_run
    /// # async fn serve_requests() -> anyhow::Result<()> { Ok(()) }
    /// # async fn example(consumer: waljet_consumer::Consumer<sqlx::PgPool>) -> anyhow::Result<()> {
    /// let worker = consumer.named("billing").worker_for("order.*");
    /// let declared = worker.declared();
    /// let billing = tokio::spawn(worker.run(async |tx, event| anyhow::Ok(())));
    /// declared.await?;
    /// serve_requests().await
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The consumer has ended before that. Its own result says why.
    pub fn declared(&self) -> impl Future<Output = Result<(), Error>> + Send + use<P> {
        let mut is_declared = self.is_declared.subscribe();
        async move {
            is_declared.wait_for(|is_declared| *is_declared).await.map(drop).map_err(|_| {
                let hint = "the result of its `run`, `run_batches`, `call` or `events` says why";
                Fault::new(SETTINGS, "the consumer has ended before it was declared").hint(hint).into()
            })
        }
    }

    /// Sets how long a failing event is retried quickly, with pauses of at most 10 s. The default is 30 s. After that,
    /// the pauses begin with this same duration, and double each time.
    pub fn waits_after(mut self, time: Duration) -> Self {
        self.limits.retries.quick_for = time;
        self
    }

    /// Sets how long a handler of `run` or `call` may take. The default is 30 s for `run`, and five minutes for `call`.
    /// Then it is cancelled, its connection is closed, and the event is stored and tried again later.
    pub fn timeout(mut self, time: Duration) -> Self {
        self.timeout = Some(time);
        self
    }

    /// Sets after how many attempts an event is a dead letter. Without [`backoff`](Self::backoff), the pauses between 6
    /// attempts add up to only 3 seconds.
    ///
    /// Without this and [`retry_for`](Self::retry_for), a [worker](Self::worker_for) tries an event for 3 days. A
    /// consumer without a dispatcher makes 15 attempts, which take about half an hour.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.attempts = Some(attempts);
        self
    }

    /// Sets for how long a failing event is tried before it is a dead letter, at most a year. The pauses between its
    /// attempts are then at most 5 minutes. If [`attempts`](Self::attempts) is set too, the limit that is reached first
    /// applies.
    pub fn retry_for(mut self, time: Duration) -> Self {
        self.limits.retries.retry_for = Some(time);
        self
    }

    /// Processes the copies that this run of `waljet replay` has made, as events of their own. All other copies are
    /// ignored.
    pub fn replay(mut self, run: impl Into<String>) -> Self {
        self.replays.push(run.into());
        self
    }

    /// Continues after a gap, that is, although the stream has lost events. The error that reports the gap has its id;
    /// any other gap still ends the consumer.
    pub fn accept_gap(mut self, id: impl Into<String>) -> Self {
        self.accepted.push(id.into());
        self
    }

    /// Stops when this future is ready: events that are being processed are finished, no others begin, and another
    /// process can take over at once.
    ///
    /// ```no_run
    /// # async fn example(consumer: waljet_consumer::Consumer<sqlx::PgPool>) {
    /// let consumer = consumer.stop_when(async { _ = tokio::signal::ctrl_c().await });
    /// # }
    /// ```
    pub fn stop_when(mut self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        self.stop = Some(Box::pin(stop));
        self
    }

    /// Asks the dispatcher for tasks of up to `size` events.
    pub(crate) fn with_batches(mut self, size: usize) -> Self {
        self.batch = Some(size);
        self
    }

    /// Marks the handler as one without a transaction.
    pub(crate) fn for_call(mut self) -> Self {
        self.is_call = true;
        self
    }

    pub(crate) fn handlers(&self) -> Handlers<P> {
        Handlers::new(self.pool.clone(), self.time_limit(), self.group.is_some(), self.claims.clone())
    }

    /// Returns the events, for services that open their own transactions.
    ///
    /// ```no_run
    /// # use sqlx::PgPool;
    /// # use waljet_consumer::{Consumer, Delivery, Event};
    /// # async fn bill(tx: &mut sqlx::PgConnection, event: &Event) -> anyhow::Result<()> { Ok(()) }
    /// async fn process(pool: &PgPool, event: &mut Delivery) -> anyhow::Result<()> {
    ///     let mut tx = pool.begin().await?;
    ///     if event.begin(&mut tx).await? {
    ///         bill(&mut tx, event).await?;
    ///     }
    ///     Ok(tx.commit().await?)
    /// }
    ///
    /// # async fn example(consumer: Consumer<PgPool>, pool: PgPool) -> anyhow::Result<()> {
    /// let mut events = consumer.events().await?;
    /// while let Some(mut event) = events.next().await? {
    ///     match process(&pool, &mut event).await {
    ///         Ok(()) => event.done(), // only after the commit
    ///         Err(error) => event.failed(error),
    ///     }
    /// }
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// To process several at once, give each to a task of its own, with a connection of its own.
    ///
    /// # Errors
    ///
    /// A setting is missing, the stream does not exist, or the database denies a needed privilege. A worker waits here
    /// for a database that is unavailable.
    pub async fn events(self) -> Result<Events, Error> {
        if self.group.is_some() {
            let wrong = "`group` does not work with `run_batches`, `call` or `events`, expected `run`";
            return Err(Fault::new(SETTINGS, wrong).into());
        }
        self.begin().await
    }

    /// Validates the settings, and starts the engine or the worker. Unlike [`Self::events`], it allows groups.
    pub(crate) async fn begin(self) -> Result<Events, Error> {
        self.check()?;
        if let Some(warning) = self.warning() {
            tracing::warn!("{warning}");
        }
        // Only the first handler knows the worker's concurrency, so the others size their queues for the maximum.
        // Unused capacity takes no memory.
        let lanes = if self.team.is_first() { self.limits.lanes } else { MAX_LANES };
        if let Some(pool) = self.pool.capacity().filter(|pool| self.team.is_first() && *pool < lanes) {
            let hint = "each lane needs a connection: make the pool larger, or `.lanes(…)` smaller";
            tracing::warn!(pool, lanes, hint, "the pool has fewer connections than the consumer's concurrency");
        }
        let (deliveries, receiver) = mpsc::channel(lanes);
        if !self.types.is_empty() {
            return Ok(Events { deliveries: receiver, engine: self.start_worker(deliveries).await? });
        }
        let mut stop = stop_flag(self.stop);
        let mut subjects = self.subjects;
        if subjects.is_empty() {
            subjects.push(">".to_owned());
        }
        let broker = Broker::find(self.requests, self.stream, subjects).await?;
        let keeper = DbWriter::new(self.pool, &self.name);
        if !local::prepare(&keeper, &mut stop).await? {
            return Ok(Events { deliveries: receiver, engine: None });
        }
        let retries = self.limits.retries;
        // With only `retry_for` set, time alone limits the retries.
        let attempts = self.attempts.unwrap_or(if retries.retry_for.is_some() { u32::MAX } else { retries.attempts });
        let service = ConsumerService {
            name: self.name,
            limits: SchedulerLimits { retries: Retries { attempts, ..retries }, ..self.limits },
            start: self.start.unwrap_or(StartPosition::First),
            origin: None,
            abandoned: Abandoned::Old,
            replays: self.replays,
            accepted: self.accepted,
            hints: hints::for_service,
            keeper,
            broker,
            stop,
        };
        Ok(Events {
            deliveries: receiver,
            engine: Some(tokio::spawn(local::run(service, deliveries, self.is_declared))),
        })
    }

    /// Declares the consumer, and returns the task that runs the worker. There is none for an additional handler, or if
    /// the service has stopped.
    async fn start_worker(self, deliveries: mpsc::Sender<Delivery>) -> Result<Option<Engine>, Fault> {
        // A long timeout makes each call a long job, which holds up neither the position nor a handover.
        let timeout = if self.is_call { self.time_limit().max(DEFAULT_CALL_TIMEOUT) } else { self.time_limit() };
        let timeout_ms = Some((timeout.as_millis() as u64).max(1));
        let handler = HandlerSpec {
            types: self.types,
            timeout_ms,
            batch: Some(self.batch.unwrap_or(1)),
            group: self.group,
            ..self.handler_limits.read()?
        };
        let member = Member { handler, deliveries, starts_at_first: self.starts_at_first };
        // An additional handler hands itself to the first one, which collects all handlers and runs the worker.
        let Some(mut members) = self.team.join(member).await? else { return Ok(None) };
        members.iter_mut().for_each(|member| member.inherit(self.limits.retries));
        let mut types: Vec<String> = Vec::new();
        let mut first_types: Vec<String> = Vec::new();
        for member in &members {
            types.extend_from_slice(&member.handler.types);
            if member.starts_at_first {
                first_types.extend_from_slice(&member.handler.types);
            }
        }
        let declarer = Declarer {
            pool: Arc::new(self.pool),
            name: self.name,
            types,
            first_types,
            start: self.start.map_or("", |start| if start == StartPosition::New { "new" } else { "first" }),
            stream: self.stream,
            attempts: self.attempts.unwrap_or(self.limits.retries.attempts),
        };
        let concurrency = self.limits.lanes;
        let has_inbox = self.has_inbox;
        let max_silence = self.max_silence;
        let attempts = self.attempts;
        let retry_for = self.limits.retries.retry_for;
        let is_fair = self.is_fair;
        let options = WorkerOptions { members, concurrency, has_inbox, max_silence, attempts, retry_for, is_fair };
        let mut stop = stop_flag(self.stop);
        let worker = tokio::select! {
            worker = Worker::declare(self.requests.client().clone(), declarer, options) => worker?,
            () = stopped(&mut stop) => return Ok(None),
        };
        self.is_declared.send_replace(true);
        Ok(Some(tokio::spawn(worker.run(stop))))
    }
}

/// Returns a flag that becomes true when the future completes. Without a future, it stays false.
fn stop_flag(stop_signal: Option<BoxFuture<'static, ()>>) -> watch::Receiver<bool> {
    let (stop, stopped) = watch::channel(false);
    if let Some(stop_signal) = stop_signal {
        tokio::spawn(async move {
            tokio::select! {
                () = stop_signal => drop(stop.send(true)),
                () = stop.closed() => {}
            }
        });
    }
    stopped
}
