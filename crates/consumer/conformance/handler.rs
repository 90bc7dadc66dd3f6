//! The handler, which does what each event tells it. `clients/conformance/README.md` lists the steps.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;
use std::{env, fmt};

use anyhow::{Result, bail};
use futures_util::future::BoxFuture;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tokio::time::sleep;
use waljet_consumer::{Consumer, Event, OnDead, Pool, Rejected, RetryLater};
use waljet_event::headers::{COMMIT_TIME, SCHEMA_VERSION};

/// A transaction of either driver.
pub(crate) trait Sql: Send {
    /// Runs a statement whose parameters are texts.
    fn send<'a>(&'a mut self, statement: &'a str, values: &'a [Option<String>]) -> BoxFuture<'a, Result<()>>;
}

/// An element of the variable `WORKER_HANDLERS`.
#[derive(Deserialize)]
pub(crate) struct ConformanceHandler {
    pub(crate) on: String,
    timeout: Option<f64>,
    rate: Option<String>,
    max_running: Option<usize>,
    per: Option<String>,
    start: Option<String>,
    burst: Option<u32>,
    limit: Option<String>,
    attempts: Option<u32>,
    retry_for: Option<f64>,
    backoff: Option<f64>,
    on_dead: Option<OnDead>,
    group: Option<usize>,
    pub(crate) batch: Option<usize>,
    pub(crate) transaction: Option<bool>,
    #[serde(default)]
    typed: bool,
}

/// What the payload of an event asks for.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Orders {
    show: bool,
    /// An integer to write into the effect.
    number: Option<u64>,
    /// A value for the actions `violate` and `miscast`.
    secret: String,
    timers: Vec<Value>,
    answer: bool,
    times: Option<u32>,
    relents: Option<bool>,
    sleep: f64,
    lasts: Option<bool>,
    /// No handler can ignore its cancellation in Rust, so both names mean the same.
    #[serde(alias = "hang")]
    hold: Option<PathBuf>,
    #[serde(rename = "do")]
    action: String,
    /// For the action `later`.
    after: f64,
    pause: bool,
    until: Option<PathBuf>,
    /// The port of a provider on this machine.
    provider: Option<u16>,
}

/// The payload of a typed handler.
#[derive(Deserialize)]
struct Typed {
    #[serde(rename = "total")]
    _total: i64,
}

impl ConformanceHandler {
    pub(crate) fn apply<P: Pool + Clone>(&self, mut consumer: Consumer<P>) -> Consumer<P> {
        if let Some(seconds) = self.timeout {
            consumer = consumer.timeout(Duration::from_secs_f64(seconds));
        }
        if let Some(seconds) = self.backoff {
            consumer = consumer.handler_backoff(Duration::from_secs_f64(seconds));
        }
        if let Some(choice) = self.on_dead {
            consumer = consumer.handler_on_dead(choice);
        }
        if let Some(rate) = &self.rate {
            consumer = consumer.rate(rate);
        }
        if let Some(calls) = self.max_running {
            consumer = consumer.max_running(calls);
        }
        if self.start.as_deref() == Some("first") {
            consumer = consumer.start_at_first();
        }
        if let Some(calls) = self.burst {
            consumer = consumer.burst(calls);
        }
        if let Some(name) = &self.limit {
            consumer = consumer.limit(name);
        }
        if let Some(attempts) = self.attempts {
            consumer = consumer.handler_attempts(attempts);
        }
        if let Some(seconds) = self.retry_for {
            consumer = consumer.handler_retry_for(Duration::from_secs_f64(seconds));
        }
        if let Some(size) = self.group {
            consumer = consumer.group(size);
        }
        if self.per.is_some() { consumer.per_tenant() } else { consumer }
    }

    pub(crate) async fn run_batch(&self, tx: &mut dyn Sql, events: &[Event]) -> Result<()> {
        for event in events {
            self.run(tx, event, events.len()).await?;
        }
        Ok(())
    }

    pub(crate) async fn run(&self, tx: &mut dyn Sql, event: &Event, batch: usize) -> Result<()> {
        let orders = self.begin(event).await?;
        insert(tx, event, batch).await?;
        for timer in &orders.timers {
            // The crate does not publish, so a service calls the function.
            let statement = "SELECT waljet.schedule('reminder.due', $1::text, t.at, t.payload, t.key, t.replace)::text
                FROM json_to_record($2::json) AS t (at timestamptz, payload jsonb, key text, replace boolean)";
            tx.send(statement, &[Some(event.original_id().to_owned()), Some(timer.to_string())]).await?;
        }
        match orders.wait(event).await {
            "swallow" => drop(tx.send("SELECT 1/0", &[]).await),
            end @ ("commit" | "rollback") => {
                drop(tx.send(end, &[]).await);
                drop(insert(tx, event, batch).await);
            }
            "violate" => tx.send("INSERT INTO effect (seen) VALUES ($1)", &[Some(orders.secret.clone())]).await?,
            "miscast" => tx.send("SELECT $1::text::integer", &[Some(orders.secret.clone())]).await?,
            action => return orders.misbehave(action),
        }
        Ok(())
    }

    /// The part of a handler without a transaction that would call a provider.
    pub(crate) async fn call(&self, event: &Event) -> Result<()> {
        let orders = self.begin(event).await?;
        orders.misbehave(orders.wait(event).await)
    }

    async fn begin(&self, event: &Event) -> Result<Orders> {
        if self.typed {
            event.json::<Typed>().map_err(|error| Rejected::new(error.to_string()))?;
        }
        println!("call {} {}", event.original_id(), event.attempt());
        let orders = Orders::of(event);
        if let Some(port) = orders.provider {
            call_provider(port, event).await?;
        }
        Ok(orders)
    }
}

impl Orders {
    fn of(event: &Event) -> Self {
        if env::var_os("WORKER_BROKEN").is_some() {
            return Self { action: "fail".to_owned(), ..Self::default() };
        }
        // Any other payload has no orders.
        event.json().unwrap_or_default()
    }

    /// Takes as long as the event says, and returns what to do then.
    async fn wait(&self, event: &Event) -> &str {
        if self.times.is_some_and(|times| event.attempt() > times)
            || (self.relents.is_some() && event.is_last_attempt())
        {
            return "";
        }
        if self.sleep > 0.0 {
            sleep(Duration::from_secs_f64(self.sleep)).await;
        }
        while self.lasts.is_some() && !event.is_stopping() {
            sleep(Duration::from_millis(20)).await;
        }
        while self.hold.as_ref().is_some_and(|gate| !gate.exists()) {
            sleep(Duration::from_millis(20)).await;
        }
        &self.action
    }

    #[allow(clippy::disallowed_methods, reason = "the suite asks for a process that ends in the middle of its work")]
    fn misbehave(&self, action: &str) -> Result<()> {
        match action {
            "fail" => bail!("told to fail"),
            "reject" => bail!(Rejected::new("told to reject")),
            "later" if !self.until.as_ref().is_some_and(|file| file.exists()) => bail!(later(self.after, self.pause)),
            "unprintable" => bail!(Unprintable),
            "exit" => std::process::exit(9),
            _ => Ok(()),
        }
    }
}

/// The part of a handler without a transaction that would store the provider's answer.
pub(crate) async fn store(tx: &mut dyn Sql, event: &Event) -> Result<()> {
    if Orders::of(event).answer { insert(tx, event, 1).await } else { Ok(()) }
}

async fn call_provider(port: u16, event: &Event) -> Result<()> {
    let mut provider = BufReader::new(TcpStream::connect(("127.0.0.1", port)).await?);
    provider
        .write_all(
            format!(
                "{}
",
                event.original_id()
            )
            .as_bytes(),
        )
        .await?;
    let mut answer = String::new();
    provider.read_line(&mut answer).await?;
    match answer.split_whitespace().collect::<Vec<_>>()[..] {
        ["ok"] => Ok(()),
        [wish @ ("later" | "pause"), seconds] => bail!(later(seconds.parse()?, wish == "pause")),
        _ => bail!("the provider has failed"),
    }
}

fn later(seconds: f64, pause: bool) -> RetryLater {
    let later = RetryLater::after(Duration::from_secs_f64(seconds));
    if pause { later.pause() } else { later }
}

async fn insert(tx: &mut dyn Sql, event: &Event, batch: usize) -> Result<()> {
    let statement = "INSERT INTO effect (consumer, event_id, worker, attempt, batch, seen)
        VALUES ($1, $2, $3, $4::integer, $5::integer, $6)";
    let orders = Orders::of(event);
    let values = [
        Some(env::var("WORKER_CONSUMER")?),
        Some(event.original_id().to_owned()),
        Some(env::var("WORKER_NAME")?),
        Some(event.attempt().to_string()),
        Some(batch.to_string()),
        orders.show.then(|| fields(event).to_string()).or(orders.number.map(|number| number.to_string())),
    ];
    tx.send(statement, &values).await
}

/// Returns the fields of an event, with the names that they have in Python.
fn fields(event: &Event) -> Value {
    json!({
        "id": event.original_id(),
        "type": event.full_type(),
        "aggregate_type": event.aggregate_type(),
        "aggregate_id": event.aggregate_id(),
        "tenant_id": event.tenant_id(),
        "schema_version": event.header(SCHEMA_VERSION).and_then(|version| version.parse().ok()).unwrap_or(1),
        "data": event.json::<Value>().ok(),
        "payload": String::from_utf8_lossy(event.payload()),
        "headers": event.sent_headers().map(|(name, _)| (name, event.header(name))).collect::<BTreeMap<_, _>>(),
        "committed_at": event.header(COMMIT_TIME),
        "attempt": event.attempt(),
        "is_last_attempt": event.is_last_attempt(),
    })
}

/// An error that panics when it is printed.
#[derive(Debug)]
struct Unprintable;

impl fmt::Display for Unprintable {
    #[allow(clippy::panic, reason = "the suite asks for it")]
    fn fmt(&self, _: &mut fmt::Formatter<'_>) -> fmt::Result {
        panic!("told to be unprintable")
    }
}

impl std::error::Error for Unprintable {}
