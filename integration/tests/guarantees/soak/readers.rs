//! A consumer with the crate and a deliverer with one target, and what an operator does when they report a gap.

use std::collections::HashSet;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, bail, ensure};
use tokio::task::JoinSet;
use tokio_postgres::NoTls;
use waljet_consumer::{Database, Error};
use waljet_testbed::{Pair, Postgres, PostgresOptions, Program, Receiver, Reply, Rig, connect, wait_for};

use super::LIMIT;

pub(super) struct Readers {
    deliverer: Program,
    consumer: JoinSet<Result<(), Error>>,
    /// The consumer's own database, which never goes back.
    database: Postgres,
    arrivals: Arc<Mutex<Vec<String>>>,
    _receiver: Receiver,
    /// How many gaps the consumer and the deliverer may still report: one for each time that something was lost.
    gaps: [u32; 2],
}

async fn init(rig: &Rig, flags: &[&str]) -> Result<()> {
    let output = rig.waljet(&[&["init"], flags].concat()).await?;
    ensure!(output.status.success(), "init {flags:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

impl Readers {
    pub(super) async fn start(rig: &mut Rig, pair: &Pair) -> Result<Self> {
        let database = Postgres::start(PostgresOptions::new(pair)).await?;
        connect(&database.url()).await?.batch_execute("CREATE TABLE effect (n bigserial, event_id text)").await?;
        init(rig, &["--consumer", "--database", &database.url()]).await?;

        let arrivals = Arc::new(Mutex::new(Vec::new()));
        let shared = Arc::clone(&arrivals);
        let receiver = Receiver::start(move |request| {
            shared.lock().unwrap().push(request.header("webhook-id").to_owned());
            Reply::Status(200)
        })?;
        rig.allow_webhooks()?;
        rig.set("deliver.retry_initial", "100ms")?;
        init(rig, &["--deliver"]).await?;
        let client = connect(&rig.postgres.url()).await?;
        client
            .execute(
                "INSERT INTO waljet.target (private_types, all_tenants, name, url) VALUES (true, true, 'all', $1)",
                &[&receiver.url("all")],
            )
            .await?;

        let (deliverer, consumer) = (rig.deliverer(&[], &[])?, JoinSet::new());
        let mut readers = Self { deliverer, consumer, database, arrivals, _receiver: receiver, gaps: [0; 2] };
        readers.start_consumer(rig, None).await?;
        let delivers = async || readers.log().contains("\"delivering\"");
        wait_for("the deliverer to start", LIMIT, delivers).await?;
        Ok(readers)
    }

    async fn start_consumer(&mut self, rig: &Rig, gap: Option<&str>) -> Result<()> {
        self.consumer.shutdown().await;
        let database = Database::new(&self.database.url(), NoTls)?;
        let mut consumer =
            waljet_consumer::connect(rig.nats.url(), database).await?.named("billing").subject("outbox.>");
        if let Some(gap) = gap {
            consumer = consumer.accept_gap(gap);
        }
        self.consumer.spawn(consumer.run(async |tx, event| {
            // A catch-up publishes events again that the consumer may have processed.
            let sql = "INSERT INTO effect (event_id) SELECT $1::text WHERE waljet.first_time('billing', $1::text)";
            tx.execute(sql, &[&event.id()]).await?;
            anyhow::Ok(())
        }));
        Ok(())
    }

    /// Kills the consumer or the deliverer, and starts it again without accepting a gap.
    pub(super) async fn kill_one(&mut self, rig: &Rig, random: &mut fastrand::Rng) -> Result<()> {
        if random.bool() {
            return self.start_consumer(rig, None).await;
        }
        self.deliverer.kill()?;
        self.deliverer = rig.deliverer(&[], &[])?;
        Ok(())
    }

    /// Notes that the stream has lost messages.
    pub(super) fn expect_gap(&mut self) {
        self.gaps = self.gaps.map(|gaps| gaps + 1);
    }

    /// Notes that the database with the targets went back. The consumer has another one.
    pub(super) fn expect_gap_of_targets(&mut self) {
        self.gaps[1] += 1;
    }

    /// Accepts the gap of each that has ended with one.
    pub(super) async fn operate(&mut self, rig: &Rig) -> Result<()> {
        if let Some(ended) = self.consumer.try_join_next() {
            let Err(error) = ended? else { bail!("the consumer has ended without an error") };
            let hint = error.fault().hint.as_deref().unwrap_or_default();
            // A running consumer only stops. Its next start names the gap.
            if hint.contains("start the consumer again") && self.gaps[0] > 0 {
                return self.start_consumer(rig, None).await;
            }
            let gap = hint.split_once("accept_gap(\"").and_then(|(_, rest)| rest.split_once('"'));
            let (gap, _) = gap.with_context(|| format!("the consumer has ended: {error}"))?;
            self.gaps[0] = self.gaps[0].checked_sub(1).with_context(|| format!("a false gap: {error}"))?;
            self.start_consumer(rig, Some(gap)).await?;
        }
        if let Some(exit) = self.deliverer.ended()? {
            ensure!(exit.code() == Some(4), "the deliverer ended with {exit}");
            self.gaps[1] = self.gaps[1].checked_sub(1).context("the deliverer reports a false gap")?;
            self.deliverer = rig.deliverer(&[], &["--accept-gap"])?;
        }
        Ok(())
    }

    /// Returns the event id of each effect, in order.
    pub(super) async fn effects(&self) -> Result<Vec<String>> {
        let rows = connect(&self.database.url()).await?.query("SELECT event_id FROM effect ORDER BY n", &[]).await?;
        Ok(rows.iter().map(|row| row.get(0)).collect())
    }

    /// Returns the event ids of the webhooks without repetitions, as a receiver takes them.
    pub(super) fn first_arrivals(&self) -> Vec<String> {
        let (mut seen, mut arrivals) = (HashSet::new(), self.arrivals.lock().unwrap().clone());
        arrivals.retain(|id| seen.insert(id.clone()));
        arrivals
    }

    pub(super) fn log(&self) -> String {
        self.deliverer.log()
    }
}
