//! The third part of the demo: a customer's endpoint fails and comes back.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::{Result, ensure};
use waljet_testbed::{Program, Received, Receiver, Reply, Rig, connect, wait_for};

use crate::progress::DemoProgress;

/// The events before the outage, and as many during it.
const EVENTS: usize = 100;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

/// What the endpoint has seen.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Webhooks {
    pub(crate) committed: usize,
    pub(crate) arrived: usize,
    pub(crate) refused: usize,
    pub(crate) reordered: usize,
}

#[derive(Default)]
struct Customer {
    is_down: bool,
    ids: HashSet<String>,
    versions: HashMap<u64, u64>,
    seen: Webhooks,
}

impl Customer {
    fn respond(&mut self, request: &Received) -> Reply {
        if self.is_down {
            self.seen.refused += 1;
            return Reply::Status(503);
        }
        if self.ids.insert(request.header("webhook-id").to_owned()) {
            let version = request.number("version");
            self.seen.arrived += 1;
            self.seen.reordered +=
                usize::from(self.versions.insert(request.number("invoice"), version) > Some(version));
        }
        Reply::Status(204)
    }
}

fn lock(customer: &Mutex<Customer>) -> MutexGuard<'_, Customer> {
    customer.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Returns the result, and the endpoint, which responds until it is dropped.
pub(crate) async fn show(rig: &Rig, deliverer: &Program, progress: &DemoProgress) -> Result<(Webhooks, Receiver)> {
    let customer = Arc::new(Mutex::new(Customer::default()));
    let shared_customer = customer.clone();
    let endpoint = Receiver::start(move |request| lock(&shared_customer).respond(request))?;
    let client = connect(&rig.postgres.url()).await?;
    let commit = async |after: usize| {
        let sql = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'invoice', n % 10, 'changed', jsonb_build_object('invoice', n % 10, 'version', {after} + n) FROM generate_series(1, {EVENTS}) n"
        );
        client.batch_execute(&sql).await
    };
    let until = async |condition: &str| {
        let sql = format!("SELECT FROM waljet.target_status WHERE {condition}");
        let waited = wait_for(condition, WAIT_TIMEOUT, async || client.query_opt(&sql, &[]).await).await;
        waited.map_err(|error| error.context(deliverer.log()))
    };

    let add = format!(
        "INSERT INTO waljet.target (name, url, events) VALUES ('acme', '{}', '{{invoice.*}}')",
        endpoint.url("hooks")
    );
    for statement in ["INSERT INTO waljet.public_event_type (pattern) VALUES ('invoice.*')", &add] {
        progress.show(&format!("webhooks: {statement}"));
        client.batch_execute(statement).await?;
    }
    commit(0).await?;
    until(&format!("delivered = {EVENTS}")).await?;

    progress.show(&format!("{EVENTS} signed requests have arrived; now the endpoint answers 503"));
    lock(&customer).is_down = true;
    commit(EVENTS).await?;
    until(&format!("state = 'unhealthy' AND waiting = {EVENTS}")).await?;
    progress.show(&format!(
        "waljet targets\n{}",
        String::from_utf8_lossy(&rig.waljet(&["targets"]).await?.stdout).trim_end()
    ));

    progress.show("the endpoint is back; the next probe finds that out, and the waiting events follow");
    lock(&customer).is_down = false;
    until("state = 'healthy' AND waiting = 0").await?;
    let seen = Webhooks { committed: 2 * EVENTS, ..lock(&customer).seen };
    ensure!(seen.arrived == seen.committed && seen.reordered == 0, "webhooks were lost or reordered: {seen:?}");
    Ok((seen, endpoint))
}
