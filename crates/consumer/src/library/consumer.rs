//! How a consumer is set up.

use std::fmt;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use waljet_fault::Fault;
use waljet_stream::{Broker, Requests};

use super::events::Events;
use super::nats::Nats;
use super::process::Handlers;
use super::worker::{Declarer, TaskOptions, Worker};
use super::{hints, local};
use crate::error::{Error, SETTINGS};
use crate::owner::database::Abandoned;
use crate::owner::keeper::Keeper;
use crate::owner::rules::{Limits, Retries};
use crate::owner::service::{Service, Start};
use crate::protocol::MOST;
use crate::sql::Pool;

/// The most events that are processed at the same time. Each needs a connection to the database.
const MOST_LANES: usize = 1000;
/// The longest time limit of a handler.
const LONGEST_TIMEOUT: Duration = Duration::from_secs(86_400);
/// The longest name of a consumer, in bytes.
const LONGEST_NAME: usize = 200;

/// Connects to the server that has the stream. `pool` leads to the database in which the events have their effects.
///
/// # Errors
///
/// The server cannot be reached, or refuses the login.
pub async fn connect<P: Pool + Clone>(nats: impl Into<Nats>, pool: P) -> Result<Consumer<P>, Error> {
    let requests = nats.into().connect().await?;
    let retries = Retries::default();
    Ok(Consumer {
        requests,
        pool,
        timeout: retries.in_memory,
        name: String::new(),
        stream: None,
        subjects: Vec::new(),
        types: Vec::new(),
        batch: None,
        has_inbox: false,
        limits: Limits::new(16, retries),
        only_new: false,
        replays: Vec::new(),
        accepted: Vec::new(),
        stop: None,
    })
}

/// A consumer that is being set up. It begins with [`run`](Self::run), [`run_batches`](Self::run_batches),
/// [`call`](Self::call) or [`events`](Self::events).
#[must_use = "it begins with `run`, `run_batches`, `call` or `events`"]
pub struct Consumer<P> {
    requests: Requests,
    pool: P,
    timeout: Duration,
    name: String,
    stream: Option<String>,
    subjects: Vec<String>,
    types: Vec<String>,
    batch: Option<usize>,
    has_inbox: bool,
    limits: Limits,
    only_new: bool,
    replays: Vec<String>,
    accepted: Vec<String>,
    stop: Option<BoxFuture<'static, ()>>,
}

impl<P> fmt::Debug for Consumer<P> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer").field("name", &self.name).field("subjects", &self.subjects).finish_non_exhaustive()
    }
}

impl<P: Pool + Clone> Consumer<P> {
    /// Names the consumer. Its position in the stream is kept in the database under this name. Of all processes with
    /// the same name, one works and the others stand by.
    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Sets which events are read, such as `outbox.order.>`. Call it again for more subjects.
    ///
    /// A subject that is added later counts from the consumer's position on.
    pub fn subject(mut self, subject: impl Into<String>) -> Self {
        self.subjects.push(subject.into());
        self
    }

    /// Makes this process one of the [workers](crate#many-processes) of `waljet dispatch`, for events of this type,
    /// such as `order.created` or `order.*`. Call it again for more types.
    ///
    /// The dispatcher reads the stream then, so `subject`, `stream`, `replay` and `accept_gap` cannot be set.
    pub fn worker_for(mut self, event_type: impl Into<String>) -> Self {
        self.types.push(event_type.into());
        self
    }

    /// Lets a [worker](Self::worker_for) also store the [original id](crate::Event::original_id) of each event, with
    /// its effect. An event whose id is known does not reach the handler, so it has no second effect after a catch-up,
    /// a replay or a rewind. The SQL function `waljet.forget` deletes old ids.
    ///
    /// With [`call`](Self::call), this protects only what is stored: the provider is called before the id is checked.
    pub fn inbox(mut self) -> Self {
        self.has_inbox = true;
        self
    }

    /// Names the stream. Without it, the one stream that has the subject is used.
    pub fn stream(mut self, stream: impl Into<String>) -> Self {
        self.stream = Some(stream.into());
        self
    }

    /// Sets how many events are processed at the same time, each of another aggregate. 16 unless set. Each needs a
    /// connection of the pool, and the consumer keeps one more for itself. A batch takes one lane.
    pub fn lanes(mut self, lanes: usize) -> Self {
        self.limits.lanes = lanes;
        self
    }

    /// Begins with events that are stored from now on. Without it, a new consumer begins with the oldest event of the
    /// stream.
    ///
    /// It has no meaning for a consumer that the database knows.
    pub fn only_new(mut self) -> Self {
        self.only_new = true;
        self
    }

    /// Sets how long a failing event is tried in memory, 30 s unless set. Then it is stored in the database, and tried
    /// again from there after pauses that begin with the same time and double.
    pub fn waits_after(mut self, time: Duration) -> Self {
        self.limits.retries.in_memory = time;
        self
    }

    /// Sets how long a handler of `run` or `call` may take, 30 s unless set. Then it is cancelled, and the event is
    /// stored and tried again later.
    pub fn timeout(mut self, time: Duration) -> Self {
        self.timeout = time;
        self
    }

    /// Sets after how many attempts an event is a dead letter, 15 unless set: about half an hour.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.limits.retries.attempts = attempts;
        self
    }

    /// Processes the copies that this run of `waljet replay` has made, as events of their own. All other copies are
    /// ignored.
    pub fn replay(mut self, run: impl Into<String>) -> Self {
        self.replays.push(run.into());
        self
    }

    /// Continues after a gap. The error that reports the gap has its id; any other gap still ends the consumer.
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

    /// Asks the dispatcher for up to so many events in a task.
    pub(crate) fn with_batches(mut self, size: usize) -> Self {
        self.batch = Some(size);
        self
    }

    pub(crate) fn handlers(&self) -> Handlers<P> {
        Handlers::new(self.pool.clone(), self.timeout)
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
    /// A setting is missing, there is no such stream, or the database refuses what the crate needs.
    pub async fn events(self) -> Result<Events, Error> {
        self.check()?;
        let (deliveries, receiver) = mpsc::channel(self.limits.lanes);
        let stop = listen(self.stop);
        if !self.types.is_empty() {
            let (name, types, only_new, attempts) =
                (self.name, self.types, self.only_new, self.limits.retries.attempts);
            let declarer = Declarer { pool: Arc::new(self.pool), name, types, only_new, attempts };
            let options =
                TaskOptions { limit: self.timeout, batch: self.batch.unwrap_or(1), has_inbox: self.has_inbox };
            let worker = Worker::declare(self.requests.client().clone(), declarer, options).await?;
            let engine = tokio::spawn(worker.run(deliveries, stop).map(Ok));
            return Ok(Events { deliveries: receiver, engine: Some(engine) });
        }
        let mut subjects = self.subjects;
        if subjects.is_empty() {
            subjects.push(">".to_owned());
        }
        let broker = Broker::find(self.requests, self.stream, subjects).await?;
        let keeper = Keeper::new(self.pool);
        keeper.prepare(hints::PREPARE).await?;
        let service = Service {
            name: self.name,
            limits: self.limits,
            start: if self.only_new { Start::New } else { Start::First },
            origin: None,
            abandoned: Abandoned::Old,
            replays: self.replays,
            accepted: self.accepted,
            hints: hints::for_service,
            keeper,
            broker,
            stop,
        };
        Ok(Events { deliveries: receiver, engine: Some(tokio::spawn(local::run(service, deliveries))) })
    }

    fn check(&self) -> Result<(), Fault> {
        let name = self.name.len();
        let names_stream = !self.subjects.is_empty() || self.stream.is_some();
        let reads_stream = names_stream || !self.replays.is_empty() || !self.accepted.is_empty();
        let wrong = if name == 0 || name > LONGEST_NAME || self.name.contains('\0') {
            format!("the consumer's name has {name} bytes, expected 1 to {LONGEST_NAME}, such as `.named(\"billing\")`")
        } else if reads_stream && !self.types.is_empty() {
            "a worker does not read the stream, expected none of `subject`, `stream`, `replay`, `accept_gap`".to_owned()
        } else if self.types.is_empty() && (self.batch.is_some() || self.has_inbox) {
            "only a worker has `run_batches` and `inbox`, expected for example `.worker_for(\"order.*\")`".to_owned()
        } else if let Some(size) = self.batch.filter(|size| !(1..=MOST).contains(size)) {
            format!("the size of `run_batches` is {size}, expected 1 to {MOST}")
        } else if !names_stream && self.types.is_empty() {
            "neither a subject nor a stream is set, expected for example `.subject(\"outbox.order.>\")`".to_owned()
        } else if !(1..=MOST_LANES).contains(&self.limits.lanes) {
            format!("`lanes` is {}, expected 1 to {MOST_LANES}", self.limits.lanes)
        } else if self.timeout.is_zero() || self.timeout > LONGEST_TIMEOUT {
            format!("`timeout` is {:?}, expected more than 0 and at most a day", self.timeout)
        } else if self.limits.retries.attempts == 0 {
            "`attempts` is 0, expected at least 1".to_owned()
        } else {
            return Ok(());
        };
        Err(Fault::new(SETTINGS, wrong))
    }
}

/// Returns what becomes true when the future is ready.
fn listen(wanted: Option<BoxFuture<'static, ()>>) -> watch::Receiver<bool> {
    let (stop, stopped) = watch::channel(false);
    if let Some(wanted) = wanted {
        tokio::spawn(async move {
            tokio::select! {
                () = wanted => drop(stop.send(true)),
                () = stop.closed() => {}
            }
        });
    }
    stopped
}
