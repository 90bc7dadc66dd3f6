//! A shop whose handler has `backoff` and `on_dead`, and which has withdrawn a release, from format 13 on.
//!
//! | events | what is stored |
//! | --- | --- |
//! | of the aggregate `bad` | the first is a dead letter, which the second has passed |
//! | `order.sent` | its backfill has given all. The third waits for its backoff, and is shelved, since its handler is gone |
//! | `order.paid` | the type was dropped. Two have had their effect, many were taken back, and the rest was cancelled |

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::{ConnectOptions, ServerAddr};
use futures_util::StreamExt;
use serde_json::Value;
use tokio::time::timeout;
use waljet_consumer::{OnDead, Rejected};
use waljet_testbed::Rig;

use super::built_in::{LATE_TYPES, built_in_url, request_backfill, worker};
use super::{Shop, succeeds};
use crate::LIMIT;

const BACKOFF: Duration = Duration::from_secs(30 * 24 * 3600);

impl Shop {
    /// Makes the history that is recorded, and stops `waljet serve`. Returns the same as [`Self::deploy_all_jobs`].
    pub async fn make_history_of_jobs(&mut self, rig: &mut Rig) -> Result<Value> {
        self.serve_without_nats_url(rig).await?;
        self.pass_over_events(rig).await?;
        let handler = self.deploy_all_jobs(rig).await?;
        self.until_events_are_skipped().await?;
        let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', 'bad', 'changed', jsonb_build_object('version', n) FROM generate_series(0, 1) n";
        self.client.batch_execute(sql).await?;
        self.until("(SELECT count(*) FROM effect) = 2").await?;

        let failed = "(SELECT count(*) FROM waljet.consumer_event WHERE due > now() + interval '29 days')";
        request_backfill(rig, "order.sent").await?;
        self.until(&format!("{failed} = 1")).await?;
        let locker = self.begin_backfill_and_hold_it(rig).await?;
        self.until(&format!("{failed} = 2")).await?;
        self.deploy_jobs(rig, &[]).await?;
        self.until(r"(SELECT bool_and(dead OR key LIKE E'%\tbackfill') FROM waljet.consumer_event)").await?;
        locker.batch_execute("ROLLBACK").await?;
        succeeds(rig, "consumers drop-type billing order.paid --yes").await?;
        self.until("(SELECT former_types #> '{0,noticed}' <> 'null' FROM waljet.consumer_declaration)").await?;
        self.stop().await?;
        self.allow_last_batch().await?;
        Ok(handler)
    }

    /// Fills a new database with the recording.
    pub async fn restore_jobs(&self) -> Result<()> {
        self.restore_database("jobs").await?;
        // The end of the recorded backoff comes closer every day.
        let renew = "UPDATE waljet.consumer_event SET due = due + (now() - stored_at)";
        Ok(self.client.batch_execute(renew).await?)
    }

    /// Starts a worker for all types. Returns its handler, as its requests to the dispatcher describe it.
    pub async fn deploy_all_jobs(&mut self, rig: &Rig) -> Result<Value> {
        self.deploy_jobs(rig, &LATE_TYPES).await?;
        let server: ServerAddr = built_in_url(rig)?.parse()?;
        let (user, password) = server.username().zip(server.password()).context("the URL of NATS has no login")?;
        let login = ConnectOptions::with_user_and_password(user.into(), password.into());
        let mut messages = login.connect(server).await?.subscribe(">").await?;
        let find_request = async {
            loop {
                let message = messages.next().await.context("the connection to NATS has ended")?;
                let request: Value = serde_json::from_slice(&message.payload).unwrap_or_default();
                if let Some(handler) = request.pointer("/handlers/0") {
                    return Ok(handler.clone());
                }
            }
        };
        timeout(LIMIT, find_request).await.context("the worker has sent no request")?
    }

    async fn deploy_jobs(&mut self, rig: &Rig, further_types: &[&str]) -> Result<()> {
        self.stop_consumer().await?;
        let refuses = self.refuses();
        let worker = worker(rig, further_types).await?.handler_backoff(BACKOFF).handler_on_dead(OnDead::Pass);
        self.consumer.spawn(worker.run(async move |tx, event| {
            let data: Value = event.json()?;
            ensure!(!(refuses && data["version"] == 0), Rejected::new("it is bad"));
            ensure!(!(refuses && data["version"] == 3), "the bank does not answer");
            tx.execute("INSERT INTO effect (event_id) VALUES ($1)", &[&event.id()]).await?;
            anyhow::Ok(())
        }));
        Ok(())
    }
}
