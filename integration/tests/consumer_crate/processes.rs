//! Several processes of one service: killed, frozen, and woken beside their successors.

use std::env;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use tokio::time::sleep;
use waljet_integration::LIMIT;
use waljet_testbed::{Pair, Program, ProgramOptions, wait_for};

use super::world::{World, consumer, record};

/// The process that the next test starts.
#[tokio::test]
#[ignore = "runs as a process of another test"]
async fn service() -> Result<()> {
    let (Ok(nats), Ok(postgres)) = (env::var("SERVICE_NATS"), env::var("SERVICE_POSTGRES")) else { return Ok(()) };
    let handler = async |tx: &mut tokio_postgres::Transaction<'_>, event: &waljet_consumer::Event| {
        // Long enough that a process is stopped with open transactions.
        tx.execute("SELECT pg_sleep(0.005)", &[]).await?;
        record(tx, event).await
    };
    Ok(consumer(&nats, &postgres).await?.run(handler).await?)
}

fn start(world: &World, number: usize) -> Result<Program> {
    start_at(world, number, &world.postgres.url())
}

fn start_at(world: &World, number: usize, database: &str) -> Result<Program> {
    let args = ["consumer_crate::processes::service", "--exact", "--ignored", "--nocapture"];
    Program::start(ProgramOptions {
        program: env::current_exe()?,
        args: args.map(Into::into).to_vec(),
        env: vec![("SERVICE_NATS".into(), world.nats.url().into()), ("SERVICE_POSTGRES".into(), database.into())],
        dir: env::temp_dir(),
        log: world.postgres.data_dir().with_extension(format!("service-{number}.log")),
    })
}

/// Returns which of the processes is the owner.
async fn owner(world: &World, services: &[Program]) -> Result<usize> {
    wait_for("an owner", LIMIT, async || {
        let row = world.client.query_one("SELECT owner FROM waljet.consumer", &[]).await?;
        let owner: Option<String> = row.try_get(0)?;
        let owner = owner.context("nobody")?;
        let is_owner = |service: &Program| owner.ends_with(&format!(":{}", service.pid()));
        anyhow::Ok(services.iter().position(is_owner))
    })
    .await
}

/// Returns whether this is the long form, which `./test --long recipes` runs.
fn is_long() -> bool {
    env::var_os("WALJET_RECIPES").is_some()
}

/// Returns how many events are published before each fault.
fn step() -> usize {
    if is_long() { 500 } else { 100 }
}

#[tokio::test(flavor = "multi_thread")]
async fn killed_and_frozen_processes_neither_lose_nor_repeat_an_effect() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 40).await?;
    world.publish(5 * step()).await?;
    let mut services = vec![start(&world, 0)?, start(&world, 1)?];
    let ended = kill_and_freeze(&mut world, &mut services).await;
    ended.with_context(|| services.iter().map(Program::log).collect::<String>())
}

async fn kill_and_freeze(world: &mut World, services: &mut [Program]) -> Result<()> {
    // So many effects show that a process works. Many more events are left for the next fault.
    let some = i64::try_from(step())? / 5;
    world.effects(2 * some).await?;
    let first = owner(world, services).await?;
    services[first].signal(libc::SIGSTOP)?;
    // In the short form, it is frozen until its successor has worked for a while.
    let frozen = sleep(Duration::from_secs(if is_long() { 60 } else { 0 }));
    let successor = wait_for("another owner", LIMIT, async || {
        let owner = owner(world, services).await?;
        ensure!(owner != first, "the frozen process is the owner");
        anyhow::Ok(Some(owner))
    })
    .await?;
    let taken_over = world.number("SELECT count(*) FROM effect").await?;
    world.effects(taken_over + some).await?;
    frozen.await;
    world.publish(step()).await?;
    services[first].signal(libc::SIGCONT)?;
    world.effects(taken_over + 3 * some).await?;

    for killed in [successor, first] {
        let before = world.number("SELECT count(*) FROM effect").await?;
        world.publish(step()).await?;
        services[killed].kill()?;
        world.effects(before + some).await?;
        services[killed].start_again()?;
    }
    // A producer that does not know whether it has published something does it again.
    world.publish_all_again().await?;
    world.all_effects().await?;
    sleep(Duration::from_secs(1)).await;
    world.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn effects_that_the_database_loses_under_a_running_process_happen_again() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 1).await?;
    let service = start(&world, 0)?;
    let position_is = async |world: &World, sequence| {
        let position = "SELECT done_to FROM waljet.consumer_position";
        wait_for("the position", LIMIT, async || anyhow::Ok(world.number(position).await? == sequence)).await
    };
    world.publish(10).await?;
    position_is(&world, 10).await?;
    world.client.batch_execute("CREATE TABLE earlier AS TABLE waljet.consumer_position").await?;
    world.publish(10).await?;
    position_is(&world, 20).await?;
    // What the process sees of a failover to a standby that lacks the last commits.
    let failover = "
        LOCK waljet.consumer_position;
        SELECT pg_terminate_backend(backend, 10000) FROM waljet.consumer_position;
        UPDATE waljet.consumer_position SET (done_to, stored_at) = (SELECT done_to, stored_at FROM earlier);
        DELETE FROM effect WHERE number > 10";
    world.client.batch_execute(failover).await?;
    world.all_effects().await.with_context(|| service.log())?;
    world.check().await
}

#[tokio::test(flavor = "multi_thread")]
async fn another_login_role_of_the_group_takes_over_from_a_process_that_froze_in_a_transaction() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 1).await?;
    let roles = "
        CREATE ROLE billing;
        DO $$ BEGIN EXECUTE format('GRANT CREATE ON DATABASE %I TO billing', current_database()); END $$;
        GRANT ALL ON effect, effect_n_seq TO billing;
        CREATE ROLE blue LOGIN IN ROLE billing; ALTER ROLE blue SET role billing;
        CREATE ROLE green LOGIN IN ROLE billing; ALTER ROLE green SET role billing;
        -- Without this, the server would end the transaction by itself after a while.
        CREATE FUNCTION stay() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
            PERFORM set_config('idle_in_transaction_session_timeout', '0', true); RETURN NEW;
        END $$;
        CREATE TRIGGER stay BEFORE INSERT ON effect FOR EACH ROW EXECUTE FUNCTION stay()";
    world.client.batch_execute(roles).await?;
    let url = world.postgres.url();
    let as_role = |role: &str| format!("{url}{}user={role}", if url.contains('?') { '&' } else { '?' });
    let blue = start_at(&world, 0, &as_role("blue"))?;
    world.publish(1).await?;
    world.all_effects().await.with_context(|| blue.log())?;
    let green = start_at(&world, 1, &as_role("green"))?;
    let other = waljet_testbed::connect(&url).await?;
    other.batch_execute("BEGIN; LOCK effect").await?;
    world.publish(1).await?;
    let waiting = "SELECT count(*) FROM pg_stat_activity WHERE wait_event = 'relation' AND usename = 'blue'";
    wait_for("the handler", LIMIT, async || anyhow::Ok(world.number(waiting).await? == 1)).await?;
    blue.signal(libc::SIGSTOP)?;
    other.batch_execute("COMMIT").await?;
    world.all_effects().await.with_context(|| green.log())?;
    world.check().await
}
