//! `waljet copy` on the original, beside it, and on databases with other parts or older tables.

use anyhow::{Result, ensure};
use serde_json::{Value, json};
use waljet_integration::formats::{Format, Shop};
use waljet_integration::{CliOutput, PrintedFault, good, newest, run_cli, run_cli_with, sql_on};
use waljet_testbed::{Rig, connect};

use super::production::{Production, url};
use super::staging::example;
use super::{holds, publish, until};
use crate::pages::{Terminal, commands};

const OWN_STREAM: [(&str, &str); 2] =
    [("WALJET_NATS__STREAM", "STAGING"), ("WALJET_ROUTE__SUBJECT", "staging.{event_type}")];

const IS_UNCHANGED: &str = "to_regproc('waljet.copied_at') IS NULL AND EXISTS (SELECT FROM waljet.consumer_event)";

/// Runs the command on the database of a URL, with more variables.
async fn copy(rig: &Rig, url: &str, variables: &[(&str, &str)]) -> Result<CliOutput> {
    run_cli_with(rig, &[&[("WALJET_POSTGRES__URL", url)], variables].concat(), &["copy", "--yes", "--json"]).await
}

fn refusal(output: &CliOutput, code: &str) -> Result<PrintedFault> {
    ensure!(output.code == 1, "it ended with {}: {}{}", output.code, output.out, output.err);
    PrintedFault::find(&output.err, code)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_original_is_refused_and_keeps_its_slot_beside_a_copy_on_its_server() -> Result<()> {
    // With this name, only the slot and the leases show its process.
    let mut production = Box::pin(Production::start(&[("postgres.application_name", "relay")])).await?;
    let original = production.rig.postgres.url();
    refusal(&copy(&production.rig, &original, &OWN_STREAM).await?, "database-in-use")?;
    production.stop()?;
    let mut deliverer = production.rig.deliverer(&[], &[])?;
    until(&production.rig, "(SELECT lease_until > now() FROM waljet.delivery)").await?;
    refusal(&copy(&production.rig, &original, &OWN_STREAM).await?, "database-in-use")?.says(&["the deliverer"]);
    deliverer.terminate(waljet_integration::LIMIT)?;
    let rig = &production.rig;
    refusal(&copy(rig, &original, &[]).await?, "copy-stream")?.says(&["has already been used"]);
    ensure!(holds(&original, IS_UNCHANGED).await?);

    let on_server = |name: &str| format!("{}/{name}", original.strip_suffix("/postgres").unwrap());
    connect(&on_server("template1")).await?.batch_execute("CREATE DATABASE staging TEMPLATE postgres").await?;
    let (staging, own_slot) = (on_server("staging"), [("WALJET_POSTGRES__SLOT", "staging")]);
    let all_own = [&OWN_STREAM[..], &own_slot].concat();
    refusal(&copy(rig, &staging, &OWN_STREAM).await?, "slot-database")?;
    refusal(&copy(rig, &staging, &[OWN_STREAM[0], own_slot[0]]).await?, "stream-overlap")?.hints(&["its own"]);
    refusal(&copy(rig, &staging.replace("postgres@", "waljet@"), &all_own).await?, "postgres-privilege")?
        .hints(&["owner"]);
    ensure!(holds(&staging, IS_UNCHANGED).await?);

    let report: Value = serde_json::from_str(&copy(rig, &staging, &all_own).await?.out)?;
    ensure!(report["removed_events"] == json!({ "relay": 1, "consumers": 1, "targets": 1 }), "{report}");
    ensure!(
        report["done"] == true && report["dropped_slots"] == json!([]) && report["stream"] == "STAGING",
        "{report}"
    );
    ensure!(holds(&staging, "NOT EXISTS (TABLE waljet.dead_letter) AND NOT EXISTS (TABLE waljet.delivery)").await?);
    ensure!(holds(&staging, "NOT EXISTS (SELECT FROM waljet.target WHERE start_after > 0 OR NOT paused)").await?);
    ensure!(holds(&original, &format!("{IS_UNCHANGED} AND (SELECT count(*) FROM pg_replication_slots) = 2")).await?);
    publish(rig, "paid").await?;
    good(rig).await.map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn older_tables_are_upgraded_and_a_consumer_of_the_crate_does_not_start() -> Result<()> {
    let mut rig = newest().await?;
    Shop::new(&mut rig, Format::Two).await?.restore(&rig).await?;
    let done = run_cli(&rig, &["copy", "--database", &rig.postgres.url(), "--yes"]).await?;
    ensure!(
        done.code == 0 && done.out.contains("waljet consumers remove --yes --database URL billing"),
        "{}",
        done.err
    );
    ensure!(holds(&rig.postgres.url(), "(SELECT bool_and(paused) FROM waljet.target)").await?);

    // Its code names the stream of the original, which has all the old events.
    let database = waljet_consumer::Database::new(&rig.postgres.url(), tokio_postgres::NoTls)?;
    let consumer = waljet_consumer::connect(rig.nats.url(), database).await?.named("billing").subject("outbox.>");
    let ended = tokio::time::timeout(waljet_integration::LIMIT, consumer.run(async |_, _| anyhow::Ok(()))).await?;
    ensure!(format!("{ended:?}").contains("PAUSED_BY_WALJET_COPY"), "{ended:?}");
    ensure!(run_cli(&rig, &["consumers", "remove", "--yes", "billing"]).await?.code == 0);

    // The owner of a database that has only consumers needs no special rights, and a superuser lends it none.
    sql_on(&rig, "CREATE ROLE billing LOGIN").await?;
    sql_on(&rig, "CREATE DATABASE billing OWNER billing").await?;
    let of_owner = format!("{}/billing", url(&rig, "billing").strip_suffix("/postgres").unwrap());
    let mut terminal = Terminal::open(&rig)?;
    terminal.run(&format!("waljet init --consumer --database {of_owner}"))?;
    let of_page = commands(&example("Databases without an outbox", "sh", &rig)?).concat();
    for (name, command) in [("mail", of_page.clone()), ("tax", of_page.replace("postgres@", "billing@"))] {
        connect(&of_owner).await?.execute("SELECT waljet.add_consumer($1, '{order.*}')", &[&name]).await?;
        terminal.run(&command)?;
        ensure!(holds(&of_owner, "'{*}' = ALL (SELECT paused_types FROM waljet.consumer_declaration)").await?);
    }
    terminal.run(&format!("waljet consumers resume --database {of_owner} tax")).map(drop)
}
