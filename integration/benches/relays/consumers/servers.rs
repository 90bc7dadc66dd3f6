//! Servers with a stream full of events, and what all consumers of the benchmark do with an event.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::{self, stream};
use bytes::Bytes;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tokio_postgres::types::Type;
use tokio_postgres::{Client, NoTls, Transaction};
use uuid::Uuid;
use waljet_consumer::{Consumer, Database};
use waljet_testbed::{Durability, Nats, NatsOptions, Pair, Postgres, PostgresOptions, Program, STREAM, connect};

/// How many aggregates the events are about.
pub(super) const KEYS: u32 = 1_000;
pub(super) const INSERT: &str = "INSERT INTO invoice (event_id) VALUES ($1)";

pub(super) struct Servers {
    pub(super) postgres: Postgres,
    pub(super) nats: Nats,
    pub(super) client: Client,
    pub(super) events: u32,
}

impl Servers {
    pub(super) async fn start(events: u32) -> Result<Self> {
        let pair = Pair::newest()?;
        let settings = [("shared_buffers", "512MB"), ("max_wal_size", "8GB"), ("max_connections", "200")];
        let settings = settings.map(|(key, value)| (key.into(), value.into())).to_vec();
        let options = PostgresOptions { durability: Durability::Durable, settings, ..PostgresOptions::new(&pair) };
        let (postgres, nats) = tokio::try_join!(Postgres::start(options), Nats::start(NatsOptions::new(&pair)))?;
        let client = connect(&postgres.url()).await?;
        client
            .batch_execute("CREATE TABLE invoice (n bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, event_id text)")
            .await?;
        client.batch_execute(include_str!("../../../../migrations/0007_consumer.up.sql")).await?;
        client.batch_execute(waljet_consumer::SCHEMA).await?;
        publish(&nats.url(), events).await?;
        Ok(Self { postgres, nats, client, events })
    }

    /// Removes what earlier consumers have written.
    pub(super) async fn reset(&self) -> Result<()> {
        let statements = "
            SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid();
            TRUNCATE invoice, waljet.inbox, waljet.consumer, waljet.consumer_done CASCADE";
        Ok(self.client.batch_execute(statements).await?)
    }
}

async fn publish(url: &str, events: u32) -> Result<()> {
    let jetstream = jetstream::new(async_nats::connect(url).await?);
    // With the usual window, the server would remove a million ids in the middle of a measurement.
    let (subjects, duplicate_window) = (vec!["outbox.>".into()], Duration::from_secs(1));
    jetstream
        .create_stream(stream::Config { name: STREAM.into(), subjects, duplicate_window, ..Default::default() })
        .await?;
    let payload = Bytes::from(vec![b'x'; 200]);
    for _ in 0..events / KEYS {
        let mut answers = Vec::new();
        for key in 0..KEYS {
            let mut headers = HeaderMap::new();
            headers.insert("Nats-Msg-Id", Uuid::new_v4().to_string());
            headers.insert("Aggregate-Type", "order");
            headers.insert("Aggregate-Id", key.to_string());
            answers.push(jetstream.publish_with_headers("outbox.order.paid", headers, payload.clone()).await?);
        }
        for answer in answers {
            answer.await?;
        }
    }
    Ok(())
}

pub(super) async fn consumer(nats: &str, postgres: &str) -> Result<Consumer<Database>> {
    Ok(waljet_consumer::connect(nats, Database::new(postgres, NoTls)?).await?.named("billing").stream(STREAM))
}

/// The effect: one row, in one round trip.
pub(super) async fn bill(tx: &Transaction<'_>, id: &str, counter: &Counter) -> Result<()> {
    tx.execute_typed(INSERT, &[(&id, Type::TEXT)]).await?;
    counter.add();
    Ok(())
}

/// Counts effects without a query.
#[derive(Clone, Default)]
pub(super) struct Counter(Arc<AtomicU32>);

impl Counter {
    pub(super) fn add(&self) {
        self.add_many(1);
    }

    pub(super) fn add_many(&self, effects: u32) {
        self.0.fetch_add(effects, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The tasks of a consumer, and its dispatcher. They end when this is dropped.
#[derive(Default)]
pub(super) struct Running {
    tasks: JoinSet<Result<()>>,
    pub(super) effects: Counter,
    pub(super) dispatcher: Option<Program>,
}

impl Running {
    pub(super) fn spawn<E: Into<anyhow::Error>>(&mut self, task: impl Future<Output = Result<(), E>> + Send + 'static) {
        self.tasks.spawn(async { task.await.map_err(Into::into) });
    }

    /// Waits for a number of effects or for a time, whichever comes first. Returns the effects so far.
    pub(super) async fn until(&mut self, effects: u32, time: Duration) -> Result<u32> {
        let end = Instant::now() + time;
        while self.effects.get() < effects && Instant::now() < end {
            if let Some(ended) = self.tasks.try_join_next() {
                bail!("the consumer ended: {ended:?}");
            }
            sleep(Duration::from_millis(10)).await;
        }
        Ok(self.effects.get())
    }

    pub(super) async fn reaches(&mut self, effects: u32) -> Result<()> {
        let found = self.until(effects, Duration::from_secs(120)).await?;
        ensure!(found >= effects, "expected {effects} effects within two minutes, found {found}");
        Ok(())
    }
}
