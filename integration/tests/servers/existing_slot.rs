//! A slot that was there before waljet. Each test types what the messages say.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, PrintedFault, newest, oldest, sql_on, stored, until_true};
use waljet_testbed::Rig;

use super::{EVENT, count, printed, says, shell};
use crate::pages::Terminal;

const SLOT: &str = "SELECT pg_create_logical_replication_slot('shop', 'pgoutput')";
const PUBLICATION: &str = "CREATE PUBLICATION \"Shop events\" FOR TABLE outbox";
const INIT: &str = "waljet init --slot shop";

/// Creates the outbox, and runs each step in a transaction of its own.
async fn after(rig: &Rig, steps: &[&str]) -> Result<Terminal> {
    let mut terminal = shell(rig)?;
    sql_on(rig, &terminal.run("waljet schema outbox")?).await?;
    for step in steps {
        sql_on(rig, step).await?;
    }
    Ok(terminal)
}

/// Runs `init` and the commands that it leads to. The relay must publish the unread events, and a new one.
async fn leads_to_a_relay(rig: &Rig, terminal: &mut Terminal, init: &str, unread: u64) -> Result<()> {
    let created = terminal.run(init)?;
    let checked = terminal.run(printed(printed(&created, "next: ")?, "waljet check")?)?;
    let mut relay = terminal.start(printed(printed(&checked, "next: ")?, "waljet run")?)?;
    sql_on(rig, EVENT).await?;
    stored(rig, unread + 1).await.with_context(|| relay.log())?;
    ensure!(relay.terminate(LIMIT)?.0.success() && !relay.log().contains("catching up"), "{}", relay.log());
    ensure!(rig.stored().await? == unread + 1);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn each_command_names_the_publication_that_has_the_unread_events() -> Result<()> {
    for rig in [oldest().await?, newest().await?] {
        // As with Debezium, the publication has all tables, and the rows are gone. A later publication looks better.
        let all = "CREATE PUBLICATION \"Shop events\" FOR ALL TABLES";
        let later = "DELETE FROM outbox; CREATE PUBLICATION later FOR TABLE outbox";
        let mut terminal = after(&rig, &[all, SLOT, EVENT, EVENT, later]).await?;
        let flags = "--slot shop --publication 'Shop events'";
        let init = format!("waljet init {flags}");
        for (command, exit) in [("init", 1), ("init --publication later", 1), ("check", 3), ("run", 3)] {
            says(&terminal, &format!("waljet {command} --slot shop"), exit, &[&init])?;
        }
        says(&terminal, "waljet serve --slot shop", 1, &[&format!("waljet serve {flags}")])?;
        ensure!(count(&rig.postgres.url(), "pg_publication").await? == 2);
        leads_to_a_relay(&rig, &mut terminal, &init, 2).await?;
        says(&terminal, INIT, 1, &[&init])?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn serve_takes_over_a_slot_and_gives_its_flags_to_other_commands() -> Result<()> {
    let rig = newest().await?;
    let terminal = after(&rig, &[PUBLICATION, SLOT, EVENT]).await?;
    let mut serve = terminal.start("waljet serve --slot shop --publication 'Shop events'")?;
    stored(&rig, 1).await.with_context(|| serve.log())?;
    says(&terminal, "waljet slot show --sample 0s", 0, &["shop "])?;
    serve.terminate(LIMIT).map(drop)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_without_events_or_publications_is_moved_past_its_new_publication() -> Result<()> {
    for rig in [oldest().await?, newest().await?] {
        let mut terminal = after(&rig, &[SLOT, "DROP TABLE outbox; CREATE TABLE other AS SELECT 1"]).await?;
        leads_to_a_relay(&rig, &mut terminal, INIT, 0).await?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_keeps_the_events_of_an_outbox_with_another_name() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = after(&rig, &[PUBLICATION, SLOT, EVENT, "ALTER TABLE outbox RENAME TO events"]).await?;
    says(&terminal, INIT, 1, &["Shop events", "outbox.table"])?;
    sql_on(&rig, "ALTER TABLE events RENAME TO outbox").await?;
    leads_to_a_relay(&rig, &mut terminal, &format!("{INIT} --publication 'Shop events'"), 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn events_from_before_any_publication_come_from_the_table() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = after(&rig, &[SLOT, EVENT, EVENT]).await?;
    let refusal = says(&terminal, INIT, 1, &["[publication-missing]"])?;
    let repair = printed(&refusal, "waljet slot drop")?;
    sql_on(&rig, "CREATE PUBLICATION waljet FOR TABLE outbox").await?;
    says(&terminal, INIT, 0, &["may be newer", repair])?;
    for command in repair.split(", then ") {
        terminal.run(command)?;
    }
    leads_to_a_relay(&rig, &mut terminal, INIT, 2).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_of_another_plugin_is_copied_with_its_events() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = after(&rig, &[PUBLICATION, &SLOT.replace("pgoutput", "test_decoding"), EVENT]).await?;
    let refusal = says(&terminal, &format!("{INIT} --publication 'Shop events'"), 1, &[])?;
    let hint = PrintedFault::find(&refusal, "slot-plugin")?.hint;
    let (copy, init) = printed(&hint, "SELECT pg_copy")?.split_once("; then ").context("two steps")?;
    sql_on(&rig, copy).await?;
    leads_to_a_relay(&rig, &mut terminal, init, 1).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slot_that_another_program_reads_is_taken_over_when_that_ends() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = after(&rig, &[PUBLICATION, SLOT]).await?;
    let other = "PGAPPNAME=other WALJET_CHECKPOINT__STORE=nats waljet --slot shop --publication 'Shop events'";
    terminal.run(&format!("{other} init"))?;
    let mut reader = terminal.start(&format!("{other} run"))?;
    rig.ready().await?;
    let refusal = says(&terminal, INIT, 1, &[])?;
    let init = printed(&refusal, INIT)?;
    says(&terminal, &init.replace("init", "check"), 3, &["(other) at 127.0.0.1 [slot-active]"])?;
    reader.terminate(LIMIT)?;
    until_true(&rig, "NOT EXISTS (SELECT FROM pg_replication_slots WHERE active)").await?;
    leads_to_a_relay(&rig, &mut terminal, init, 0).await
}
