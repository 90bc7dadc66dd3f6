//! Gives commands and the status page read access to streams, from NATS or from PostgreSQL.
//!
//! The built-in NATS server of `waljet serve` holds only the newest events, and is reachable only from its own machine.
//! Everything else is read from the [`Archive`] in PostgreSQL. Callers need not know where a message came from.

use std::sync::Arc;

use tokio::sync::OnceCell;
use waljet_config::Config;
use waljet_event::SubjectSpace;
use waljet_fault::{Fault, Hint};
use waljet_jetstream::error::STREAM_MISSING;
use waljet_jetstream::{Client, DurableConsumer, NatsOptions};
use waljet_job::now;
use waljet_stream::reader::{Access, Stream};
use waljet_stream::{Archive, Broker, Journal, Requests};

use crate::problem::explain_read_failure;

/// The streams of an installation. It connects when it is first used.
#[derive(Clone, Debug)]
pub(crate) struct Streams {
    nats: NatsOptions,
    client: OnceCell<Client>,
    /// Whether the built-in NATS server is out of reach, so that only the archive can be read.
    is_store_elsewhere: bool,
    /// The relay's index of published events.
    journal: Option<Arc<dyn Journal>>,
    archive: Option<Arc<dyn Archive>>,
    /// The subjects of the archive's messages.
    space: SubjectSpace,
}

/// A stream with its durable consumers. Those of a built-in server are visible only on the same machine.
#[derive(Clone, Debug)]
pub(crate) struct DurableConsumers {
    pub(crate) last_sequence: u64,
    pub(crate) consumers: Vec<DurableConsumer>,
    /// Says which consumers are left out, because NATS could not describe them.
    pub(crate) unread: Option<Hint>,
    /// The opened stream, for looking up its bounds and when messages were stored.
    pub(crate) times: Arc<Stream>,
}

impl Streams {
    pub(crate) fn new(config: &Config) -> Self {
        Self {
            nats: config.relay.nats.clone(),
            client: OnceCell::new(),
            is_store_elsewhere: config.servers.is_store_elsewhere,
            journal: config.dispatch.options.journal_for_readers(),
            archive: waljet_relay::journal::archive(&config.relay),
            space: config.relay.stream.subject_space.clone(),
        }
    }

    /// Connects to NATS, unless its server is on another machine.
    pub(crate) async fn client(&self) -> Result<Option<&Client>, Fault> {
        if self.is_store_elsewhere {
            return Ok(None);
        }
        self.client.get_or_try_init(|| Box::pin(waljet_jetstream::connect(&self.nats))).await.map(Some)
    }

    /// Lets the next request open a new connection to NATS.
    pub(crate) fn disconnect(&mut self) {
        self.client.take();
    }

    /// Opens a stream, to read the messages that were published to the subjects of `space`.
    pub(crate) async fn open(&self, name: &str, space: impl Into<SubjectSpace>) -> Result<Stream, Fault> {
        self.observe(name, space.into(), 0).await
    }

    /// Opens a stream with all its subjects, [as far as it matters](Stream::observe) for a reader at a position.
    pub(crate) async fn open_after(&self, name: &str, position: u64) -> Result<Stream, Fault> {
        self.observe(name, ">".into(), position).await
    }

    /// Returns the last sequence of a stream.
    pub(crate) async fn end(&self, name: &str) -> Result<u64, Fault> {
        Ok(self.open_after(name, u64::MAX).await?.bounds.last)
    }

    async fn observe(&self, name: &str, space: SubjectSpace, after: u64) -> Result<Stream, Fault> {
        let access = match self.client().await? {
            Some(client) => Access::Nats(self.requests(client), name),
            None => Access::Archive(self.only_archive(name)?, &self.space),
        };
        Stream::observe(access, space, after, waljet_jetstream::read_fault).await
    }

    /// Opens a stream with the same view that the owner of a consumer with these subjects has.
    pub(crate) async fn broker(&self, name: &str, subjects: Vec<String>) -> Result<Broker, Fault> {
        match self.client().await? {
            Some(client) => Box::pin(Broker::find(self.requests(client), Some(name.to_owned()), subjects)).await,
            None => Ok(Broker::archived(self.only_archive(name)?, subjects)),
        }
    }

    /// Opens a stream for reading complete events.
    pub(crate) async fn events(&self, name: &str, subjects: impl Into<SubjectSpace>) -> Result<Stream, Fault> {
        match self.client().await? {
            Some(client) => Box::pin(Stream::open(self.requests(client), name, subjects)).await,
            None => Box::pin(Stream::archived(self.only_archive(name)?, subjects)).await,
        }
    }

    pub(crate) async fn durable_consumers(&self, name: &str) -> Result<DurableConsumers, Fault> {
        let (consumers, unread) = match self.client().await? {
            Some(client) => waljet_jetstream::durable_consumers(client, &self.nats, name, now()).await?,
            None => (Vec::new(), None),
        };
        let unread = unread.as_ref().map(explain_read_failure);
        // Read the stream after the consumers, so that no consumer appears to be ahead of it.
        let times = Arc::new(self.open_after(name, u64::MAX).await?);
        Ok(DurableConsumers { last_sequence: times.bounds.last, consumers, unread, times })
    }

    fn requests(&self, client: &Client) -> Requests {
        let requests = Requests::new(client.clone(), &self.nats.js_prefix());
        requests.with_journal(self.journal.clone()).with_archive(self.archive.clone())
    }

    /// Returns the archive of a stream for which there is no other source.
    fn only_archive(&self, name: &str) -> Result<Arc<dyn Archive>, Fault> {
        self.archive.clone().filter(|archive| archive.stream() == name).ok_or_else(|| {
            let what =
                format!("waljet serve has no stream {name:?}: its built-in NATS server keeps only its own events");
            Fault::new(STREAM_MISSING, what)
                .hint("to read other streams, set NATS_URL of waljet serve to a shared NATS server")
        })
    }
}
