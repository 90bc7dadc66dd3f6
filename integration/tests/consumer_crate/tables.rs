//! How a consumer gets the current version of its tables.

use anyhow::{Context, Result, ensure};
use tokio::time::timeout;
use waljet_consumer::SCHEMA;
use waljet_integration::LIMIT;
use waljet_schema::CONSUMERS;
use waljet_testbed::{Pair, connect, wait_for};

use super::world::{World, consumer, record};

#[tokio::test(flavor = "multi_thread")]
async fn a_role_that_may_not_install_or_upgrade_the_tables_stops_until_the_owner_has_run_the_script() -> Result<()> {
    let grants = SCHEMA.lines().filter_map(|line| line.strip_prefix("--   ")).take_while(|line| line.ends_with(';'));
    let grants: String = grants.take(3).collect();
    for (tables, code) in [(String::new(), "consumer-database"), (CONSUMERS.between(0, 2), "schema-older")] {
        let mut world = World::new(&Pair::newest()?, 2).await?;
        let roles = "CREATE ROLE keeper; CREATE ROLE billing LOGIN PASSWORD 'secret';
            CREATE SCHEMA waljet AUTHORIZATION keeper; GRANT USAGE, CREATE ON SCHEMA waljet TO billing;
            GRANT ALL ON effect, effect_n_seq TO billing";
        world.client.batch_execute(&format!("{roles}; {tables}")).await?;
        let server = world.postgres.url().split_once('@').context("a server")?.1.to_owned();
        let url = format!("postgres://billing:secret@{server}");

        let started = timeout(LIMIT, consumer(&world.nats.url(), &url).await?.events()).await?;
        let error = started.err().context("the consumer has started")?;
        let text = error.to_string();
        ensure!(error.code().to_string() == code && text.contains("waljet init --consumer"), "{text}");

        world.client.batch_execute(&format!("{SCHEMA}; {grants}")).await?;
        world.publish(4).await?;
        let billing = consumer(&world.nats.url(), &url).await?;
        world.run_until(billing, async |tx, event| record(tx, event).await, world.all_effects()).await?;
        world.check().await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_upgrade_waits_for_a_transaction_that_uses_the_tables() -> Result<()> {
    let mut world = World::new(&Pair::newest()?, 2).await?;
    world.client.batch_execute(&CONSUMERS.between(0, 2)).await?;
    world.publish(4).await?;
    let reader = connect(&world.postgres.url()).await?;
    reader.batch_execute("BEGIN; TABLE waljet.consumer_event").await?;
    let steps = async {
        // Each attempt has a connection of its own, so a second one shows that the first has given up.
        let waiter = "SELECT pid::bigint FROM pg_locks WHERE NOT granted";
        let first = wait_for("an attempt", LIMIT, async || world.number(waiter).await.map(Some)).await?;
        wait_for("another attempt", LIMIT, async || anyhow::Ok(world.number(waiter).await? != first)).await?;
        reader.batch_execute("COMMIT").await?;
        world.all_effects().await
    };
    world.run_until(world.consumer().await?, async |tx, event| record(tx, event).await, steps).await?;
    ensure!(world.number("SELECT version::bigint FROM waljet.consumers_version()").await? == CONSUMERS.latest() as i64);
    world.check().await
}
