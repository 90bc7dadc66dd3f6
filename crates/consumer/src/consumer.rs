//! How a consumer is set up.

use std::error::Error as StdError;
use std::fmt;
use std::future::Future;
use std::path::PathBuf;
use std::time::Duration;

use async_nats::ConnectOptions;
use async_nats::jetstream::{self, Context};
use futures_util::future::BoxFuture;
use tokio::sync::{mpsc, watch};
use tokio_postgres::Transaction;
use waljet_fault::Fault;

use crate::broker::Broker;
use crate::database::Database;
use crate::delivery::Events;
use crate::error::{BROKER, Error, SETTINGS};
use crate::event::Event;
use crate::keeper::Keeper;
use crate::process::{apply, call, each};
use crate::rules::{Limits, Retries};
use crate::service::Service;

/// The most events that are processed at the same time. Each needs a connection to the database.
const MOST_LANES: usize = 1000;
/// The longest name of a consumer, in bytes.
const LONGEST_NAME: usize = 200;

/// A NATS server, and how to log in. A URL alone is enough in many cases.
///
/// ```
/// use waljet_consumer::Nats;
///
/// let nats = Nats::new("tls://nats.example:4222").credentials("/run/secrets/billing.creds");
/// ```
#[derive(Clone, Debug)]
pub struct Nats {
    url: String,
    credentials: Option<PathBuf>,
    authorities: Option<PathBuf>,
    identity: Option<(PathBuf, PathBuf)>,
}

impl Nats {
    /// Names the server, or several ones with commas between them. A URL can have a user and a password.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), credentials: None, authorities: None, identity: None }
    }

    /// Sets the file with the user's credentials (`.creds`).
    #[must_use]
    pub fn credentials(mut self, file: impl Into<PathBuf>) -> Self {
        self.credentials = Some(file.into());
        self
    }

    /// Sets the file with the authorities (PEM) that sign the server's certificate.
    #[must_use]
    pub fn authorities(mut self, file: impl Into<PathBuf>) -> Self {
        self.authorities = Some(file.into());
        self
    }

    /// Sets the files with the client's certificate and key (PEM).
    #[must_use]
    pub fn identity(mut self, certificate: impl Into<PathBuf>, key: impl Into<PathBuf>) -> Self {
        self.identity = Some((certificate.into(), key.into()));
        self
    }

    async fn connect(self) -> Result<Context, Fault> {
        let failed = |cause: Box<dyn StdError + Send + Sync>| {
            Fault::new(BROKER, "could not connect to the NATS server")
                .hint("check its URL and the credentials")
                .cause(cause)
        };
        let mut options = ConnectOptions::new().name("waljet-consumer");
        if let Some(file) = self.credentials {
            options = options.credentials_file(file).await.map_err(|error| failed(error.into()))?;
        }
        if let Some(file) = self.authorities {
            options = options.add_root_certificates(file);
        }
        if let Some((certificate, key)) = self.identity {
            options = options.add_client_certificate(certificate, key);
        }
        let urls: Vec<&str> = self.url.split(',').map(str::trim).collect();
        let client = options.connect(urls).await.map_err(|error| failed(error.into()))?;
        Ok(jetstream::new(client))
    }
}

impl From<&str> for Nats {
    fn from(url: &str) -> Self {
        Self::new(url)
    }
}

impl From<String> for Nats {
    fn from(url: String) -> Self {
        Self::new(url)
    }
}

/// Connects to the server that has the stream.
///
/// # Errors
///
/// The server cannot be reached, or refuses the login.
pub async fn connect(nats: impl Into<Nats>, database: Database) -> Result<Consumer, Error> {
    let context = nats.into().connect().await?;
    let retries = Retries { in_memory: Duration::from_secs(30), attempts: 15 };
    Ok(Consumer {
        context,
        database,
        name: String::new(),
        stream: None,
        subjects: Vec::new(),
        limits: Limits::new(16, retries),
        only_new: false,
        replays: Vec::new(),
        accepted: Vec::new(),
        stop: None,
    })
}

/// A consumer that is being set up. It begins with [`run`](Self::run), [`call`](Self::call) or [`events`](Self::events).
#[must_use = "it begins with `run`, `call` or `events`"]
pub struct Consumer {
    context: Context,
    database: Database,
    name: String,
    stream: Option<String>,
    subjects: Vec<String>,
    limits: Limits,
    only_new: bool,
    replays: Vec<String>,
    accepted: Vec<String>,
    stop: Option<BoxFuture<'static, ()>>,
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer").field("name", &self.name).field("subjects", &self.subjects).finish_non_exhaustive()
    }
}

impl Consumer {
    /// Names the consumer. Its position in the stream is kept in the database under this name, and all processes with the same name share the work.
    pub fn named(mut self, name: impl Into<String>) -> Self {
        self.name = name.into();
        self
    }

    /// Sets which events are read, such as `outbox.order.>`. Call it again for more subjects (nats-server 2.10 or later).
    ///
    /// A subject that is added later counts from the consumer's position on.
    pub fn subject(mut self, subject: impl Into<String>) -> Self {
        self.subjects.push(subject.into());
        self
    }

    /// Names the stream. Without it, the one stream that has the subject is used.
    pub fn stream(mut self, stream: impl Into<String>) -> Self {
        self.stream = Some(stream.into());
        self
    }

    /// Sets how many events are processed at the same time, each of another aggregate. 16 unless set. [`run`](Self::run) opens as many
    /// connections to the database.
    pub fn lanes(mut self, lanes: usize) -> Self {
        self.limits.lanes = lanes;
        self
    }

    /// Begins with events that are stored from now on. Without it, a new consumer begins with the oldest event of the stream.
    ///
    /// It has no meaning for a consumer that the database knows.
    pub fn only_new(mut self) -> Self {
        self.only_new = true;
        self
    }

    /// Sets how long a failing event is tried in memory, 30 s unless set. Then it is stored in the database, and tried again from there after
    /// pauses that begin with the same time and double.
    pub fn waits_after(mut self, time: Duration) -> Self {
        self.limits.retries.in_memory = time;
        self
    }

    /// Sets after how many attempts an event is a dead letter, 15 unless set: about half an hour.
    pub fn attempts(mut self, attempts: u32) -> Self {
        self.limits.retries.attempts = attempts;
        self
    }

    /// Processes the copies that this run of `waljet replay` has made, as events of their own. All other copies are ignored.
    pub fn replay(mut self, run: impl Into<String>) -> Self {
        self.replays.push(run.into());
        self
    }

    /// Continues after a gap. The error that reports the gap has the word for it; any other gap still ends the consumer.
    pub fn accept_gap(mut self, word: impl Into<String>) -> Self {
        self.accepted.push(word.into());
        self
    }

    /// Stops when this future is ready: events that are being processed are finished, no others begin, and another process can take over at once.
    ///
    /// ```no_run
    /// # async fn example(consumer: waljet_consumer::Consumer) {
    /// let consumer = consumer.stop_when(async { _ = tokio::signal::ctrl_c().await });
    /// # }
    /// ```
    pub fn stop_when(mut self, stop: impl Future<Output = ()> + Send + 'static) -> Self {
        self.stop = Some(Box::pin(stop));
        self
    }

    /// Has the effect of each event in your database.
    ///
    /// The transaction is opened and committed for you. If the handler returns an error, the transaction is rolled back, and the event is tried
    /// again later. Use `tx` for everything that the handler writes.
    ///
    /// ```no_run
    /// use tokio_postgres::{NoTls, Transaction};
    /// use waljet_consumer::{Database, Event};
    ///
    /// async fn bill(tx: &Transaction<'_>, event: &Event) -> anyhow::Result<()> {
    ///     let order = event.aggregate_id().unwrap_or_default().into_owned();
    ///     tx.execute("INSERT INTO invoice (order_id) VALUES ($1)", &[&order]).await?;
    ///     Ok(())
    /// }
    ///
    /// # async fn example() -> anyhow::Result<()> {
    /// let database = Database::new("postgres://billing@localhost/shop", NoTls)?;
    /// waljet_consumer::connect("nats://localhost", database)
    ///     .await?
    ///     .named("billing")
    ///     .subject("outbox.order.>")
    ///     .run(async |tx, event| bill(tx, event).await)
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// It can also run beside the rest of your service:
    ///
    /// ```no_run
    /// # async fn bill(_: &tokio_postgres::Transaction<'_>, _: &waljet_consumer::Event) -> anyhow::Result<()> { Ok(()) }
    /// # async fn example(consumer: waljet_consumer::Consumer) {
    /// let billing = tokio::spawn(consumer.run(async |tx, event| bill(tx, event).await));
    /// # }
    /// ```
    ///
    /// # Errors
    ///
    /// The consumer cannot continue; see [`error`](crate::error). What can heal by itself is no error.
    pub async fn run<F, E>(self, handler: F) -> Result<(), Error>
    where
        F: AsyncFn(&mut Transaction<'_>, &Event) -> Result<(), E>,
        E: Into<Box<dyn StdError + Send + Sync>>,
    {
        let database = self.database.clone();
        each(self.events().await?, |delivery| apply(&database, &handler, delivery)).await
    }

    /// Has an effect outside of the database for each event, such as a payment or an e-mail.
    ///
    /// First `effect` calls the provider. No transaction is open then. Give the provider [`Event::id`] as idempotency key: after a crash the call
    /// is made again, and the provider has to recognize it. Then `store` writes the answer, in one transaction with the consumer's own record
    /// of the event.
    ///
    /// ```no_run
    /// # use tokio_postgres::NoTls;
    /// # use waljet_consumer::{Consumer, Event};
    /// # async fn charge(key: &str, cents: i64) -> anyhow::Result<String> { Ok(String::new()) }
    /// # async fn example(consumer: Consumer) -> anyhow::Result<()> {
    /// consumer
    ///     .call(
    ///         async |event| charge(event.id(), event.json()?).await,
    ///         async |tx, event, payment| {
    ///             tx.execute("INSERT INTO payment (event_id, number) VALUES ($1, $2)", &[&event.id(), &payment]).await.map(drop)
    ///         },
    ///     )
    ///     .await?;
    /// # Ok(())
    /// # }
    /// ```
    ///
    /// Providers forget their keys after a time, often a day. [`attempts`](Self::attempts) and [`waits_after`](Self::waits_after) decide how long
    /// the crate tries. Before you retry an older dead letter, ask the provider whether the call was made.
    ///
    /// # Errors
    ///
    /// As for [`run`](Self::run).
    pub async fn call<T, F, E, G, H>(self, effect: F, store: G) -> Result<(), Error>
    where
        F: AsyncFn(&Event) -> Result<T, E>,
        E: Into<Box<dyn StdError + Send + Sync>>,
        G: AsyncFn(&mut Transaction<'_>, &Event, T) -> Result<(), H>,
        H: Into<Box<dyn StdError + Send + Sync>>,
    {
        let database = self.database.clone();
        each(self.events().await?, |delivery| call(&database, &effect, &store, delivery)).await
    }

    /// Returns the events, for services that open their own transactions.
    ///
    /// ```no_run
    /// # use tokio_postgres::Client;
    /// # use waljet_consumer::{Consumer, Delivery, Event};
    /// # async fn bill(tx: &tokio_postgres::Transaction<'_>, event: &Event) -> anyhow::Result<()> { Ok(()) }
    /// async fn process(client: &mut Client, mut event: Delivery) -> anyhow::Result<()> {
    ///     let tx = client.transaction().await?;
    ///     if event.begin(&tx).await? {
    ///         bill(&tx, &event).await?;
    ///     }
    ///     tx.commit().await?;
    ///     event.done(); // only after the commit
    ///     Ok(())
    /// }
    ///
    /// # async fn example(consumer: Consumer, mut client: Client) -> anyhow::Result<()> {
    /// let mut events = consumer.events().await?;
    /// while let Some(event) = events.next().await? {
    ///     if let Err(error) = process(&mut client, event).await {
    ///         eprintln!("tried again later: {error:#}");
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
        let mut subjects = self.subjects;
        if subjects.is_empty() {
            subjects.push(">".to_owned());
        }
        let broker = Broker::find(self.context, self.stream, subjects).await?;
        let keeper = Keeper(self.database);
        keeper.prepare().await?;
        let (deliveries, receiver) = mpsc::channel(self.limits.lanes);
        let (stop, stopped) = watch::channel(false);
        if let Some(wanted) = self.stop {
            tokio::spawn(async move {
                tokio::select! {
                    () = wanted => drop(stop.send(true)),
                    () = stop.closed() => {}
                }
            });
        }
        let host = std::env::var("HOSTNAME").unwrap_or_default();
        let service = Service {
            name: self.name,
            owner: format!("{host}:{}", std::process::id()),
            limits: self.limits,
            only_new: self.only_new,
            replays: self.replays,
            accepted: self.accepted,
            keeper,
            broker,
            deliveries,
            stop: stopped,
        };
        Ok(Events { deliveries: receiver, engine: Some(tokio::spawn(service.run())) })
    }

    fn check(&self) -> Result<(), Fault> {
        let name = self.name.len();
        let wrong = if name == 0 || name > LONGEST_NAME || self.name.contains('\0') {
            format!("the consumer's name has {name} bytes, expected 1 to {LONGEST_NAME}, such as `.named(\"billing\")`")
        } else if self.subjects.is_empty() && self.stream.is_none() {
            "neither a subject nor a stream is set, expected for example `.subject(\"outbox.order.>\")`".to_owned()
        } else if !(1..=MOST_LANES).contains(&self.limits.lanes) {
            format!("`lanes` is {}, expected 1 to {MOST_LANES}", self.limits.lanes)
        } else if self.limits.retries.attempts == 0 {
            "`attempts` is 0, expected at least 1".to_owned()
        } else {
            return Ok(());
        };
        Err(Fault::new(SETTINGS, wrong))
    }
}
