//! A worker and a receiver of webhooks that note the type of each event in its order.

use std::sync::{Arc, Mutex, PoisonError};

use anyhow::{Context, Result, ensure};
use futures_util::future::LocalBoxFuture;
use serde_json::Value;
use tokio_postgres::NoTls;
use waljet_consumer::{Database, connect};
use waljet_testbed::{Receiver, Reply, Rig, wait_for};

use crate::{LIMIT, sql_on, until_true};

/// The consumer `mail` and the target `all`, which get every event. The worker's effects are in table `seen`.
pub struct Readers {
    webhooks: Arc<Mutex<Vec<Value>>>,
    _receiver: Receiver,
}

impl Readers {
    /// Declares both in a database that has their tables.
    pub async fn declare(rig: &Rig) -> Result<Self> {
        let webhooks = Arc::<Mutex<Vec<Value>>>::default();
        let bodies = Arc::clone(&webhooks);
        let receiver = Receiver::start(move |request| {
            let mut body: Value = serde_json::from_slice(&request.body).unwrap_or_default();
            body["id"] = request.header("webhook-id").into();
            bodies.lock().unwrap_or_else(PoisonError::into_inner).push(body);
            Reply::Status(200)
        })?;
        let objects = format!(
            "CREATE TABLE seen (n bigint GENERATED ALWAYS AS IDENTITY, id text, type text, aggregate_id text);
            SELECT waljet.add_consumer('mail', '{{*}}');
            INSERT INTO waljet.target (private_types, all_tenants, name, url, events) VALUES (true, true, 'all', '{}', '{{*}}')",
            receiver.url("all")
        );
        sql_on(rig, &objects).await?;
        Ok(Self { webhooks, _receiver: receiver })
    }

    /// Runs the worker until `steps` end.
    pub fn with_worker<'a>(
        nats: &'a str,
        database: &'a str,
        steps: impl Future<Output = Result<()>> + 'a,
    ) -> LocalBoxFuture<'a, Result<()>> {
        Box::pin(async move {
            let worker = connect(nats, Database::new(database, NoTls)?).await?.named("mail").worker_for("*");
            let working = worker.run(async |tx, event| {
                let (id, kind, aggregate) =
                    (event.id().to_owned(), event.full_type().into_owned(), event.aggregate_id());
                let note = "INSERT INTO seen (id, type, aggregate_id) VALUES ($1, $2, $3)";
                anyhow::Ok(_ = tx.execute(note, &[&id, &kind, &aggregate.as_deref()]).await?)
            });
            tokio::select! {
                ended = Box::pin(working) => Err(anyhow::anyhow!("the worker has ended: {ended:?}")),
                done = Box::pin(steps) => done,
            }
        })
    }

    /// Waits until both have each row of the outbox, and checks that the worker has it once. Returns the types of the
    /// webhooks.
    pub async fn have_all_rows(&self, rig: &Rig) -> Result<Vec<String>> {
        let has_all = "NOT EXISTS (SELECT id::text FROM outbox EXCEPT SELECT id FROM seen)";
        until_true(rig, has_all).await.with_context(|| rig.log())?;
        let client = waljet_testbed::connect(&rig.postgres.url()).await?;
        let row = client.query_one("SELECT count(*), count(DISTINCT id) FROM seen", &[]).await?;
        let (effects, events): (i64, i64) = (row.try_get(0)?, row.try_get(1)?);
        ensure!(effects == events, "{events} events have {effects} effects");
        let arrived = wait_for("the webhooks", LIMIT, async || {
            let mut all = self.webhooks.lock().unwrap_or_else(PoisonError::into_inner).clone();
            // A webhook may be sent twice.
            let mut ids = std::collections::HashSet::new();
            all.retain(|body| ids.insert(body["id"].to_string()));
            ensure!(all.len() as i64 >= events, "{} of {events} have arrived", all.len());
            Ok(Some(all.iter().map(|body| body["type"].as_str().unwrap_or_default().to_owned()).collect::<Vec<_>>()))
        });
        arrived.await.with_context(|| rig.log())
    }
}
