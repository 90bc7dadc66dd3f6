//! The second part of the demo: workers write receipts while their handlers fail and the dispatcher is killed.

use std::sync::atomic::{AtomicU32, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::sync::watch;
use tokio_postgres::NoTls;
use waljet_consumer::Database;
use waljet_testbed::{Program, ProgramOptions, Rig, connect, wait_for};

use crate::progress::DemoProgress;

const EVENTS: i64 = 400;
/// Every nth call of the handler fails after it has written its receipt.
const FAILING_CALL: u32 = 40;
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);

const TABLE: &str = "CREATE TABLE receipt (n bigint GENERATED ALWAYS AS IDENTITY, customer text, payment integer)";
/// Counts the receipts, and those that do not follow the customer's previous one, which includes duplicates.
const COMPARISON: &str = "SELECT count(*), count(*) FILTER (WHERE payment <= last) FROM (
    SELECT payment, lag(payment) OVER (PARTITION BY customer ORDER BY n) AS last FROM receipt) r";

/// What the workers have done.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Receipts {
    pub(crate) committed: i64,
    pub(crate) written: i64,
    pub(crate) failed_attempts: u32,
}

pub(crate) async fn show(rig: &Rig, progress: &DemoProgress) -> Result<Receipts> {
    progress.show("waljet init --consumer, waljet dispatch, and two workers");
    let init = rig.waljet(&["init", "--consumer"]).await?;
    ensure!(init.status.success(), "{}", String::from_utf8_lossy(&init.stderr));
    let client = connect(&rig.postgres.url()).await?;
    client.batch_execute(TABLE).await?;
    let mut dispatcher = Program::start(ProgramOptions {
        env: vec![("WALJET_DISPATCH__LISTEN".into(), "off".into())],
        log: rig.log_path().with_file_name("dispatch.log"),
        ..rig.program_options(&["dispatch"])
    })?;
    let (calls, stop) = (AtomicU32::new(0), watch::Sender::new(()));
    let pay = async {
        let until = async |receipts: i64| {
            let sql = format!("SELECT WHERE (SELECT count(*) FROM receipt) >= {receipts}");
            wait_for("the receipts", WAIT_TIMEOUT, async || client.query_opt(&sql, &[]).await).await
        };
        let payments = format!(
            "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
             SELECT 'payment', n % 10, 'received', to_jsonb(n) FROM generate_series(1, {EVENTS}) n"
        );
        client.batch_execute(&payments).await?;
        until(1).await.with_context(|| dispatcher.log())?;
        progress.show("kill -9 waljet dispatch, and start it again");
        dispatcher.start_again()?;
        until(EVENTS).await.with_context(|| dispatcher.log())?;
        stop.send_replace(());
        anyhow::Ok(())
    };
    tokio::try_join!(work(rig, &calls, stop.subscribe()), work(rig, &calls, stop.subscribe()), pay)?;

    let row = client.query_one(COMPARISON, &[]).await?;
    let (written, wrong): (i64, i64) = (row.try_get(0)?, row.try_get(1)?);
    ensure!(written == EVENTS && wrong == 0, "{EVENTS} payments have {written} receipts, {wrong} of them out of order");
    Ok(Receipts { committed: EVENTS, written, failed_attempts: calls.load(Relaxed) / FAILING_CALL })
}

async fn work(rig: &Rig, calls: &AtomicU32, mut stop: watch::Receiver<()>) -> Result<()> {
    let worker = waljet_consumer::connect(rig.nats.url(), Database::new(&rig.postgres.url(), NoTls)?).await?;
    let worker = worker.named("receipts").worker_for("payment.*").lanes(4);
    let worker = worker.stop_when(async move { _ = stop.changed().await }).run(async |tx, event| {
        let (customer, payment): (_, i32) =
            (event.aggregate_id().context("the event names no customer")?.into_owned(), event.json()?);
        tx.execute("INSERT INTO receipt (customer, payment) VALUES ($1, $2)", &[&customer, &payment]).await?;
        ensure!(!(calls.fetch_add(1, Relaxed) + 1).is_multiple_of(FAILING_CALL), "the printer is jammed");
        anyhow::Ok(())
    });
    Ok(worker.await?)
}
