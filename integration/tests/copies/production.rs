//! The original of the copies. It has everything that a copy must not act on.

use std::sync::{Arc, Mutex};

use anyhow::{Result, ensure};
use tokio::sync::oneshot;
use tokio_postgres::NoTls;
use waljet_consumer::Database;
use waljet_integration::{LIMIT, newest, run_cli, run_cli_with, sql_on};
use waljet_testbed::{Received, Receiver, Reply, Rig};

use super::{dump, publish, until};
use crate::webhooks::is_signed;

const ROLES: &str = "CREATE ROLE waljet LOGIN REPLICATION; CREATE ROLE shop LOGIN";
const INIT: [&str; 8] =
    ["init", "--timers", "--with", "dispatch,deliver", "--grant-to", "waljet", "--producer", "shop"];

/// A dead letter of the relay, and two timers.
const MORE: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '7', E'cre\\nated');
    SELECT waljet.schedule(type, '1', now() + interval '1 day')
    FROM unnest('{order.overdue, report.due}'::text[]) type";

/// Relay, dispatcher and deliverer in one process, with the least privileges, and the endpoint of a customer.
pub(super) struct Production {
    pub(super) rig: Rig,
    /// It refuses events of the type `order.failed`.
    pub(super) endpoint: Receiver,
    requests: Arc<Mutex<Vec<Received>>>,
}

impl Production {
    /// Returns when one event has had its effects, and a later one has failed for the consumer and for the target.
    pub(super) async fn start(settings: &[(&str, &str)]) -> Result<Self> {
        let (mut rig, requests) = (newest().await?, Arc::new(Mutex::new(Vec::new())));
        let received = Arc::clone(&requests);
        let endpoint = Receiver::start(move |request| {
            received.lock().unwrap().push(request.clone());
            Reply::Status(if String::from_utf8_lossy(&request.body).contains("order.failed") { 500 } else { 200 })
        })?;
        sql_on(&rig, ROLES).await?;
        rig.set("postgres.url", &url(&rig, "waljet"))?;
        rig.allow_webhooks()?;
        settings.iter().try_for_each(|(key, value)| rig.set(key, value))?;
        let init = run_cli_with(&rig, &[("WALJET_POSTGRES__URL", &rig.postgres.url())], &INIT).await?;
        ensure!(init.code == 0, "{}", init.err);
        sql_on(&rig, "INSERT INTO waljet.public_event_type VALUES ('order.*'), ('report.*')").await?;
        sql_on(&rig, &format!("INSERT INTO waljet.target (name, url) VALUES ('acme', '{}')", endpoint.url("acme")))
            .await?;
        rig.start_relay_with(&["run", "--with", "dispatch,deliver"])?;
        rig.ready().await?;
        with_worker(&rig, &rig.nats.url(), &Mutex::default(), async {
            publish(&rig, "created").await?;
            publish(&rig, "failed").await?;
            sql_on(&rig, MORE).await?;
            until(&rig, "EXISTS (SELECT FROM waljet.consumer_event WHERE dead)").await?;
            until(&rig, "EXISTS (SELECT FROM waljet.target_event WHERE payload IS NOT NULL)").await
        })
        .await?;
        // This target begins at a sequence that the stream of a copy has not reached.
        sql_on(&rig, &format!("INSERT INTO waljet.target (name, url) VALUES ('late', '{}')", endpoint.url("late")))
            .await?;
        Ok(Self { rig, endpoint, requests })
    }

    /// Stops its process.
    pub(super) fn stop(&mut self) -> Result<()> {
        self.rig.relay()?.terminate(LIMIT).map(drop)
    }

    /// Restores a dump of its database into that of another rig.
    pub(super) async fn dump_into(&self, copy: &Rig) -> Result<()> {
        sql_on(copy, ROLES).await?;
        dump(&self.rig, copy)
    }

    /// Returns the ids of the webhooks to a path.
    pub(super) fn webhooks(&self, path: &str) -> Vec<String> {
        let requests = self.requests.lock().unwrap();
        let to_path = requests.iter().filter(|request| request.path() == path);
        to_path.map(|request| request.header("webhook-id").to_owned()).collect()
    }

    /// Checks that the customer has got requests only from this installation. Each rig has its own master key.
    pub(super) async fn check_customer(&self) -> Result<()> {
        for target in ["acme", "late"] {
            let secret = run_cli(&self.rig, &["targets", "secret", target]).await?.out;
            for request in self.requests.lock().unwrap().iter().filter(|request| request.path() == target) {
                ensure!(is_signed(request, secret.trim())?, "a copy has sent this to a customer: {}", request.head);
            }
        }
        Ok(())
    }
}

/// Returns the URL of a rig's database for a role.
pub(super) fn url(rig: &Rig, role: &str) -> String {
    rig.postgres.url().replace("postgres@", &format!("{role}@"))
}

/// Runs a worker of consumer `billing` during some steps. It adds the id of each event that it gets to `calls`.
pub(super) async fn with_worker(
    rig: &Rig,
    nats: &str,
    calls: &Mutex<Vec<String>>,
    steps: impl Future<Output = Result<()>>,
) -> Result<()> {
    let (stop, stopped) = oneshot::channel::<()>();
    let consumer = waljet_consumer::connect(nats, Database::new(&url(rig, "shop"), NoTls)?).await?;
    let worker = consumer.named("billing").worker_for("order.*").attempts(1).stop_when(async { _ = stopped.await });
    let worker = worker.run(async |_, event| {
        calls.lock().unwrap().push(event.id().to_string());
        ensure!(event.full_type() != "order.failed", "the card was declined");
        anyhow::Ok(())
    });
    let steps = async { steps.await.map(|()| drop(stop)) };
    tokio::try_join!(async { anyhow::Ok(worker.await?) }, Box::pin(steps)).map(drop)
}
