//! Durable servers, a relay, and a receiver whose behaviour depends on the path.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use anyhow::Result;
use tokio_postgres::Client;
use waljet_integration::options;
use waljet_testbed::{Durability, Pair, Receiver, Reply, Rig, connect, wait_for};

pub(super) const LIMIT: Duration = Duration::from_secs(300);
const PAYLOAD_BYTES: &str = "1024";

/// What was measured, and the result.
pub(super) type Row = (String, String);

pub(super) struct Setup {
    pub(super) rig: Rig,
    pub(super) client: Client,
    receiver: Receiver,
    /// When each request was accepted, with the number of its event if the path is `numbered`.
    arrivals: Arc<Mutex<Vec<(Instant, u64)>>>,
}

impl Setup {
    pub(super) async fn start() -> Result<Self> {
        let mut options = options(&Pair::newest()?)?;
        options.postgres.durability = Durability::Durable;
        let mut rig = Rig::start(options).await?;
        rig.allow_webhooks()?;
        rig.up().await?;
        let arrivals = Arc::<Mutex<Vec<_>>>::default();
        let shared = arrivals.clone();
        let receiver = Receiver::start(move |request| {
            let number = match request.path() {
                "down" => return Reply::Status(503),
                "numbered" => request.number("n"),
                _ => 0,
            };
            shared.lock().unwrap_or_else(PoisonError::into_inner).push((Instant::now(), number));
            Reply::Status(204)
        })?;
        Ok(Self { client: connect(&rig.postgres.url()).await?, rig, receiver, arrivals })
    }

    fn arrivals(&self) -> MutexGuard<'_, Vec<(Instant, u64)>> {
        self.arrivals.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds targets whose names and tenants are 0, 1, and so on. `path` is an expression of this number `t`.
    pub(super) async fn add_targets(&self, count: usize, path: &str) -> Result<()> {
        self.client.batch_execute("INSERT INTO waljet.public_event_type VALUES ('*') ON CONFLICT DO NOTHING").await?;
        let sql = format!(
            "INSERT INTO waljet.target (name, url, tenant_id) SELECT t, $1 || {path}, t FROM generate_series(0, {count} - 1) t"
        );
        Ok(self.client.execute(&sql, &[&self.receiver.url("")]).await.map(drop)?)
    }

    /// Stores events in the stream. `tenant` and `key` are expressions of their number `n`.
    pub(super) async fn store(&self, count: usize, tenant: &str, key: &str) -> Result<()> {
        self.store_sized(count, tenant, key, PAYLOAD_BYTES).await
    }

    /// The same, with an expression for the bytes of the payload.
    pub(super) async fn store_sized(&self, count: usize, tenant: &str, key: &str, bytes: &str) -> Result<()> {
        let sql = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
             SELECT 'order', {key}, 'created', {tenant}, jsonb_build_object('text', repeat('x', {bytes} - 12)) FROM generate_series(1, {count}) n"
        );
        self.client.batch_execute(&sql).await?;
        self.client.batch_execute("VACUUM ANALYZE outbox").await?;
        self.client.batch_execute("CHECKPOINT").await?;
        self.rig.settle(LIMIT).await
    }

    /// Waits for this many arrivals, and takes them.
    pub(super) async fn take_arrivals(&self, count: usize) -> Result<Vec<(Instant, u64)>> {
        wait_for("the requests", LIMIT, async || self.arrivals().len() >= count).await?;
        Ok(std::mem::take(&mut self.arrivals()))
    }

    /// Waits until a query returns true.
    pub(super) async fn until(&self, query: &str) -> Result<()> {
        let sql = format!("SELECT FROM pg_sleep(0.2) WHERE ({query})");
        wait_for(query, LIMIT, async || self.client.query_opt(&sql, &[]).await).await.map(drop)
    }
}
