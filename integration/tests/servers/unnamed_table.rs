//! The outbox has another name than the default one, and the configuration names no table.

use anyhow::{Result, ensure};
use waljet_integration::{newest, sql_on, stored};
use waljet_testbed::connect;

use super::{count, database, says, shell};
use crate::pages::prints;

const TABLE: &str = "CREATE TABLE outbox_events (id uuid DEFAULT gen_random_uuid(), aggregate_type text,
    aggregate_id text, event_type text, payload jsonb)";
const NAMED: [&str; 2] = ["public.outbox_events", "waljet config detect"];
const SLOT: &str = "SELECT pg_create_logical_replication_slot('waljet', 'pgoutput')";
const DELETED_EVENT: &str = "INSERT INTO outbox_events (aggregate_type, aggregate_id, event_type)
    VALUES ('order', '1', 'created'); DELETE FROM outbox_events";

#[tokio::test(flavor = "multi_thread")]
async fn no_default_table_is_created_for_a_slot_that_has_the_events_of_another() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = shell(&rig)?;
    let partitioned = "PARTITION BY LIST (event_type); CREATE TABLE part PARTITION OF outbox_events DEFAULT";
    for (form, name, tables) in [
        (partitioned, "waljet", "ALL TABLES"),
        ("", "other", "TABLE outbox_events"),
        ("", "waljet", "TABLE outbox_events"),
        ("", "waljet", "ALL TABLES"),
    ] {
        sql_on(&rig, "SELECT pg_drop_replication_slot(slot_name) FROM pg_replication_slots").await?;
        let set_up = format!(
            "DROP PUBLICATION IF EXISTS waljet, other; DROP TABLE IF EXISTS outbox_events;
             {TABLE} {form}; CREATE PUBLICATION {name} FOR {tables} WITH (publish = 'insert')"
        );
        for sql in [set_up.as_str(), SLOT, DELETED_EVENT] {
            sql_on(&rig, sql).await?;
        }
        for (command, exit) in [("init", 1), ("init --backfill", 1), ("serve", 1), ("check", 3)] {
            says(&terminal, &format!("waljet {command}"), exit, &NAMED)?;
            let created = count(&rig.postgres.url(), "pg_tables WHERE tablename IN ('outbox', 'checkpoint')").await?;
            ensure!(created == 0, "{command} after {set_up}");
        }
    }
    terminal.run("export WALJET_OUTBOX__TABLE=public.outbox_events")?;
    terminal.run("waljet init")?;
    let _relay = terminal.start("waljet run")?;
    stored(&rig, 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn without_such_a_slot_the_other_table_is_named_until_one_is_configured() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = shell(&rig)?;
    // As Patroni or Terraform creates it in advance.
    for sql in [TABLE, SLOT] {
        sql_on(&rig, sql).await?;
    }
    for command in ["init", "check"] {
        says(&terminal, &format!("waljet {command}"), 0, &NAMED)?;
        let output = terminal.run(&format!("WALJET_OUTBOX__TABLE=public.outbox waljet {command}"))?;
        ensure!(!output.contains("outbox_events"), "{output}");
    }
    for (name, flags) in [("serve", "--slot served"), ("dev", "")] {
        let url = database(&rig, name).await?;
        connect(&url).await?.batch_execute(TABLE).await?;
        let process = terminal.start(&format!("DATABASE_URL={url} waljet {name} {flags}"))?;
        prints(&process, "and not public.outbox_events").await?;
    }
    Ok(())
}
