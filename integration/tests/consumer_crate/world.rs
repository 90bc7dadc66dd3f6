//! A stream with numbered events of some aggregates, and a table with their effects.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use async_nats::HeaderMap;
use async_nats::jetstream::{self, Context, stream::Config};
use futures_util::future::try_join_all;
use tokio_postgres::{Client, NoTls, Transaction};
use waljet_consumer::{Consumer, Database, Event};
use waljet_integration::LIMIT;
use waljet_testbed::{Nats, NatsOptions, Pair, Postgres, PostgresOptions, connect, wait_for};

pub(super) const STREAM: &str = "OUTBOX";

pub(super) struct World {
    pub(super) postgres: Postgres,
    pub(super) nats: Nats,
    pub(super) client: Client,
    pub(super) jetstream: Context,
    /// How many events each aggregate has.
    events: Vec<i32>,
}

impl World {
    pub(super) async fn new(pair: &Pair, aggregates: usize) -> Result<World> {
        let (postgres, nats) =
            tokio::try_join!(Postgres::start(PostgresOptions::new(pair)), Nats::start(NatsOptions::new(pair)))?;
        let client = connect(&postgres.url()).await?;
        let table = "CREATE TABLE effect (n bigserial PRIMARY KEY, aggregate text NOT NULL, number int NOT NULL)";
        client.batch_execute(table).await?;
        let jetstream = jetstream::new(async_nats::connect(nats.url()).await?);
        let world = World { postgres, nats, client, jetstream, events: vec![0; aggregates] };
        world.create_stream().await?;
        Ok(world)
    }

    pub(super) async fn create_stream(&self) -> Result<()> {
        let config = Config {
            name: STREAM.to_owned(),
            subjects: vec!["outbox.>".to_owned()],
            duplicate_window: Duration::from_millis(100),
            ..Config::default()
        };
        self.jetstream.create_stream(config).await?;
        Ok(())
    }

    /// Publishes the next events, of all aggregates by turns.
    pub(super) async fn publish(&mut self, count: usize) -> Result<()> {
        let mut sent = Vec::new();
        for n in 0..count {
            let aggregate = n % self.events.len();
            self.events[aggregate] += 1;
            sent.push((aggregate, self.events[aggregate]));
        }
        self.send(&sent, None).await
    }

    /// Publishes events of an aggregate once more: under their own ids, or as a run of `waljet replay` does.
    pub(super) async fn publish_again(&self, aggregate: usize, numbers: Range<i32>, run: Option<&str>) -> Result<()> {
        let events: Vec<_> = numbers.map(|number| (aggregate, number)).collect();
        self.send(&events, run).await
    }

    /// Publishes all events once more, under their own ids.
    pub(super) async fn publish_all_again(&self) -> Result<()> {
        for (aggregate, last) in self.events.iter().enumerate() {
            self.publish_again(aggregate, 1..last + 1, None).await?;
        }
        Ok(())
    }

    async fn send(&self, events: &[(usize, i32)], run: Option<&str>) -> Result<()> {
        for some in events.chunks(200) {
            let mut answers = Vec::new();
            for (aggregate, number) in some {
                let id = format!("{aggregate}-{number}");
                let mut headers = HeaderMap::new();
                headers.insert("Aggregate-Id", aggregate.to_string());
                match run {
                    None => headers.insert("Nats-Msg-Id", id),
                    Some(run) => {
                        headers.insert("Nats-Msg-Id", format!("{id}:replay:{run}"));
                        headers.insert("Waljet-Replay", run);
                        headers.insert("Waljet-Replay-Id", id);
                    }
                }
                let subject = "outbox.order.created";
                answers.push(self.jetstream.publish_with_headers(subject, headers, number.to_string().into()).await?);
            }
            try_join_all(answers.into_iter().map(IntoFuture::into_future)).await?;
        }
        Ok(())
    }

    pub(super) async fn consumer(&self) -> Result<Consumer<Database>> {
        consumer(&self.nats.url(), &self.postgres.url()).await
    }

    /// Runs a consumer until something holds, and stops it.
    pub(super) async fn run_until(
        &self,
        consumer: Consumer<Database>,
        handler: impl AsyncFn(&mut Transaction<'_>, &Event) -> Result<()>,
        until: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let consumer = consumer.stop_when(async { _ = stopped.await });
        let stopping = async {
            until.await?;
            drop(stop);
            std::future::pending::<Result<()>>().await
        };
        tokio::select! {
            ended = consumer.run(handler) => Ok(ended?),
            failed = stopping => failed,
        }
    }

    /// Waits until there are as many effects as events.
    pub(super) async fn all_effects(&self) -> Result<()> {
        let expected: i64 = self.events.iter().map(|count| i64::from(*count)).sum();
        self.effects(expected).await
    }

    /// Waits for this number of effects.
    pub(super) async fn effects(&self, expected: i64) -> Result<()> {
        wait_for("the effects", LIMIT, async || {
            let found = self.number("SELECT count(*) FROM effect").await?;
            ensure!(found >= expected, "{found} of {expected}");
            anyhow::Ok(true)
        })
        .await
    }

    /// Returns what a statement counts. Connects again if the server was restarted.
    pub(super) async fn number(&self, statement: &str) -> Result<i64> {
        if !self.client.is_closed() {
            return Ok(self.client.query_one(statement, &[]).await?.try_get(0)?);
        }
        Ok(connect(&self.postgres.url()).await?.query_one(statement, &[]).await?.try_get(0)?)
    }

    /// Checks that each event has one effect, and that those of an aggregate are in order.
    pub(super) async fn check(&self) -> Result<()> {
        let client = connect(&self.postgres.url()).await?;
        for (aggregate, last) in self.events.iter().enumerate() {
            let numbers = "SELECT number FROM effect WHERE aggregate = $1 ORDER BY n";
            let rows = client.query(numbers, &[&aggregate.to_string()]).await?;
            let numbers: Vec<i32> = rows.iter().map(|row| row.get(0)).collect();
            let expected: Vec<i32> = (1..=*last).collect();
            if numbers != expected {
                bail!("aggregate {aggregate} has {last} events, but these effects: {numbers:?}");
            }
        }
        Ok(())
    }
}

pub(super) async fn consumer(nats: &str, postgres: &str) -> Result<Consumer<Database>> {
    let database = Database::new(postgres, NoTls)?;
    Ok(waljet_consumer::connect(nats, database).await?.named("billing").subject("outbox.order.>"))
}

/// The effect: one row.
pub(super) async fn record(tx: &Transaction<'_>, event: &Event) -> Result<()> {
    let aggregate = event.aggregate_id().context("an event without aggregate")?;
    let number: i32 = event.json()?;
    tx.execute("INSERT INTO effect (aggregate, number) VALUES ($1, $2)", &[&&*aggregate, &number]).await?;
    Ok(())
}
