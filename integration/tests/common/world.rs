//! Servers, a relay, a deliverer and a receiver. Each target has its name as path and as tenant, and all types are public.

use std::ops::RangeInclusive;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{LIMIT, newest};
use waljet_testbed::{HttpResponse, PortLease, Program, Received, Receiver, Reply, Rig, connect, http_get, wait_for};

pub(crate) const OK: Reply = Reply::Status(200);
/// With these, nothing is tried again or given up during a test.
pub(crate) const NO_RETRY: &[(&str, &str)] =
    &[("deliver.retry_initial", "1h"), ("deliver.retry_max", "1h"), ("deliver.timeout", "5m")];

struct Endpoint {
    reply: Box<dyn FnMut(&Received) -> Reply + Send>,
    /// Each request, and whether it was accepted.
    seen: Vec<(Received, bool)>,
}

pub(crate) struct World {
    pub(crate) deliverer: Program,
    pub(crate) rig: Rig,
    pub(crate) receiver: Receiver,
    endpoint: Arc<Mutex<Endpoint>>,
    pub(crate) admin: PortLease,
}

fn lock(endpoint: &Mutex<Endpoint>) -> MutexGuard<'_, Endpoint> {
    endpoint.lock().unwrap_or_else(PoisonError::into_inner)
}

impl World {
    pub(crate) async fn start(settings: &[(&str, &str)], targets: &[&str]) -> Result<Self> {
        Self::on(newest().await?, settings, targets).await
    }

    pub(crate) async fn on(rig: Rig, settings: &[(&str, &str)], targets: &[&str]) -> Result<Self> {
        let world = Self::empty(rig, settings).await?;
        world.sql("INSERT INTO waljet.public_event_type VALUES ('*')").await?;
        for name in targets {
            world.add(name, &world.receiver.url(name)).await?;
        }
        Ok(world)
    }

    /// Starts without targets and without public types.
    pub(crate) async fn empty(mut rig: Rig, settings: &[(&str, &str)]) -> Result<Self> {
        let (admin, endpoint) =
            (PortLease::take()?, Arc::new(Mutex::new(Endpoint { reply: Box::new(|_| OK), seen: Vec::new() })));
        let shared = endpoint.clone();
        let receiver = Receiver::start(move |request| {
            let mut endpoint = lock(&shared);
            let reply = (endpoint.reply)(request);
            endpoint.seen.push((request.clone(), matches!(reply, Reply::Status(200) | Reply::Late(_))));
            reply
        })?;
        rig.allow_webhooks()?;
        rig.set("deliver.listen", &format!("127.0.0.1:{}", admin.port()))?;
        for (key, value) in [("deliver.retry_initial", "20ms"), ("deliver.retry_max", "300ms")].iter().chain(settings) {
            rig.set(key, value)?;
        }
        rig.up().await?;
        let world = Self { deliverer: rig.deliverer(&[], &[])?, rig, receiver, endpoint, admin };
        world.logs("\"delivering\"").await?;
        Ok(world)
    }

    pub(crate) fn reply(&self, reply: impl FnMut(&Received) -> Reply + Send + 'static) {
        lock(&self.endpoint).reply = Box::new(reply);
    }

    /// Gives these replies, and then accepts everything.
    pub(crate) fn reply_first(&self, replies: impl IntoIterator<Item = Reply, IntoIter: Send + 'static>) {
        let mut replies = replies.into_iter();
        self.reply(move |_| replies.next().unwrap_or(OK));
    }

    pub(crate) async fn sql(&self, sql: &str) -> Result<()> {
        connect(&self.rig.postgres.url()).await?.batch_execute(sql).await.with_context(|| sql.to_owned())
    }

    pub(crate) async fn add(&self, name: &str, url: &str) -> Result<()> {
        self.sql(&format!("INSERT INTO waljet.target (name, url, tenant_id) VALUES ('{name}', '{url}', '{name}')"))
            .await
    }

    /// Changes the rows of all targets, and waits until the deliverer knows it.
    pub(crate) async fn update(&self, assignments: &str) -> Result<()> {
        self.sql(&format!("UPDATE waljet.target SET {assignments}")).await?;
        self.applied().await
    }

    pub(crate) async fn applied(&self) -> Result<()> {
        self.until("NOT EXISTS (SELECT FROM waljet.target_change)").await
    }

    /// Commits an event for each number. `key` is an expression of `n`.
    pub(crate) async fn commit(&self, tenant: &str, numbers: RangeInclusive<u64>, key: &str) -> Result<()> {
        self.sql(&format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
             SELECT 'order', {key}, 'created', '{tenant}', jsonb_build_object('n', n) FROM generate_series({}, {}) n",
            numbers.start(),
            numbers.end()
        ))
        .await
    }

    /// Waits until an expression of SQL is true.
    pub(crate) async fn until(&self, condition: &str) -> Result<()> {
        let (client, sql) = (connect(&self.rig.postgres.url()).await?, format!("SELECT WHERE {condition}"));
        let statement = client.prepare(&sql).await?;
        if wait_for(condition, LIMIT, async || client.query_opt(&statement, &[]).await).await.is_ok() {
            return Ok(());
        }
        let targets: String = self.waljet("targets").await?.chars().take(2000).collect();
        anyhow::bail!("expected {condition}\n{targets}\n{}", self.deliverer.log())
    }

    /// Waits until the status of a target meets a condition.
    pub(crate) async fn has(&self, name: &str, condition: &str) -> Result<()> {
        self.until(&format!("(SELECT {condition} FROM waljet.target_status WHERE name = '{name}')")).await
    }

    /// Waits until a target has accepted this many events and nothing waits, and returns their numbers.
    pub(crate) async fn delivered(&self, name: &str, count: usize) -> Result<Vec<u64>> {
        self.has(name, &format!("delivered >= {count} AND waiting = 0")).await?;
        Ok(self.accepted(name))
    }

    pub(crate) fn accepted(&self, path: &str) -> Vec<u64> {
        self.with_seen(|seen| {
            seen.iter()
                .filter(|(request, ok)| *ok && request.path() == path)
                .map(|(request, _)| request.number("n"))
                .collect()
        })
    }

    pub(crate) fn requests(&self, path: &str) -> Vec<Received> {
        self.with_seen(|seen| {
            seen.iter().map(|(request, _)| request).filter(|request| request.path() == path).cloned().collect()
        })
    }

    pub(crate) fn with_seen<T>(&self, read: impl FnOnce(&[(Received, bool)]) -> T) -> T {
        read(&lock(&self.endpoint).seen)
    }

    /// Lets other events of a target arrive until it has a dead letter. Their numbers begin at 1001.
    pub(crate) async fn until_dead_letter(&self, name: &str) -> Result<()> {
        let (client, mut number) = (connect(&self.rig.postgres.url()).await?, 1000);
        let copied = async || {
            number += 1;
            self.commit(name, number..=number, "n").await?;
            anyhow::Ok(
                client
                    .query_opt("SELECT FROM waljet.target_event WHERE state = 'dead' AND head IS NOT NULL", &[])
                    .await?,
            )
        };
        wait_for("a dead letter", LIMIT, copied).await.map(drop).with_context(|| self.deliverer.log())
    }

    pub(crate) async fn logs(&self, text: &str) -> Result<()> {
        wait_for(text, LIMIT, async || self.deliverer.log().contains(text)).await.with_context(|| self.deliverer.log())
    }

    /// Runs a command that ends with this code, and returns its standard output and error.
    pub(crate) async fn ends_with(&self, code: i32, command: &str) -> Result<(String, String)> {
        let output = self.rig.waljet(&command.split(' ').collect::<Vec<_>>()).await?;
        ensure!(output.status.code() == Some(code), "waljet {command}: {output:?}");
        Ok((String::from_utf8(output.stdout)?, String::from_utf8(output.stderr)?))
    }

    /// Waits until a loss is noted, checks what the status says about it, and follows its hint.
    pub(crate) async fn accept_loss(&self, text: &str) -> Result<()> {
        self.until("(SELECT given_up <> '[]' FROM waljet.delivery)").await?;
        self.ends_with(2, "targets accept-gap").await?;
        let shown = async || anyhow::Ok(Some(self.waljet("status").await?).filter(|status| status.contains(text)));
        ensure!(wait_for(text, LIMIT, shown).await?.contains("waljet targets accept-gap --yes"));
        self.waljet("targets accept-gap --yes").await?;
        ensure!(!self.waljet("status").await?.contains(text));
        ensure!(self.json("targets accept-gap").await?["events_lost"] == false);
        self.until("(SELECT jsonb_array_length(given_up) = 1 FROM waljet.delivery)").await
    }

    pub(crate) async fn waljet(&self, command: &str) -> Result<String> {
        Ok(self.ends_with(0, command).await?.0.trim_end().to_owned())
    }

    pub(crate) async fn json(&self, command: &str) -> Result<Value> {
        Ok(serde_json::from_str(&self.waljet(&format!("{command} --json")).await?)?)
    }

    /// Waits until the log has this many attempts of a target.
    pub(crate) async fn attempts(&self, name: &str, count: usize) -> Result<Vec<Value>> {
        let read = async || {
            anyhow::Ok(
                self.json(&format!("targets show {name}")).await?["attempts"]
                    .as_array()
                    .filter(|all| all.len() >= count)
                    .cloned(),
            )
        };
        wait_for("the log of attempts", LIMIT, read).await.with_context(|| self.deliverer.log())
    }

    pub(crate) fn get(&self, path: &str) -> Result<HttpResponse> {
        http_get(self.admin.port(), path)
    }

    /// Kills the deliverer, and starts one that does not have to wait for the lease.
    pub(crate) async fn crash(&mut self) -> Result<()> {
        self.deliverer.kill()?;
        self.sql("UPDATE waljet.delivery SET lease_until = '-infinity'").await?;
        self.deliverer.start_again()?;
        self.is_owner(&self.deliverer).await
    }

    pub(crate) async fn is_owner(&self, process: &Program) -> Result<()> {
        self.until(&format!("(SELECT owner LIKE '%:{}' AND saves > 0 FROM waljet.delivery)", process.pid())).await
    }

    pub(crate) fn stop(&mut self) -> Result<()> {
        ensure!(self.deliverer.terminate(LIMIT)?.0.success(), "{}", self.deliverer.log());
        Ok(())
    }

    /// Sets `[[targets]]` to one target `own`, and waits until the running deliverer has it.
    pub(crate) async fn configure(&mut self, url: &str, more: &str) -> Result<()> {
        self.rig.set_raw("targets", &format!("[{{ name = 'own', tenant_id = 'own', url = '{url}', {more} }}]"))?;
        self.has("own", "true").await?;
        self.applied().await
    }
}

/// Returns whether the reference library of Standard Webhooks accepts a request.
pub(crate) fn is_signed(request: &Received, secret: &str) -> Result<bool> {
    let headers = request
        .headers()
        .map(|(name, value)| Ok((name.parse::<http::HeaderName>()?, value.parse()?)))
        .collect::<Result<_>>()?;
    Ok(standardwebhooks::Webhook::new(secret)?.verify(&request.body, &headers).is_ok())
}

pub(crate) fn numbers(range: RangeInclusive<u64>) -> Vec<u64> {
    range.collect()
}
