//! A service that produces events all the time, and a consumer that uses `first_time`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::Context;
use async_nats::jetstream::consumer::{PullConsumer, pull};
use futures_util::StreamExt;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio_postgres::Client;
use waljet_integration::{LIMIT, broker};
use waljet_testbed::{Rig, connect, wait_for};

/// The number of instances of the service. Each has its own aggregates.
const INSTANCES: usize = 3;

/// How the service produces an event.
#[derive(Clone)]
pub(super) enum Producer {
    /// It calls the broker.
    Inline,
    /// It writes a row.
    Outbox,
    /// It writes a row with this statement, whose result says whether to call the broker, too.
    ByColumn(String),
    /// It produces none.
    Stopped,
}

pub(super) struct Service {
    pub(super) tasks: JoinSet<Result<()>>,
    producer: watch::Sender<Producer>,
    /// The number of transactions of each instance.
    done: Vec<Arc<AtomicU64>>,
    consumers: Vec<PullConsumer>,
    client: Client,
}

impl Service {
    pub(super) async fn start(rig: &Rig, producer: Producer) -> Result<Self> {
        let client = connect(&rig.postgres.url()).await?;
        client
            .batch_execute(
                "CREATE TABLE committed (id text, at timestamptz DEFAULT now()); CREATE TABLE effect (id text)",
            )
            .await?;
        let (producer, mut tasks) = (watch::Sender::new(producer), JoinSet::new());
        let done: Vec<Arc<AtomicU64>> = (0..INSTANCES).map(|_| Arc::default()).collect();
        for (instance, done) in done.iter().enumerate() {
            let servers = (connect(&rig.postgres.url()).await?, broker(rig).await?);
            tasks.spawn(produce(instance, servers, producer.subscribe(), Arc::clone(done)));
        }
        Ok(Self { tasks, producer, done, consumers: Vec::new(), client })
    }

    /// Changes the code of all instances.
    pub(super) async fn deploy(&mut self, producer: Producer) -> Result<()> {
        self.producer.send_replace(producer);
        self.more_events().await
    }

    /// Waits until each instance has finished ten more transactions.
    pub(super) async fn more_events(&mut self) -> Result<()> {
        let goals: Vec<u64> = self.done.iter().map(|done| done.load(Ordering::Relaxed) + 10).collect();
        let reached = async || self.done.iter().zip(&goals).all(|(done, goal)| done.load(Ordering::Relaxed) >= *goal);
        tokio::select! {
            reached = wait_for("more events", LIMIT, reached) => reached,
            Some(ended) = self.tasks.join_next() => ended?,
        }
    }

    /// Lets the consumer read one more stream.
    pub(super) async fn consume(&mut self, rig: &Rig, stream: &str) -> Result<()> {
        let config = pull::Config { durable_name: Some("billing".into()), ..pull::Config::default() };
        let consumer = broker(rig).await?.get_stream(stream).await?.create_consumer(config).await?;
        let (mut messages, client) = (consumer.messages().await?, connect(&rig.postgres.url()).await?);
        let effect =
            client.prepare("INSERT INTO effect SELECT $1::text WHERE waljet.first_time('billing', $1::text)").await?;
        self.consumers.push(consumer);
        self.tasks.spawn(async move {
            loop {
                let message = messages.next().await.context("the consumer has ended")??;
                let id = message.headers.as_ref().and_then(|headers| headers.get("Nats-Msg-Id")).context("no id")?;
                client.execute(&effect, &[&id.as_str()]).await?;
                message.ack().await.map_err(|error| anyhow::anyhow!(error))?;
            }
        });
        Ok(())
    }

    /// Waits until each event that is committed now has an effect.
    pub(super) async fn all_took_effect(&self) -> Result<()> {
        let now = std::time::SystemTime::now();
        wait_for("each event to take effect", LIMIT, async || {
            let lost = self
                .client
                .query("SELECT id FROM committed WHERE at < $1 EXCEPT SELECT id FROM effect", &[&now])
                .await?;
            ensure!(lost.is_empty(), "{} events are lost", lost.len());
            Ok::<_, anyhow::Error>(true)
        })
        .await
    }

    /// Stops the load, and requires exactly one effect for each committed event.
    pub(super) async fn finish(&mut self) -> Result<()> {
        self.producer.send_replace(Producer::Stopped);
        self.producer.closed().await;
        self.all_took_effect().await?;
        for consumer in &mut self.consumers {
            wait_for("the consumer to process all messages", LIMIT, async || {
                let info = consumer.info().await?;
                Ok::<_, anyhow::Error>(info.num_pending == 0 && info.num_ack_pending == 0)
            })
            .await?;
        }
        let extra = self.client.query("SELECT id FROM effect EXCEPT ALL SELECT id FROM committed", &[]).await?;
        ensure!(extra.is_empty(), "{} effects are duplicated, or were never committed", extra.len());
        Ok(())
    }
}

async fn produce(
    instance: usize,
    (mut client, broker): (Client, Context),
    producer: watch::Receiver<Producer>,
    done: Arc<AtomicU64>,
) -> Result<()> {
    loop {
        let (number, producer) = (done.load(Ordering::Relaxed), producer.borrow().clone());
        let (id, order) = (uuid::Uuid::new_v4().to_string(), format!("{instance}-{}", number % 5));
        let (kind, payload) = (["created", "paid"][number as usize % 2], format!(r#"{{"version":{number},"a":1}}"#));
        let transaction = client.transaction().await?;
        transaction.execute("INSERT INTO committed VALUES ($1)", &[&id]).await?;
        let calls_broker = match producer {
            Producer::Stopped => return Ok(()),
            Producer::Inline => true,
            Producer::Outbox => {
                let sql = "INSERT INTO outbox (id, aggregate_type, aggregate_id, event_type, payload)
                           VALUES ($1::text::uuid, 'order', $2, $3, $4::text::jsonb)";
                transaction.execute(sql, &[&id, &order, &kind, &payload]).await?;
                false
            }
            Producer::ByColumn(sql) => {
                transaction.query_one(&sql, &[&id, &order, &kind, &payload]).await?.get::<_, &str>(0) != "waljet"
            }
        };
        // So a flag changes while transactions are open.
        tokio::time::sleep(Duration::from_millis(15)).await;
        if number % 7 == 6 {
            transaction.rollback().await?;
        } else {
            transaction.commit().await?;
            if calls_broker {
                let mut headers = HeaderMap::new();
                headers.insert("Nats-Msg-Id", id);
                broker.publish_with_headers(format!("outbox.order.{kind}"), headers, payload.into()).await?.await?;
            }
        }
        done.fetch_add(1, Ordering::Relaxed);
    }
}
