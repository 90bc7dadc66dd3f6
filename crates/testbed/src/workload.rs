//! An orders service that writes its rows and its outbox in one transaction, like a real application.
//!
//! Its committed events are read from the outbox table afterwards ([`Comparison`](crate::Comparison)): if a server is
//! killed during a commit, only the table shows whether it succeeded.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::{Context, Result};
use tokio::task::JoinSet;
use tokio_postgres::{Client, NoTls, Statement};

/// How long a worker waits before it reconnects.
const RECONNECT_DELAY: Duration = Duration::from_millis(100);

/// How often a worker checks whether the next phase has begun.
const PHASE_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// The options of the service.
#[derive(Debug, Clone)]
pub struct WorkloadOptions {
    /// The database.
    pub url: String,
    /// The number of connections that work at the same time.
    pub workers: usize,
    /// The number of orders; each is an ordering key.
    pub keys: usize,
    /// The total number of transactions, including rolled back ones; `None` means until it is stopped.
    pub transactions: Option<u64>,
    /// The number of transactions per second of all workers; `None` means as many as possible.
    pub rate: Option<f64>,
    /// Determines which transactions are rolled back, and their size.
    pub seed: u64,
}

impl WorkloadOptions {
    /// Returns the options for four workers with 50 keys that run until they are stopped.
    #[must_use]
    pub fn new(url: impl Into<String>) -> Self {
        Self { url: url.into(), workers: 4, keys: 50, transactions: None, rate: None, seed: 1 }
    }
}

/// The totals of the service. A commit without an answer counts as failed, whatever its result is.
#[derive(Debug, Default)]
pub struct Counters {
    /// Transactions that were committed.
    pub committed: AtomicU64,
    /// Events in them.
    pub events: AtomicU64,
    /// Transactions that were rolled back on purpose.
    pub rolled_back: AtomicU64,
    /// Committed transactions in which a savepoint with an event was rolled back.
    pub savepoints: AtomicU64,
    /// Transactions that ended with an error, for example because the server was killed.
    pub failed: AtomicU64,
}

impl Counters {
    /// Reads one counter.
    #[must_use]
    pub fn get(counter: &AtomicU64) -> u64 {
        counter.load(Ordering::Relaxed)
    }

    fn add(counter: &AtomicU64, number: u64) {
        counter.fetch_add(number, Ordering::Relaxed);
    }
}

/// The running service.
#[derive(Debug)]
pub struct Workload {
    counters: Arc<Counters>,
    shared: Arc<WorkloadState>,
    workers: JoinSet<()>,
}

#[derive(Debug)]
struct WorkloadState {
    options: WorkloadOptions,
    stop: AtomicBool,
    started: AtomicU64,
    /// How many more transactions may begin in this phase.
    allowed: AtomicU64,
}

impl Workload {
    /// Creates the table of orders, and starts the workers.
    pub async fn start(options: WorkloadOptions) -> Result<Self> {
        let client = connect(&options.url).await?;
        client.batch_execute(&orders_sql(options.keys)).await.context("create the table of orders")?;
        let counters = Arc::new(Counters::default());
        let shared = Arc::new(WorkloadState {
            options,
            stop: AtomicBool::new(false),
            started: AtomicU64::new(0),
            allowed: AtomicU64::new(u64::MAX),
        });
        let mut workers = JoinSet::new();
        for number in 0..shared.options.workers {
            let (shared, counters) = (Arc::clone(&shared), Arc::clone(&counters));
            workers.spawn(async move { shared.work(number as u64, &counters).await });
        }
        Ok(Self { counters, shared, workers })
    }

    /// Returns the totals so far.
    #[must_use]
    pub fn counters(&self) -> &Arc<Counters> {
        &self.counters
    }

    /// Begins a phase: the workers do this many transactions, and then wait for the next call.
    ///
    /// Without phases, a slow machine gets more work, because its faults last longer.
    pub fn allow(&self, transactions: u64) {
        self.shared.allowed.store(transactions, Ordering::Relaxed);
    }

    /// Waits until all transactions are finished. If their number is not limited, only [`stop`](Self::stop) ends them.
    pub async fn finish(mut self) -> Arc<Counters> {
        while self.workers.join_next().await.is_some() {}
        self.counters
    }

    /// Lets each worker finish its transaction, and stops.
    pub async fn stop(self) -> Arc<Counters> {
        self.shared.stop.store(true, Ordering::Relaxed);
        self.finish().await
    }
}

/// Commits one transaction with this many events of one key that no worker uses.
pub async fn large_transaction(url: &str, events: u32, payload_bytes: u32) -> Result<()> {
    let client = connect(url).await?;
    client
        .execute(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'order', 'large', 'imported',
                    jsonb_build_object('version', before + n, 'filler', repeat('x', $2))
             FROM (SELECT coalesce(max((payload->>'version')::bigint), 0) AS before FROM outbox WHERE aggregate_id = 'large') AS last,
                  generate_series(1::bigint, $1) AS n",
            &[&i64::from(events), &(payload_bytes as i32)],
        )
        .await
        .context("commit the large transaction")?;
    Ok(())
}

/// Connects, and keeps the connection running until the client is dropped.
pub async fn connect(url: &str) -> Result<Client> {
    let (client, connection) = tokio_postgres::connect(url, NoTls).await.context("connect to PostgreSQL")?;
    tokio::spawn(async move {
        // The client reports the end of the connection, too.
        let _ = connection.await;
    });
    Ok(client)
}

fn orders_sql(keys: usize) -> String {
    format!(
        "CREATE TABLE IF NOT EXISTS orders (id int PRIMARY KEY, version bigint NOT NULL DEFAULT 0);
         INSERT INTO orders SELECT n FROM generate_series(1, {keys}) AS n ON CONFLICT DO NOTHING;"
    )
}

/// Increases an order's version by the number of events, and writes one event for each version.
const CHANGE: &str = "
    WITH changed AS (UPDATE orders SET version = version + $2 WHERE id = $1 RETURNING version)
    INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
    SELECT 'order', $1::text, CASE WHEN n = 1 THEN 'created' ELSE 'changed' END,
           jsonb_build_object('order', $1, 'version', version - $2 + n),
           jsonb_build_object('traceparent', '00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01')
    FROM changed, generate_series(1::bigint, $2) AS n ORDER BY n";

/// An event that must never be published.
const PHANTOM: &str = "
    INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
    VALUES ('order', 'phantom', 'rolled-back', '{}')";

impl WorkloadState {
    async fn work(&self, number: u64, counters: &Counters) {
        let mut random = fastrand::Rng::with_seed(self.options.seed.wrapping_mul(1_000_003).wrapping_add(number));
        let pause = self.options.rate.map(|rate| Duration::from_secs_f64(self.options.workers as f64 / rate));
        while !self.done() {
            let Ok((client, change)) = self.connect().await else {
                tokio::time::sleep(RECONNECT_DELAY).await;
                continue;
            };
            while self.may_continue().await && self.begin_next() {
                let next = pause.map(|pause| tokio::time::Instant::now() + pause);
                if self.transaction(&client, &change, &mut random, counters).await.is_err() {
                    Counters::add(&counters.failed, 1);
                    break;
                }
                if let Some(next) = next {
                    tokio::time::sleep_until(next).await;
                }
            }
        }
    }

    /// Connects, and prepares [`CHANGE`]. To plan it costs the server more than to execute it.
    async fn connect(&self) -> Result<(Client, Statement)> {
        let client = connect(&self.options.url).await?;
        let change = client.prepare(CHANGE).await?;
        Ok((client, change))
    }

    fn done(&self) -> bool {
        let all = self.options.transactions.is_some_and(|all| self.started.load(Ordering::Relaxed) >= all);
        all || self.stop.load(Ordering::Relaxed)
    }

    /// Waits until the phase allows another transaction. Returns false if the work has ended.
    async fn may_continue(&self) -> bool {
        while !self.done() {
            if self.allowed.try_update(Ordering::Relaxed, Ordering::Relaxed, |left| left.checked_sub(1)).is_ok() {
                return true;
            }
            tokio::time::sleep(PHASE_POLL_INTERVAL).await;
        }
        false
    }

    fn begin_next(&self) -> bool {
        let number = self.started.fetch_add(1, Ordering::Relaxed);
        self.options.transactions.is_none_or(|all| number < all)
    }

    /// Executes one transaction. Most have one to five events, some have fifty. A tenth is rolled back, and a tenth has
    /// a savepoint that is rolled back.
    async fn transaction(
        &self,
        client: &Client,
        change: &Statement,
        random: &mut fastrand::Rng,
        counters: &Counters,
    ) -> Result<()> {
        let events = if random.u8(0..50) == 0 { 50 } else { random.i64(1..=5) };
        let key = random.i32(1..=self.options.keys as i32);
        let kind = random.u8(0..10);
        client.batch_execute("BEGIN").await?;
        client.execute(change, &[&key, &events]).await?;
        if kind == 1 {
            client.batch_execute(&format!("SAVEPOINT s; {PHANTOM}; ROLLBACK TO SAVEPOINT s")).await?;
        }
        if kind == 0 {
            client.batch_execute("ROLLBACK").await?;
            Counters::add(&counters.rolled_back, 1);
            return Ok(());
        }
        client.batch_execute("COMMIT").await?;
        Counters::add(&counters.committed, 1);
        Counters::add(&counters.events, events as u64);
        Counters::add(&counters.savepoints, u64::from(kind == 1));
        Ok(())
    }
}
