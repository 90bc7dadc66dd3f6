//! The servers of one measurement, and the stopwatch.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream::consumer::pull;
use async_nats::jetstream::stream::{Config, RetentionPolicy};
use tokio::time::{Instant, sleep};
use tokio_postgres::Client;
use waljet_integration::{LIMIT, broker, run_cli, stream_config, until_true};
use waljet_testbed::{Mode, Pair, Program, ProgramOptions, Proxy, Rig, STREAM, connect};

use crate::contestant::Contestant;
use crate::meter::peak_memory;
use crate::workload::{Backlog, DRAINS};

pub(super) const TOKEN: &str = "the-token-of-the-benchmark-00000";

/// How an installation differs from one with 1,000 aggregates, payloads of 200 bytes and its own stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Shape {
    Plain,
    /// Payloads of 100 KB.
    Large,
    /// All events are of one aggregate.
    Busy,
    /// The stream has 1,000 durable consumers.
    Consumers,
    /// A round trip to each server takes 5 ms.
    Far,
    /// Another service has declared the stream, without batches.
    Shared,
    /// The same, and all events are of one aggregate.
    SharedBusy,
    /// A shared stream with batches, and numeric ids.
    SharedNumbers,
    /// The same, and the stream is a work queue.
    WorkQueue,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Measured {
    pub(super) seconds: f64,
    /// The most memory of the process that did the work, in MiB.
    pub(super) memory: Option<f64>,
}

/// Two servers with an empty outbox table, before `waljet init`.
pub(super) struct Site {
    pub(super) rig: Rig,
    pub(super) client: Client,
    pub(super) shape: Shape,
    pub(super) events: u32,
    limit: Duration,
    _proxies: Vec<Proxy>,
}

impl Site {
    pub(super) async fn start(shape: Shape, events: u32, limit: Duration) -> Result<Self> {
        let mut rig = Rig::start(Contestant::DEFAULT.rig_options(&Pair::newest()?)?).await?;
        rig.set("admin.token", TOKEN)?;
        let mut proxies = Vec::new();
        if shape == Shape::Far {
            proxies = vec![Proxy::start(rig.postgres.port())?, Proxy::start(rig.nats.port())?];
            proxies.iter().try_for_each(|proxy| proxy.set(Mode::Delay(Duration::from_micros(2500))))?;
            let (postgres, nats) = (rig.postgres.url_at(proxies[0].port()), rig.nats.url_at(proxies[1].port()));
            rig.set("postgres.url", &postgres)?;
            rig.set("nats.url", &nats)?;
        }
        let client = connect(&rig.postgres.url()).await?;
        client.batch_execute(&run_cli(&rig, &["schema"]).await?.out).await?;
        if matches!(shape, Shape::SharedNumbers | Shape::WorkQueue) {
            let numbers = "ALTER TABLE outbox ALTER id DROP DEFAULT, ALTER id TYPE bigint USING 0;
                ALTER TABLE outbox ALTER id ADD GENERATED ALWAYS AS IDENTITY";
            client.batch_execute(numbers).await?;
        }
        let mut site = Self { rig, client, shape, events, limit, _proxies: proxies };
        site.declare_shared_stream().await?;
        Ok(site)
    }

    /// Creates the stream as another service does, if it is shared.
    pub(super) async fn declare_shared_stream(&mut self) -> Result<()> {
        let (allow_batch_publish, retention) = match self.shape {
            Shape::Shared | Shape::SharedBusy => (false, RetentionPolicy::Limits),
            Shape::SharedNumbers => (true, RetentionPolicy::Limits),
            Shape::WorkQueue => (true, RetentionPolicy::WorkQueue),
            Shape::Plain | Shape::Large | Shape::Busy | Shape::Consumers | Shape::Far => return Ok(()),
        };
        let mut config = Config { allow_batch_publish, retention, ..stream_config("outbox.>") };
        config.subjects.push("billing.paid".into());
        broker(&self.rig).await?.create_stream(config).await?;
        self.rig.set_raw("nats.notes", "false")?;
        self.rig.set_raw("publisher.shared", "true")
    }

    /// Runs `waljet init`, and creates the consumers.
    pub(super) async fn init(&self) -> Result<()> {
        self.rig.init().await?;
        let stream = broker(&self.rig).await?.get_stream(STREAM).await?;
        for number in (0..1000).filter(|_| self.shape == Shape::Consumers) {
            let (durable_name, filter_subject) = (Some(format!("reader-{number}")), format!("outbox.kind{number}.>"));
            stream.create_consumer(pull::Config { durable_name, filter_subject, ..Default::default() }).await?;
        }
        Ok(())
    }

    /// Commits events of the site's shape, which belong to so many aggregates unless it has only one.
    pub(super) async fn write(&self, events: u32, aggregates: u32, payload: Option<u32>) -> Result<()> {
        let aggregates = if matches!(self.shape, Shape::Busy | Shape::SharedBusy) { 1 } else { aggregates };
        let payload = payload.unwrap_or(if self.shape == Shape::Large { 100_000 } else { DRAINS[0].payload });
        let together = (1..=DRAINS[0].together).rfind(|rows| events.is_multiple_of(*rows)).unwrap_or(1);
        let aggregate = format!("((t - 1) * {together} + n) % {aggregates}");
        Backlog { events, together, payload, ..DRAINS[0] }.write_about(&self.client, "", &aggregate).await?;
        // Otherwise, the server would do this by itself during the measurement.
        for statement in ["VACUUM ANALYZE outbox", "CHECKPOINT"] {
            self.client.batch_execute(statement).await?;
        }
        Ok(())
    }

    /// Starts the relay, and times it until `is_done`.
    pub(super) async fn relay_until(&mut self, is_done: impl AsyncFn(&Self) -> Result<bool>) -> Result<Measured> {
        let start = Instant::now();
        self.rig.start_relay()?;
        self.until(start, is_done).await?;
        Ok(Measured { seconds: start.elapsed().as_secs_f64(), memory: Some(self.memory_of_relay()?) })
    }

    /// Waits for the work that the relay began at `start`.
    pub(super) async fn until(&mut self, start: Instant, is_done: impl AsyncFn(&Self) -> Result<bool>) -> Result<()> {
        while !is_done(self).await? {
            ensure!(self.rig.relay()?.ended()?.is_none(), "the relay has ended:\n{}", self.rig.log());
            self.pause(start).await?;
        }
        Ok(())
    }

    pub(super) fn memory_of_relay(&mut self) -> Result<f64> {
        peak_memory(self.rig.relay()?.pid())
    }

    /// Waits until the relay's checkpoint covers all rows.
    pub(super) async fn rest(&self) -> Result<()> {
        self.rig.ready().await?;
        let last: String = self.client.query_one("SELECT coalesce(max(xid), '3')::text FROM outbox", &[]).await?.get(0);
        let covers = format!("SELECT pg_visible_in_snapshot('{last}', snapshot::pg_snapshot) FROM waljet.checkpoint");
        until_true(&self.rig, &covers).await
    }

    pub(super) async fn stop_relay(&mut self) -> Result<()> {
        self.rig.relay()?.terminate(LIMIT)?;
        waljet_integration::slot_free(&self.rig).await
    }

    /// Times a command, which must succeed. Its output is in [`Self::output`].
    pub(super) async fn command(&self, line: &str) -> Result<Measured> {
        let args: Vec<&str> = line.split(' ').collect();
        std::fs::write(self.output(), "")?;
        let (start, mut memory) = (Instant::now(), None);
        let mut program = Program::start(ProgramOptions { log: self.output(), ..self.rig.program_options(&args) })?;
        while program.ended()?.is_none() {
            memory = peak_memory(program.pid()).ok().or(memory);
            self.pause(start).await.with_context(|| format!("waljet {line}"))?;
        }
        let seconds = start.elapsed().as_secs_f64();
        ensure!(program.wait(LIMIT)?.success(), "waljet {line} failed:\n{:.3000}", program.log());
        Ok(Measured { seconds, memory })
    }

    pub(super) fn output(&self) -> PathBuf {
        self.rig.log_path().with_file_name("command.log")
    }

    /// Fails unless the stream has each row so many times.
    pub(super) async fn has_stored(&self, copies: usize) -> Result<()> {
        let (stored, wanted) = (self.rig.stored().await?, self.count("outbox").await? * copies as u64);
        ensure!(stored == wanted && wanted > 0, "the stream has {stored} messages instead of {wanted}");
        Ok(())
    }

    pub(super) async fn count(&self, table: &str) -> Result<u64> {
        Ok(self.client.query_one(&format!("SELECT count(*) FROM {table}"), &[]).await?.get::<_, i64>(0) as u64)
    }

    /// Waits for a hundredth of the time so far, because each look takes CPU from what is measured.
    async fn pause(&self, start: Instant) -> Result<()> {
        ensure!(start.elapsed() < self.limit, "it takes more than {:?}", self.limit);
        sleep((start.elapsed() / 100).clamp(Duration::from_millis(2), Duration::from_millis(100))).await;
        Ok(())
    }
}
