//! A service with a worker and a webhook target, and another service, which has a worker and reads the stream itself.
//!
//! All have only the privileges that `init` grants, and the permissions that `config nats-permissions` prints.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio_postgres::NoTls;
use waljet_consumer::Database;
use waljet_integration::{LIMIT, broker, nap, options, run_cli, run_cli_with, sql_on};
use waljet_testbed::{Pair, Receiver, Reply, Rig, connect, wait_for};

use crate::workers::url;

const EFFECTS: &str =
    "CREATE TABLE effect (n bigint GENERATED ALWAYS AS IDENTITY, reader text, aggregate int, version int);
    GRANT INSERT ON effect TO shop";

const INIT: [&str; 8] =
    ["init", "--timers", "--with", "dispatch,deliver", "--grant-to", "waljet", "--producer", "shop"];

pub(super) const RUN: [&str; 3] = ["run", "--with", "dispatch,deliver"];

/// The user of the test itself. A reload cannot add `no_auth_user`.
fn logins(more: &str) -> String {
    format!("authorization {{ users: [{{ user: test, password: test }}\n{more}] }}\nno_auth_user: test")
}

/// An event by its order and its version in that order.
type Version = (i32, i32);

pub(super) struct Shop {
    pub(super) rig: Rig,
    /// The events that the target has got, with repeats.
    webhooks: Arc<Mutex<Vec<Version>>>,
    _receiver: Receiver,
}

impl Shop {
    pub(super) async fn open(pair: &Pair, polls: bool) -> Result<Self> {
        Self::open_with(pair, polls, &[]).await
    }

    pub(super) async fn open_with(pair: &Pair, polls: bool, settings: &[(&str, &str)]) -> Result<Self> {
        let mut options = options(pair)?;
        (options.nats.extra, options.polls) = (logins(""), polls);
        let mut rig = Rig::start(options).await?;
        sql_on(&rig, "CREATE ROLE waljet LOGIN PASSWORD 'secret'; CREATE ROLE shop LOGIN PASSWORD 'secret'").await?;
        sql_on(&rig, "CREATE DATABASE other").await?;
        for database in [rig.postgres.url(), other(&rig.postgres.url())] {
            connect(&database).await?.batch_execute(EFFECTS).await?;
        }
        let own = url(&rig, "waljet");
        rig.set("postgres.url", &own)?;
        rig.set("postgres.on_gap", "catch-up")?;
        rig.set("dispatch.databases", &format!("{own},{}", other(&own)))?;
        settings.iter().try_for_each(|(key, value)| match *value {
            "true" | "false" => rig.set_raw(key, value),
            text => rig.set(key, text),
        })?;
        rig.allow_webhooks()?;
        let permissions = run_cli(&rig, &["config", "nats-permissions", "--for", "process"]).await?.out;
        rig.nats.reload(&logins(&format!("{{ user: process, password: secret\n{permissions} }}"))).await?;
        rig.set("nats.user", "process")?;
        rig.set("nats.password", "secret")?;

        let webhooks = Arc::<Mutex<Vec<Version>>>::default();
        let got = Arc::clone(&webhooks);
        let receiver = Receiver::start(move |request| {
            got.lock().unwrap().push((request.number("order") as i32, request.number("version") as i32));
            Reply::Status(200)
        })?;
        let target = format!(
            "INSERT INTO waljet.target (private_types, all_tenants, name, url) VALUES (true, true, 'acme', '{}')",
            receiver.url("acme")
        );
        let mut shop = Self { rig, webhooks, _receiver: receiver };
        shop.init().await?;
        let for_workers = ["init", "--consumer", "--grant-to", "shop", "--dispatcher", "waljet"];
        shop.as_administrator(&other(&shop.rig.postgres.url()), &for_workers).await?;
        // The reader that needs no dispatcher owns its consumer.
        shop.as_administrator(&other(&shop.rig.postgres.url()), &["init", "--consumer", "--dispatcher", "shop"])
            .await?;
        sql_on(&shop.rig, &target).await?;
        shop.rig.start_relay_with(&RUN)?;
        shop.rig.ready().await?;
        Ok(shop)
    }

    /// Creates what is missing, such as the stream.
    pub(super) async fn init(&self) -> Result<()> {
        self.as_administrator(&self.rig.postgres.url(), &INIT).await
    }

    /// Commits these versions of one order, with about 1 KiB each.
    pub(super) async fn place(&self, versions: RangeInclusive<u32>) -> Result<()> {
        let (first, last) = versions.into_inner();
        let sql = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'order', '1', 'changed', jsonb_build_object('order', 1, 'version', n, 'note', repeat('x', 600))
             FROM generate_series({first}, {last}) n"
        );
        sql_on(&self.rig, &sql).await
    }

    /// Replaces the process by another command.
    pub(super) fn restart(&mut self, command: &[&str]) -> Result<()> {
        if self.rig.relay()?.ended()?.is_none() {
            self.rig.relay()?.terminate(LIMIT)?;
        }
        self.rig.start_relay_with(command)
    }

    /// Follows the hint of a hole. The user of the process may not delete the stream, so a second hint follows.
    pub(super) async fn repair(&mut self, hint: &str) -> Result<()> {
        self.rig.relay()?.terminate(LIMIT)?;
        let refused = run_cli(&self.rig, &printed(hint, "stop the relay, and run: waljet ")?).await?.err;
        broker(&self.rig).await?.delete_stream(printed(&refused, "nats stream rm ")?[0]).await?;
        let output = run_cli(&self.rig, &printed(&refused, "then: waljet ")?).await?;
        ensure!(output.code == 0, "{}{}", output.out, output.err);
        self.rig.relay()?.start_again()
    }

    /// Returns how many requests the target has got.
    pub(super) fn webhooks(&self) -> usize {
        self.webhooks.lock().unwrap().len()
    }

    /// Runs a test beside the readers, and starts them again when one stops at a gap, as a platform would.
    pub(super) async fn with_readers(mut self, test: impl AsyncFnOnce(&mut Self) -> Result<()>) -> Result<()> {
        let (nats, own) = (self.rig.nats.url(), url(&self.rig, "shop"));
        let keep_running = async |name, database: String, is_worker| loop {
            println!("{:?}", read(&nats, name, &database, is_worker).await.map_err(|error| format!("{error:#}")));
            nap(1000).await;
        };
        let test = async {
            self.until_declared().await?;
            test(&mut self).await
        };
        tokio::select! {
            never = keep_running("billing", own.clone(), true) => never,
            never = keep_running("shipping", other(&own), true) => never,
            never = keep_running("archive", other(&own), false) => never,
            result = Box::pin(test) => result,
        }
    }

    async fn as_administrator(&self, database: &str, command: &[&str]) -> Result<()> {
        let output = run_cli_with(&self.rig, &[("WALJET_POSTGRES__URL", database)], command).await?;
        ensure!(output.code == 0, "{command:?}: {}{}", output.out, output.err);
        Ok(())
    }

    /// Runs the three readers. They end only at a fault.
    pub(super) fn readers(&self) -> impl Future<Output = Result<()>> + use<> {
        let (nats, own) = (self.rig.nats.url(), url(&self.rig, "shop"));
        async move {
            let other = other(&own);
            tokio::try_join!(
                read(&nats, "billing", &own, true),
                read(&nats, "shipping", &other, true),
                read(&nats, "archive", &other, false)
            )?;
            Ok(())
        }
    }

    /// Waits until both workers have declared their types.
    pub(super) async fn until_declared(&self) -> Result<()> {
        let declared = async || {
            let status: Value = serde_json::from_str(&self.rig.get("/status").await?.body)?;
            let consumers = status["dispatch"]["consumers"].as_array().into_iter().flatten();
            anyhow::Ok(consumers.filter(|consumer| consumer["workers"] == 1).count() == 2)
        };
        wait_for("the workers", LIMIT, declared).await.with_context(|| self.rig.log())
    }

    /// Waits until all readers have all events. Checks that each event has had one effect, in the order of its
    /// aggregate. Returns how many webhooks were repeated.
    pub(super) async fn check(&self) -> Result<usize> {
        self.rig.settle(LIMIT).await?;
        self.rig.compare().await?.check_by_key()?;
        self.check_effects(self.rig.stored().await? as usize).await
    }

    /// The same for so many events, without a look at the stream.
    pub(super) async fn check_effects(&self, events: usize) -> Result<usize> {
        let own = self.rig.postgres.url();
        for (reader, database) in [("billing", own.clone()), ("shipping", other(&own)), ("archive", other(&own))] {
            let client = connect(&database).await?;
            let count = async || {
                let row = client.query_one("SELECT count(*) FROM effect WHERE reader = $1", &[&reader]).await?;
                Ok(row.get::<_, i64>(0) as usize)
            };
            until_all(reader, events, count).await.with_context(|| self.rig.log())?;
            let effects = client.query("SELECT * FROM effect WHERE reader = $1 ORDER BY n", &[&reader]).await?;
            let repeats =
                repeats(effects.iter().map(|row| (row.get("aggregate"), row.get("version")))).context(reader)?;
            ensure!(repeats == 0 && effects.len() == events, "{reader} has repeated {repeats} effects");
        }
        let count = async || {
            let webhooks = self.webhooks.lock().unwrap();
            Ok(webhooks.len() - repeats(webhooks.iter().copied())?)
        };
        until_all("the webhooks", events, count).await.with_context(|| self.rig.log())?;
        repeats(self.webhooks.lock().unwrap().iter().copied())
    }
}

/// Returns the arguments that a hint has after some words.
fn printed<'a>(hint: &'a str, after: &str) -> Result<Vec<&'a str>> {
    let (_, rest) = hint.split_once(after).with_context(|| hint.to_owned())?;
    Ok(rest.split([';', '\n']).next().unwrap_or(rest).split(' ').collect())
}

/// Runs a reader that notes each event as an effect.
async fn read(nats: &str, name: &'static str, database: &str, is_worker: bool) -> Result<()> {
    let consumer = waljet_consumer::connect(nats, Database::new(database, NoTls)?).await?.named(name);
    let consumer = if is_worker { consumer.worker_for("order.*") } else { consumer.subject("outbox.>") };
    let running = consumer.lanes(2).run(async |tx, event| {
        let payload: Value = event.json()?;
        let [order, version] = ["order", "version"].map(|member| payload[member].as_i64().map(|n| n as i32));
        let sql = "INSERT INTO effect (reader, aggregate, version) VALUES ($1, $2, $3)";
        anyhow::Ok(_ = tx.execute(sql, &[&name, &order, &version]).await?)
    });
    Box::pin(running).await.with_context(|| format!("{name} has ended"))
}

/// Waits until a reader has processed exactly so many events. After many faults it can be far behind, so the time limit
/// is for each step forward.
async fn until_all(reader: &str, events: usize, count: impl AsyncFn() -> Result<usize>) -> Result<()> {
    let mut done = 0;
    while done < events {
        let more = async || {
            let now = count().await?;
            ensure!(now > done, "{now} of {events} events are processed");
            Ok(Some(now))
        };
        done = wait_for(reader, LIMIT, more).await?;
        nap(100).await;
    }
    ensure!(done == events, "{reader} has processed {done} events, but there are only {events}");
    Ok(())
}

/// Returns the URL of the other service's database.
fn other(url: &str) -> String {
    format!("{}/other", url.rsplit_once('/').map_or(url, |(server, _)| server))
}

/// Counts the events that came again. Fails if one came before an earlier event of its order.
fn repeats(events: impl Iterator<Item = Version>) -> Result<usize> {
    let (mut latest, mut repeats) = (HashMap::<i32, i32>::new(), 0);
    for (order, version) in events {
        let latest = latest.entry(order).or_default();
        ensure!(version <= *latest + 1, "version {version} of order {order} came after version {latest}");
        repeats += usize::from(version <= *latest);
        *latest = version.max(*latest);
    }
    Ok(repeats)
}
