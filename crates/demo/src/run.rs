//! The steps of the demo.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use waljet_testbed::{
    Counters, Durability, Pair, PostgresOptions, Rig, RigOptions, STREAM, Workload, WorkloadOptions, large_transaction,
};

use crate::progress::DemoProgress;
use crate::report::DemoReport;
use crate::{webhooks, workers};

/// The options of the demo.
#[derive(Clone, Copy, Debug)]
pub(crate) struct DemoOptions {
    /// How long events are published between two faults.
    pub(crate) phase: Duration,
    /// Rows of the large transaction.
    pub(crate) large: u32,
    /// Whether everything keeps running afterwards, until Ctrl-C.
    pub(crate) keep: bool,
    /// Whether the result is JSON.
    pub(crate) json: bool,
}

/// How long the relay may take to store the remaining events at the end.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(120);

/// The number of transactions per second while everything keeps running.
const IDLE_RATE: f64 = 4.0;

/// How long a clean stop may take.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

/// Runs the demo, and prints the result. Returns the report.
///
/// # Errors
///
/// A server cannot be started, or a step takes too long.
pub(crate) async fn run(options: DemoOptions) -> Result<DemoReport> {
    let started = Instant::now();
    let progress = DemoProgress::new();
    progress.show("starting a private PostgreSQL and a private NATS server");
    let mut rig = rig().await?;
    progress.show(&describe(&rig));
    rig.allow_webhooks()?;
    rig.set("deliver.retry_initial", "1s")?;
    rig.set("postgres.on_gap", "catch-up")?;
    progress.show("waljet init: outbox table, publication, slot and stream");
    rig.init().await?;
    progress.show("waljet run");
    // A visitor of the demo's status page should be able to try every action.
    let token = format!("{:032x}", fastrand::u128(..));
    rig.set("admin.token", &token)?;
    rig.start_relay()?;
    rig.ready().await?;
    progress.show(&format!("status page: {}", page(&rig)));

    let workload = Workload::start(WorkloadOptions::new(rig.postgres.url())).await?;
    let counters = Arc::clone(workload.counters());
    let watcher = progress.watch(Arc::clone(&counters), rig.nats.url());
    let stop = cause_faults(&mut rig, &progress, options).await?;
    progress.show("the orders service stops; the relay stores what is left");
    workload.stop().await;
    rig.settle(SETTLE_TIMEOUT).await?;
    watcher.abort();

    // It reads the stream during the comparison.
    progress.show("waljet deliver");
    let deliverer = rig.deliverer(&[], &[])?;
    progress.show("comparing every event of the outbox table with every message of the stream");
    let comparison = rig.compare().await?;
    let receipts = Box::pin(workers::show(&rig, &progress)).await?;
    let (webhooks, _endpoint) = webhooks::show(&rig, &deliverer, &progress).await?;
    let report = DemoReport {
        receipts,
        webhooks,
        comparison,
        transactions: Counters::get(&counters.committed) + 1,
        rolled_back: Counters::get(&counters.rolled_back),
        savepoints: Counters::get(&counters.savepoints),
        largest_transaction: options.large,
        kills: ["relay", "nats-server", "postgres"],
        stop_seconds: stop.as_secs_f64(),
        seconds: started.elapsed().as_secs_f64(),
    };
    report.print(options.json)?;
    if options.keep {
        let light = WorkloadOptions { workers: 1, rate: Some(IDLE_RATE), ..WorkloadOptions::new(rig.postgres.url()) };
        let workload = Workload::start(light).await?;
        progress.show(&commands(&rig, &token)?);
        tokio::signal::ctrl_c().await.context("could not wait for Ctrl-C")?;
        workload.stop().await;
    }
    Ok(report)
}

/// Lets the service write events, kills each part, deletes the store of NATS, and stops the relay normally once.
/// Returns how long that stop took.
async fn cause_faults(rig: &mut Rig, progress: &DemoProgress, options: DemoOptions) -> Result<Duration> {
    let run_for_a_phase = || tokio::time::sleep(options.phase);
    let outage = Duration::from_secs(1);
    run_for_a_phase().await;

    progress.show(&format!("one transaction of {} rows", options.large));
    let url = rig.postgres.url();
    let large = tokio::spawn(async move { large_transaction(&url, options.large, 200).await });
    tokio::time::sleep(options.phase / 2).await;

    progress.show("kill -9 waljet");
    rig.relay()?.kill()?;
    tokio::time::sleep(outage).await;
    rig.relay()?.start_again()?;
    progress.show("waljet is back");
    run_for_a_phase().await;
    large.await.context("could not wait for the large transaction")??;

    progress.show("kill -TERM waljet, and start it again");
    let stop = clean_stop(rig).await.context("could not stop the relay and start it again")?;
    run_for_a_phase().await;

    progress.show("kill -9 nats-server");
    rig.nats.kill().await?;
    tokio::time::sleep(outage).await;
    rig.nats.start_again().await?;
    progress.show("nats-server is back");
    run_for_a_phase().await;

    progress.show("kill -9 nats-server, and delete its store");
    rig.nats.kill().await?;
    std::fs::remove_dir_all(rig.nats.store_dir().join("jetstream")).context("could not delete the store of NATS")?;
    rig.nats.start_again().await?;
    progress.show("waljet init: a new stream, which the relay refills from PostgreSQL");
    rig.init().await?;
    rig.ready().await?;
    run_for_a_phase().await;

    progress.show("kill -9 postgres");
    rig.postgres.kill().await?;
    tokio::time::sleep(outage).await;
    rig.postgres.start_again().await?;
    progress.show("postgres is back");
    run_for_a_phase().await;
    Ok(stop)
}

/// Stops the relay normally, starts it again, and returns how long the stop took. The final comparison shows whether
/// events were sent again.
async fn clean_stop(rig: &mut Rig) -> Result<Duration> {
    let (status, took) = rig.relay()?.terminate(STOP_TIMEOUT)?;
    ensure!(status.success(), "expected exit code 0 after SIGTERM, found {status}");
    rig.relay()?.start_again()?;
    rig.ready().await?;
    Ok(took)
}

async fn rig() -> Result<Rig> {
    let pair = Pair::newest()?;
    let postgres = PostgresOptions { durability: Durability::Durable, ..PostgresOptions::new(&pair) };
    Rig::start(RigOptions { postgres, ..RigOptions::new(waljet()?, &pair) }).await
}

/// Returns the path of the relay's program, which is in the same folder as this one.
fn waljet() -> Result<PathBuf> {
    let program = std::env::current_exe().context("could not find the folder of waljet-demo")?.with_file_name("waljet");
    ensure!(program.is_file(), "the program {} does not exist, and the demo needs it", program.display());
    Ok(program)
}

/// Returns one line with the addresses of the servers and the path of the log.
fn describe(rig: &Rig) -> String {
    format!("{}, {}, relay log {}", rig.postgres.url(), rig.nats.url(), rig.log_path().display())
}

/// Returns the address of the status page.
fn page(rig: &Rig) -> String {
    format!("http://127.0.0.1:{}/", rig.admin_port())
}

/// Returns the addresses and commands to explore the running system.
fn commands(rig: &Rig, token: &str) -> Result<String> {
    let program = waljet()?;
    let (program, config) = (program.display(), rig.config());
    let (config, postgres, nats, page) = (config.display(), rig.postgres.url(), rig.nats.url(), page(rig));
    Ok(format!(
        "everything keeps running until Ctrl-C, with a few orders a second\n  \
         status page: {page}\n  \
         the token that the page asks for before an action: {token}\n\
         in another terminal:\n  \
         {program} --config {config} status\n  \
         psql {postgres} -c \"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload) \
         VALUES ('order', '42', 'created', '{{}}')\"\n  \
         psql {postgres} -c \"INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers) \
         VALUES ('order', '43', 'created', '{{}}', jsonb_build_object('Nats-Rollup', 'all'))\"   # becomes a dead \
         letter\n  nats --server {nats} stream view {STREAM}\n  \
         curl {page}metrics"
    ))
}
