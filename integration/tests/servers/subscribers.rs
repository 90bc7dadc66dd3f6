//! A database whose tables all go to a subscriber.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, fails, make_standby, nap, newest, rig, settings, sql_on, stored, until_true};
use waljet_testbed::{Pair, Rig, connect, wait_for};

use super::rejected::{objects, script};
use super::{EVENT, count, database, printed, says, shell};

const CODE: &str = "[postgres-subscriber]";

async fn create_slot(rig: &Rig, name: &str) -> Result<()> {
    sql_on(rig, &format!("SELECT pg_create_logical_replication_slot('{name}', 'pgoutput')")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_command_that_creates_tables_stops_until_its_sql_has_run() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = shell(&rig)?;
    sql_on(&rig, "CREATE PUBLICATION warehouse FOR ALL TABLES").await?;
    create_slot(&rig, "reports").await?;
    sql_on(&rig, terminal.run("waljet init --print")?.split("\n\n").next().unwrap_or_default()).await?;
    ensure!(rig.postgres.log().contains("publication warehouse is for all tables"), "{}", rig.postgres.log());
    let before = objects(&rig).await?;
    for command in ["init --consumer", "init --deliver", "init --backfill", "dev -- true", "serve -- true"] {
        says(&terminal, &format!("waljet {command}"), 1, &[CODE, "warehouse", "reports"])?;
        ensure!(objects(&rig).await? == before, "{command}");
    }
    for command in ["init --consumer", "init", "serve -- true"] {
        let output = says(&terminal, &format!("waljet {command}"), 1, &[CODE])?;
        sql_on(&rig, &script(&mut terminal, &output)?).await?;
        let tables = count(&rig.postgres.url(), "pg_tables").await?;
        says(&terminal, &format!("waljet {command}"), 0, &[])?;
        ensure!(count(&rig.postgres.url(), "pg_tables").await? == tables, "{command} has created a table");
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn debezium_and_a_publication_without_a_reader_are_no_reason_to_stop() -> Result<()> {
    for (publication, slot) in [
        ("warehouse FOR ALL TABLES", None),
        ("warehouse FOR ALL TABLES", Some("debezium")),
        ("dbz_publication FOR ALL TABLES", Some("orders")),
        ("listed FOR TABLE orders", Some("reports")),
    ] {
        let rig = newest().await?;
        sql_on(&rig, &format!("CREATE TABLE orders (); CREATE PUBLICATION {publication}")).await?;
        if let Some(slot) = slot {
            create_slot(&rig, slot).await?;
        }
        rig.init().await.context(publication)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_on_a_standby_is_a_reason_to_stop_also_beside_debezium() -> Result<()> {
    let rig = newest().await?;
    let other = newest().await?;
    sql_on(&rig, "CREATE PUBLICATION warehouse FOR ALL TABLES").await?;
    make_standby(&rig, &other.postgres).await?;
    create_slot(&rig, "debezium").await?;
    // A slot on a standby waits for the primary's next list of running transactions.
    let snapshots = async {
        while sql_on(&rig, "SELECT pg_log_standby_snapshot()").await.is_ok() {
            nap(100).await;
        }
    };
    tokio::select! {
        created = create_slot(&other, "reports") => created?,
        () = snapshots => anyhow::bail!("the primary has failed"),
    }
    until_true(&rig, "SELECT catalog_xmin IS NOT NULL FROM pg_replication_slots WHERE slot_name = 'standby'").await?;
    fails(&rig, &["init"], 1, "postgres-subscriber").await?.says(&["a slot on a standby"]);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs psql"]
async fn the_printed_commands_keep_a_subscriber_running_through_an_installation_and_an_upgrade() -> Result<()> {
    let programs = Pair::newest()?.postgres;
    let rig = rig(|options| settings(options, &[("wal_retrieve_retry_interval", "500ms")])).await?;
    let (mut terminal, reports, url) = (shell(&rig)?, database(&rig, "reports").await?, rig.postgres.url());
    let (subscriber, orders) = (connect(&reports).await?, "CREATE TABLE orders (id int PRIMARY KEY)");
    sql_on(&rig, &format!("{orders}; CREATE PUBLICATION warehouse FOR ALL TABLES")).await?;
    create_slot(&rig, "reports").await?;
    let options = "create_slot = false, copy_data = false";
    let subscribe =
        format!("{orders}; CREATE SUBSCRIPTION reports CONNECTION '{url}' PUBLICATION warehouse WITH ({options})");
    subscriber.batch_execute(&subscribe).await?;
    until_true(&rig, "SELECT active FROM pg_replication_slots").await?;
    terminal.run(&format!("export SUBSCRIBER_URL={reports} PATH=\"{}:$PATH\"", programs.display()))?;

    for order in 1..=2 {
        let before = objects(&rig).await?;
        let output = says(&terminal, "waljet init --with dispatch", 1, &[CODE])?;
        ensure!(objects(&rig).await? == before, "{output}");
        std::fs::write(rig.config().with_file_name("remedy"), printed(&output, "waljet init --print")?)?;
        terminal.run("sh remedy")?;
        terminal.run("waljet init --with dispatch")?;
        let mut relay = terminal.start("waljet run")?;
        sql_on(&rig, EVENT).await?;
        stored(&rig, order).await?;
        relay.terminate(LIMIT)?;
        sql_on(&rig, &format!("INSERT INTO orders VALUES ({order})")).await?;
        let arrived = async || anyhow::Ok(u64::try_from(count(&reports, "orders").await?)? == order);
        wait_for("the order", LIMIT, arrived).await.with_context(|| rig.postgres.log())?;

        // Both sides go back to the relay's part of the previous release.
        let older = "ALTER TABLE waljet.covered_table DROP copy_began_at;
            CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
            LANGUAGE sql IMMUTABLE AS $$ SELECT 10, '0.7.0' $$";
        sql_on(&rig, older).await?;
        subscriber.batch_execute(older).await?;
    }
    Ok(())
}
