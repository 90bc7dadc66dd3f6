//! The worker that the suite in `clients/conformance` drives. Its argument names the database driver.

#![allow(clippy::print_stdout, clippy::print_stderr, reason = "the suite reads the output")]

mod drivers;
mod handler;

use std::env;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use futures_util::future::{BoxFuture, try_join_all};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use sqlx::postgres::PgPoolOptions;
use tokio::signal::unix::{SignalKind, signal};
use tokio_postgres::NoTls;
use waljet_consumer::{Consumer, Database, Error, OnDead, Pool, connect};

use self::handler::ConformanceHandler;

/// A handler that runs. That it is `Send` shows that a service can spawn it.
type Running = BoxFuture<'static, Result<(), Error>>;

/// The variable `WORKER_OPTIONS`.
#[derive(Deserialize)]
struct WorkerSettings {
    concurrency: Option<usize>,
    attempts: Option<u32>,
    timeout: Option<f64>,
    max_silence: Option<f64>,
    stream: Option<String>,
    retry_for: Option<f64>,
    backoff: Option<f64>,
    on_dead: Option<OnDead>,
    #[serde(default)]
    fair: bool,
    start: Option<String>,
    #[serde(default)]
    inbox: bool,
}

#[tokio::main]
async fn main() -> ExitCode {
    tracing_subscriber::fmt().with_writer(std::io::stderr).with_ansi(false).init();
    let Err(error) = run().await else { return ExitCode::SUCCESS };
    match error.downcast_ref::<Error>().map(Error::fault) {
        Some(fault) => eprintln!("{}\nhint: {}", fault.summary(), fault.hint.as_deref().unwrap_or("none")),
        None => eprintln!("{error:#}"),
    }
    ExitCode::FAILURE
}

async fn run() -> Result<()> {
    let (url, options) = (env::var("DATABASE_URL")?, read::<WorkerSettings>("WORKER_OPTIONS")?);
    match env::args().nth(1).as_deref() {
        Some("sqlx") => {
            let pool = PgPoolOptions::new().max_connections(options.lanes() as u32).connect_lazy(&url)?;
            work(pool, &options, drivers::with_sqlx).await
        }
        Some("tokio-postgres") => work(Database::new(&url, NoTls)?, &options, drivers::with_tokio_postgres).await,
        other => bail!("the driver is {other:?}, expected sqlx or tokio-postgres"),
    }
}

async fn work<P: Pool + Clone>(
    pool: P,
    options: &WorkerSettings,
    begin: fn(Consumer<P>, ConformanceHandler) -> Running,
) -> Result<()> {
    let nats = env::var("NATS_URL")?;
    // A service would end, and be started again. The suite expects a worker to wait for the broker.
    let consumer = loop {
        match Box::pin(connect(nats.as_str(), pool.clone())).await {
            Ok(consumer) => break consumer,
            Err(error) => eprintln!("{error}"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    };
    let (mut terminate, mut interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
    let stop = async move {
        tokio::select! {
            _ = terminate.recv() => {}
            _ = interrupt.recv() => {}
        }
    };
    let worker = options.apply(consumer.named(env::var("WORKER_CONSUMER")?).stop_when(stop));

    let mut handlers = read::<Vec<ConformanceHandler>>("WORKER_HANDLERS")?.into_iter();
    let first = handlers.next().context("WORKER_HANDLERS is empty")?;
    let start = |consumer: Consumer<P>, handler: ConformanceHandler| begin(handler.apply(consumer), handler);
    let mut running: Vec<_> = handlers.map(|handler| start(worker.another_handler(&handler.on), handler)).collect();
    running.push(start(worker.worker_for(&first.on), first));
    try_join_all(running).await?;
    Ok(())
}

impl WorkerSettings {
    fn lanes(&self) -> usize {
        self.concurrency.unwrap_or(8)
    }

    fn apply<P: Pool + Clone>(&self, mut worker: Consumer<P>) -> Consumer<P> {
        if let Some(attempts) = self.attempts {
            worker = worker.attempts(attempts);
        }
        if let Some(seconds) = self.timeout {
            worker = worker.timeout(Duration::from_secs_f64(seconds));
        }
        if let Some(stream) = &self.stream {
            worker = worker.stream(stream);
        }
        if let Some(seconds) = self.max_silence {
            worker = worker.max_silence(Duration::from_secs_f64(seconds));
        }
        if let Some(seconds) = self.retry_for {
            worker = worker.retry_for(Duration::from_secs_f64(seconds));
        }
        if let Some(seconds) = self.backoff {
            worker = worker.backoff(Duration::from_secs_f64(seconds));
        }
        if let Some(choice) = self.on_dead {
            worker = worker.on_dead(choice);
        }
        if self.fair {
            worker = worker.fair();
        }
        if self.start.as_deref() == Some("new") {
            worker = worker.only_new();
        } else if self.start.as_deref() == Some("first") {
            worker = worker.with_old_events();
        }
        if self.inbox {
            worker = worker.inbox();
        }
        worker.lanes(self.lanes())
    }
}

fn read<T: DeserializeOwned>(variable: &str) -> Result<T> {
    serde_json::from_str(&env::var(variable).with_context(|| variable.to_owned())?).with_context(|| variable.to_owned())
}
