//! The crate as a worker with batches and with an inbox.

use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use tokio_postgres::NoTls;
use waljet_consumer::error::SETTINGS;
use waljet_consumer::{Consumer, Database, Error, Event, Pool, connect};
use waljet_integration::{LIMIT, newest, oldest, sql_on};
use waljet_testbed::{Pooler, Program, ProgramOptions, wait_for};

use super::shop::{EFFECT, Shop, url};

pub(super) const EFFECTS: &str =
    "INSERT INTO effect (aggregate, number) SELECT * FROM unnest($1::text[], $2::integer[])";

async fn worker<P: Pool + Clone>(shop: &Shop, pool: P) -> Result<Consumer<P>> {
    Ok(connect(shop.rig.nats.url(), pool).await?.named("billing").worker_for("order.*").lanes(3).attempts(1))
}

/// Runs a worker until the steps of a test are done.
pub(super) async fn beside(
    working: impl Future<Output = Result<(), Error>>,
    steps: impl Future<Output = Result<()>>,
) -> Result<()> {
    tokio::select! {
        ended = working => bail!("the worker ended: {ended:?}"),
        done = steps => done,
    }
}

/// What the handlers of both drivers do beside their statement.
#[derive(Default)]
pub(super) struct Billing {
    is_repaired: AtomicBool,
    /// The size of each batch, and whether it has failed.
    batches: Mutex<Vec<(usize, bool)>>,
}

impl Billing {
    /// Returns the parameters of [`EFFECTS`].
    pub(super) fn columns(events: &[Event]) -> Result<(Vec<String>, Vec<i32>)> {
        events
            .iter()
            .map(|event| Ok((event.aggregate_id().context("an id")?.into_owned(), event.json::<i32>()?)))
            .collect()
    }

    /// Fails, after the statement, if the second event of order 1 is among these.
    fn end(&self, events: &[Event]) -> Result<()> {
        let is_bad = |event: &Event| event.aggregate_id().as_deref() == Some("1") && event.payload() == b"2";
        let fails = !self.is_repaired.load(Relaxed) && events.iter().any(is_bad);
        self.batches.lock().unwrap().push((events.len(), fails));
        ensure!(!fails, "there is no such customer");
        Ok(())
    }

    /// Takes a worker with an inbox, one attempt and batches of 20 through a backlog of 10 events for 30 orders.
    async fn steps(&self, shop: &Shop) -> Result<()> {
        shop.until("(SELECT count(*) FROM effect) = 29 * 10 + 1").await?;
        shop.until("(SELECT count(*) = 9 AND count(*) FILTER (WHERE dead) = 1 FROM waljet.consumer_event)").await?;
        let batches = self.batches.lock().unwrap().clone();
        ensure!(batches.iter().all(|(size, _)| (1..=20).contains(size)), "{batches:?}");
        let mut failed = batches.iter().filter(|(_, fails)| *fails).map(|(size, _)| *size);
        ensure!(failed.next() > Some(1) && failed.eq([1]), "{batches:?}");
        self.is_repaired.store(true, Relaxed);
        shop.run(&["dead-letters", "retry", "--all", "--yes", "--consumer", "billing"]).await?;
        shop.check().await?;

        // The inbox knows all events of order 2, and those of order 3 with an even number.
        let known = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
            SELECT 'order', a, 'created', to_jsonb(n) FROM generate_series(11, 50) n, unnest('{2,3}'::text[]) a
            ORDER BY n;
            SELECT waljet.first_time_exact('billing', id::text) FROM outbox
            WHERE payload::int > 10 AND (aggregate_id = '2' OR payload::int % 2 = 0)";
        sql_on(&shop.rig, known).await?;
        shop.until("(SELECT count(*) FROM waljet.inbox) = 380").await?;
        let client = waljet_testbed::connect(&shop.rig.postgres.url()).await?;
        let later = "SELECT ARRAY(SELECT aggregate || '/' || number FROM effect WHERE number > 10 ORDER BY n)";
        let later: Vec<String> = client.query_one(later, &[]).await?.get(0);
        assert_eq!(later, (11..50).step_by(2).map(|number| format!("3/{number}")).collect::<Vec<_>>());
        ensure!(self.batches.lock().unwrap().iter().all(|(size, _)| *size > 0));
        Ok(())
    }
}

async fn with_backlog(shop: Shop) -> Result<Shop> {
    shop.publish("created", "generate_series(1, 30)", 10).await?;
    shop.rig.settle(LIMIT).await?;
    Ok(shop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_batch_is_tried_singly_and_known_events_are_left_out_with_sqlx() -> Result<()> {
    let (shop, billing) = (with_backlog(Shop::open(oldest().await?).await?).await?, Billing::default());
    let pool = PgPool::connect(&url(&shop.rig, "billing")).await?;
    let working = worker(&shop, pool).await?.inbox().run_batches(20, async |tx, events| {
        let (aggregates, numbers) = Billing::columns(events)?;
        sqlx::query(EFFECTS).bind(aggregates).bind(numbers).execute(&mut **tx).await?;
        billing.end(events)
    });
    beside(Box::pin(working), Box::pin(billing.steps(&shop))).await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_batches_of_a_killed_worker_take_effect_once_and_in_order() -> Result<()> {
    let shop = with_backlog(Shop::open(newest().await?).await?).await?;
    let table = "CREATE TABLE invoice (n bigint GENERATED ALWAYS AS IDENTITY, event_id text, order_id text);
        GRANT INSERT ON invoice TO billing";
    sql_on(&shop.rig, table).await?;
    let locker = waljet_testbed::connect(&shop.rig.postgres.url()).await?;
    locker.batch_execute("BEGIN; LOCK invoice").await?;
    let env = [("NATS_URL", shop.rig.nats.url()), ("DATABASE_URL", url(&shop.rig, "billing"))];
    let mut example = Program::start(ProgramOptions {
        program: env!("CARGO_BIN_EXE_crate-in-batches").into(),
        args: Vec::new(),
        env: env.map(|(name, value)| (name.into(), value.into())).to_vec(),
        log: shop.rig.log_path().with_file_name("worker.log"),
        ..shop.rig.program_options(&[])
    })?;
    // It has claimed a batch, and its statement runs on after its end.
    shop.until("EXISTS (SELECT FROM pg_locks WHERE relation = 'invoice'::regclass AND NOT granted)").await?;
    example.kill()?;
    locker.batch_execute("COMMIT").await?;
    example.start_again()?;
    shop.publish("created", "generate_series(1, 30)", 10).await?;
    shop.until("(SELECT count(DISTINCT event_id) FROM invoice) = 600").await?;
    let effects = "INSERT INTO effect (aggregate, number)
        SELECT order_id, payload::int FROM invoice JOIN outbox ON id::text = event_id ORDER BY n";
    sql_on(&shop.rig, effects).await?;
    shop.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_failed_claim_is_no_attempt_and_leaves_no_transaction_in_the_pool_of_sqlx() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    sql_on(&shop.rig, "REVOKE EXECUTE ON FUNCTION waljet.claim FROM billing").await?;
    shop.publish("created", "generate_series(1, 1)", 3).await?;
    let pool = PgPoolOptions::new().max_connections(1).connect(&url(&shop.rig, "billing")).await?;
    let working = worker(&shop, pool.clone()).await?.run(async |tx, event| {
        sqlx::query(EFFECT).bind(event.aggregate_id()).bind(event.json::<i32>()?).execute(&mut **tx).await?;
        anyhow::Ok(())
    });
    let steps = async {
        let refusal = "permission denied for function claim";
        wait_for("a failed claim", LIMIT, async || shop.rig.postgres.log().contains(refusal)).await?;
        sqlx::query("SELECT").execute(&pool).await.context("use the pool for something else")?;
        sql_on(&shop.rig, "GRANT EXECUTE ON FUNCTION waljet.claim TO billing").await?;
        shop.check().await
    };
    beside(Box::pin(working), Box::pin(steps)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn own_transactions_have_the_inbox_too_and_wrong_settings_are_refused() -> Result<()> {
    let shop = Shop::open(newest().await?).await?;
    let pool = PgPool::connect(&url(&shop.rig, "billing")).await?;
    let owner = async || anyhow::Ok(connect(shop.rig.nats.url(), pool.clone()).await?.named("a").subject("outbox.>"));
    for (ended, expected) in [
        (owner().await?.run_batches(5, async |_, _| anyhow::Ok(())).await, "worker_for"),
        (owner().await?.inbox().events().await.map(drop), "worker_for"),
        (worker(&shop, pool.clone()).await?.max_silence(Duration::ZERO).events().await.map(drop), "6s to an hour"),
        (worker(&shop, pool.clone()).await?.another_handler("a.b").inbox().events().await.map(drop), "first handler"),
        (worker(&shop, pool.clone()).await?.run_batches(0, async |_, _| anyhow::Ok(())).await, "is 0, expected 1 to"),
        (worker(&shop, pool.clone()).await?.run_batches(1001, async |_, _| anyhow::Ok(())).await, "1 to 1000"),
        (owner().await?.group(5).run(async |_, _| anyhow::Ok(())).await, "worker_for"),
        (worker(&shop, pool.clone()).await?.group(0).run(async |_, _| anyhow::Ok(())).await, "`group` is 0"),
        (worker(&shop, pool.clone()).await?.group(5).rate("1/s").run(async |_, _| anyhow::Ok(())).await, "has `group`"),
        (worker(&shop, pool.clone()).await?.group(5).events().await.map(drop), "expected `run`"),
    ] {
        let error = ended.err().context(expected)?;
        ensure!(error.code() == SETTINGS && error.to_string().contains(expected), "{error}");
    }
    shop.publish("created", "generate_series(1, 1)", 3).await?;
    sql_on(&shop.rig, "SELECT waljet.first_time_exact('billing', id::text) FROM outbox WHERE payload = '2'").await?;
    let mut events = worker(&shop, pool.clone()).await?.inbox().events().await?;
    for expected in [(1, true), (2, false), (3, true)] {
        let mut event = tokio::time::timeout(LIMIT, events.next()).await??.context("an event")?;
        let mut tx = pool.begin().await?;
        let is_new = event.begin(&mut tx).await?;
        tx.commit().await?;
        assert_eq!((event.json::<i32>()?, is_new), expected);
        event.done();
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_failed_batch_is_tried_singly_and_known_events_are_left_out_with_tokio_postgres() -> Result<()> {
        let (shop, billing) = (with_backlog(Shop::open(newest().await?).await?).await?, Billing::default());
        let pooler = match std::env::var_os("WALJET_PGBOUNCER") {
            Some(_) => Some(Pooler::start(&shop.rig.postgres, &["postgres"]).await?),
            None => None,
        };
        let database = shop.rig.postgres.url_at(pooler.as_ref().map_or(shop.rig.postgres.port(), Pooler::port));
        let working =
            worker(&shop, Database::new(&database, NoTls)?).await?.inbox().run_batches(20, async |tx, events| {
                let (aggregates, numbers) = Billing::columns(events)?;
                tx.execute(EFFECTS, &[&aggregates, &numbers]).await?;
                billing.end(events)
            });
        beside(Box::pin(working), Box::pin(billing.steps(&shop))).await
    }
}
