//! A database whose tables all go to a subscriber.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, newest, rig, settings, sql_on};
use waljet_testbed::{Pair, connect, wait_for};

use super::{EVENT, count, database, printed, says, shell};

const WARNING: &str = "includes every new table";

#[tokio::test(flavor = "multi_thread")]
async fn each_command_that_creates_tables_warns_first() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = shell(&rig)?;
    sql_on(&rig, "CREATE TABLE orders (); CREATE PUBLICATION listed FOR TABLE orders").await?;
    ensure!(!says(&terminal, "waljet check", 3, &[])?.contains(WARNING));
    sql_on(&rig, "CREATE PUBLICATION of_schema FOR TABLES IN SCHEMA public").await?;
    says(&terminal, "waljet check", 3, &[WARNING, "of_schema"])?;
    sql_on(&rig, "CREATE PUBLICATION warehouse FOR ALL TABLES").await?;
    sql_on(&rig, terminal.run("waljet init --print")?.split("\n\n").next().unwrap_or_default()).await?;
    ensure!(rig.postgres.log().contains("publication warehouse is for all tables"), "{}", rig.postgres.log());
    for command in ["init --consumer", "dev -- true", "init", "serve -- true"] {
        let output = says(&terminal, &format!("waljet {command}"), 0, &[WARNING, "warehouse"])?;
        ensure!(!output.split(WARNING).next().unwrap_or_default().contains("created"), "{output}");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs pg_dump"]
async fn the_printed_repair_lets_a_stopped_subscriber_continue() -> Result<()> {
    let programs = Pair::newest()?.postgres;
    let rig = rig(|options| settings(options, &[("wal_retrieve_retry_interval", "500ms")])).await?;
    let (mut terminal, reports, url) = (shell(&rig)?, database(&rig, "reports").await?, rig.postgres.url());
    let (subscriber, orders) = (connect(&reports).await?, "CREATE TABLE orders (id int PRIMARY KEY)");
    sql_on(&rig, &format!("{orders}; CREATE PUBLICATION warehouse FOR ALL TABLES")).await?;
    sql_on(&rig, "SELECT pg_create_logical_replication_slot('reports', 'pgoutput')").await?;
    let options = "create_slot = false, copy_data = false";
    let subscribe =
        format!("{orders}; CREATE SUBSCRIPTION reports CONNECTION '{url}' PUBLICATION warehouse WITH ({options})");
    subscriber.batch_execute(&subscribe).await?;

    let output = says(&terminal, "waljet init --with dispatch", 0, &[WARNING])?;
    let mut relay = terminal.start("waljet run")?;
    sql_on(&rig, EVENT).await?;
    rig.settle(LIMIT).await?;
    relay.terminate(LIMIT)?;
    sql_on(&rig, "INSERT INTO orders VALUES (1)").await?;
    wait_for("the subscriber to stop", LIMIT, async || rig.postgres.log().contains("processing remote data")).await?;
    ensure!(count(&reports, "orders").await? == 0);

    terminal.run(&format!("export SUBSCRIBER_URL={reports} PATH=\"{}:$PATH\"", programs.display()))?;
    std::fs::write(rig.config().with_file_name("repair"), printed(&output, "pg_dump")?)?;
    let repaired = terminal.run("sh repair")?;
    ensure!(!repaired.to_lowercase().contains("error"), "{repaired}");
    wait_for("the order", LIMIT, async || anyhow::Ok(count(&reports, "orders").await? == 1)).await
}
