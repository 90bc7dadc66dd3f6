//! What depends on the driver, with sqlx and with tokio-postgres; and the login to NATS.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use sqlx::postgres::PgPoolOptions;
use sqlx::{Executor, PgConnection, PgPool};
use tokio_postgres::NoTls;
use waljet_consumer::{Consumer, Database, Event, Pool};
use waljet_integration::LIMIT;
use waljet_testbed::{Nats, NatsOptions, Pair, connect, wait_for};

use super::world::{World, record};

/// The pool is smaller than the number of lanes.
async fn with_sqlx(world: &World, url: &str) -> Result<Consumer<PgPool>> {
    let pool = PgPoolOptions::new().max_connections(3).connect(url).await?;
    Ok(waljet_consumer::connect(world.nats.url(), pool).await?.named("billing").subject("outbox.order.>"))
}

async fn record_with_sqlx(tx: &mut PgConnection, event: &Event) -> Result<()> {
    let insert = sqlx::query("INSERT INTO effect (aggregate, number) VALUES ($1, $2)");
    insert.bind(event.aggregate_id()).bind(event.json::<i32>()?).execute(tx).await?;
    Ok(())
}

/// Runs a consumer until something holds.
async fn beside(
    consuming: impl Future<Output = Result<(), waljet_consumer::Error>>,
    until: impl Future<Output = Result<()>>,
) -> Result<()> {
    tokio::select! {
        ended = consuming => bail!("the consumer ended: {ended:?}"),
        reached = until => reached,
    }
}

/// What goes wrong at the first attempts of some events.
#[derive(Default)]
struct Mistakes(Mutex<HashMap<String, u32>>);

impl Mistakes {
    /// Returns a statement for the handler, and whether the handler ignores its error.
    fn next(&self, event: &Event) -> (&'static str, bool) {
        let mut attempts = self.0.lock().unwrap();
        match (event.id(), *attempts.entry(event.id().to_owned()).and_modify(|n| *n += 1).or_insert(1)) {
            ("0-2", 1) => ("SELECT 1 / 0", true),
            ("1-2", 1) => ("SELECT pg_sleep(3600)", false),
            // If these counted, the event would be a dead letter.
            ("2-2", 1..=3) => ("DO $$ BEGIN RAISE serialization_failure; END $$", false),
            // The handler ends its own transaction: before its work is complete, for good, or to go on without one.
            ("3-2", 1) => ("INSERT INTO effect (aggregate, number) VALUES ('3', 0); COMMIT; SELECT 1 / 0", false),
            ("3-3", 1) => ("ROLLBACK", false),
            ("3-4", 1) => ("ROLLBACK; INSERT INTO effect (aggregate, number) VALUES ('3', 0)", false),
            _ => ("SELECT", false),
        }
    }
}

fn impatient<P: Pool + Clone>(consumer: Consumer<P>) -> Consumer<P> {
    consumer.timeout(Duration::from_secs(2)).waits_after(Duration::from_millis(200)).attempts(3)
}

#[tokio::test(flavor = "multi_thread")]
async fn ignored_errors_endless_statements_and_conflicts_lose_no_event_with_tokio_postgres() -> Result<()> {
    let (mut world, mistakes) = (World::new(&Pair::newest()?, 4).await?, Mistakes::default());
    world.publish(60).await?;
    let consuming = impatient(world.consumer().await?).run(async |tx, event| {
        record(tx, event).await?;
        let (statement, ignores) = mistakes.next(event);
        let result = tx.batch_execute(statement).await;
        if !ignores {
            result?;
        }
        anyhow::Ok(())
    });
    Box::pin(beside(consuming, world.all_effects())).await?;
    world.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn ignored_errors_endless_statements_and_conflicts_lose_no_event_with_sqlx() -> Result<()> {
    let (mut world, mistakes) = (World::new(&Pair::oldest()?, 4).await?, Mistakes::default());
    world.publish(60).await?;
    let consuming = impatient(with_sqlx(&world, &world.postgres.url()).await?).run(async |tx, event| {
        record_with_sqlx(tx, event).await?;
        let (statement, ignores) = mistakes.next(event);
        let result = tx.execute(statement).await;
        if !ignores {
            result?;
        }
        anyhow::Ok(())
    });
    Box::pin(beside(consuming, world.all_effects())).await?;
    world.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_with_sqlx_survive_a_crash_of_the_database_without_an_attempt() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 10).await?;
    world.publish(300).await?;
    let consuming = with_sqlx(&world, &world.postgres.url()).await?.attempts(1).call(
        async |event| event.json::<i32>(),
        async |tx, event, _| {
            tx.execute("SELECT pg_sleep(0.01)").await?;
            record_with_sqlx(tx, event).await
        },
    );
    let crash = async {
        world.effects(20).await?;
        world.postgres.kill().await?;
        world.postgres.start_again().await?;
        world.all_effects().await
    };
    beside(Box::pin(consuming), crash).await?;
    world.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn own_transactions_with_sqlx_work_in_a_serializable_database_that_lacks_characters() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 1).await?;
    world.publish(5).await?;
    world.client.batch_execute("CREATE DATABASE postgres_latin ENCODING LATIN1 LOCALE 'C' TEMPLATE template0").await?;
    world
        .client
        .batch_execute("ALTER DATABASE postgres_latin SET default_transaction_isolation = serializable")
        .await?;
    let url = format!("{}_latin", world.postgres.url());
    let (pool, client) = (PgPool::connect(&url).await?, connect(&url).await?);
    let mut events = with_sqlx(&world, &url).await?.attempts(1).events().await?;
    let Some(mut first) = events.next().await? else { bail!("no event") };
    for is_new in [true, false] {
        let mut tx = pool.begin().await?;
        ensure!(first.begin(&mut tx).await? == is_new);
        tx.commit().await?;
    }
    first.done();
    let Some(second) = events.next().await? else { bail!("no event") };
    second.failed("it's 5 \u{20ac}\0 \\");
    let dead = "SELECT reason FROM waljet.consumer_event WHERE dead AND event_id = '0-2'";
    let row = wait_for("a dead letter", LIMIT, async || anyhow::Ok(client.query_opt(dead, &[]).await?)).await?;
    assert_eq!(row.get::<_, &str>(0), "it's 5 ? \\");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_login_in_the_url_of_nats_is_used_and_never_shown() -> Result<()> {
    let extra = r#"authorization { user: billing, password: "s3cret/@" }"#.to_owned();
    let nats = Nats::start(NatsOptions { extra, ..NatsOptions::new(&Pair::newest()?) }).await?;
    let url = |password: &str| nats.url().replace("://", &format!("://billing:{password}@"));
    // It is not used before the consumer runs.
    let database = Database::new("dbname=unused", NoTls)?;
    drop(waljet_consumer::connect(url("s3cret%2F%40"), database.clone()).await?);
    let wrong = waljet_consumer::Nats::new(url("s3cret"));
    let Err(error) = waljet_consumer::connect(wrong.clone(), database).await else { bail!("a wrong password works") };
    ensure!(!format!("{error:?} {wrong:?}").contains("s3cret"), "{error:?}");
    Ok(())
}
