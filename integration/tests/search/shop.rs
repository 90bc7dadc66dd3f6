//! A shop with one process and one role of waljet, which has only the permissions in NATS that it prints.
//!
//! Consumer `billing` takes the events of orders whose type ends in `d`, and target `acme` takes the paid ones of its tenant.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use anyhow::{Result, ensure};
use tokio_postgres::NoTls;
use waljet_consumer::{Database, Nats, Rejected};
use waljet_integration::{LIMIT, newest, run_cli_with, sql_on};
use waljet_testbed::{Receiver, Reply, Rig, connect, wait_for};

use crate::status_page::TOKEN;
use crate::workers::{restrict_nats, url};

/// It has more digits than a number of JavaScript.
pub(super) const TOTAL: &str = "1234567890123456789";

pub(super) struct Shop {
    pub(super) rig: Rig,
    /// Until then, the handler rejects the events of order 42, and the endpoint is gone for case 410.
    is_repaired: Arc<AtomicBool>,
    _receiver: Receiver,
}

impl Shop {
    pub(super) async fn open() -> Result<Self> {
        let mut rig = newest().await?;
        sql_on(&rig, "CREATE ROLE waljet LOGIN PASSWORD 'secret'; CREATE ROLE shop LOGIN PASSWORD 'secret'").await?;
        rig.set("postgres.url", &url(&rig, "waljet"))?;
        rig.set("admin.token", TOKEN)?;
        rig.set_raw("dead_letter.redact", "[\"iban\"]")?;
        rig.allow_webhooks()?;
        restrict_nats(&mut rig, "_WORKERS").await?;
        let init = ["init", "--timers", "--with", "dispatch,deliver", "--grant-to", "waljet", "--producer", "shop"];
        let init = run_cli_with(&rig, &[("WALJET_POSTGRES__URL", &rig.postgres.url())], &init).await?;
        ensure!(init.code == 0, "{}", init.err);
        rig.start_relay_with(&["run", "--with", "dispatch,deliver"])?;
        rig.ready().await?;

        let is_repaired = Arc::new(AtomicBool::new(false));
        let is_back = Arc::clone(&is_repaired);
        let receiver = Receiver::start(move |request| match request.number("case") {
            410 if !is_back.load(Relaxed) => Reply::Status(410),
            408 => Reply::Never,
            422 => Reply::Status(422),
            503 => Reply::Status(503),
            _ => Reply::Status(200),
        })?;
        let target =
            "INSERT INTO waljet.target (name, url, tenant_id, events) VALUES ('acme', $1, 'Łódź', '{order.paid}')";
        sql_on(&rig, "INSERT INTO waljet.public_event_type VALUES ('order.*')").await?;
        connect(&url(&rig, "shop")).await?.execute(target, &[&receiver.url("acme")]).await?;
        Ok(Self { rig, is_repaired, _receiver: receiver })
    }

    /// Commits an event of tenant Łódź, and returns its id. `case` tells the endpoint how to answer.
    pub(super) async fn publish(&self, aggregate: &str, event_type: &str, case: u16) -> Result<String> {
        let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
            VALUES (split_part($1, '/', 1), split_part($1, '/', 2), $2, 'Łódź', $3::text::jsonb) RETURNING id::text";
        let payload = format!(r#"{{"case": {case}, "total": {TOTAL}, "iban": "DE7", "note": "<i>rush"}}"#);
        let client = connect(&url(&self.rig, "shop")).await?;
        Ok(client.query_one(sql, &[&aggregate, &event_type, &payload]).await?.try_get(0)?)
    }

    pub(super) fn repair(&self) {
        self.is_repaired.store(true, Relaxed);
    }

    /// Runs a test while a worker of `billing` runs.
    pub(super) async fn with_worker(&self, test: impl Future<Output = Result<()>>) -> Result<()> {
        let nats = Nats::new(self.rig.nats.url().replace("://", "://worker:secret@")).inbox_prefix("_WORKERS");
        let consumer = waljet_consumer::connect(nats, Database::new(&url(&self.rig, "shop"), NoTls)?).await?;
        let is_repaired = Arc::clone(&self.is_repaired);
        let worker = consumer.named("billing").worker_for("order.*d").run(async |_, event| {
            let is_refused = event.aggregate_id().as_deref() == Some("42") && !is_repaired.load(Relaxed);
            if is_refused { Err(anyhow::Error::from(Rejected::new("<i>no such customer"))) } else { Ok(()) }
        });
        let test = async {
            let client = connect(&self.rig.postgres.url()).await?;
            let serves = async || client.query_opt("SELECT FROM waljet.consumer_dispatch WHERE workers = 1", &[]).await;
            wait_for("the worker", LIMIT, serves).await?;
            test.await
        };
        tokio::select! {
            tested = Box::pin(test) => tested,
            ended = Box::pin(worker) => anyhow::bail!("the worker has ended: {ended:?}"),
        }
    }
}
