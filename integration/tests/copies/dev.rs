//! `waljet dev` on the database of a server, and on a dump of it.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, PrintedFault, broker, newest, sql_on};
use waljet_testbed::{Rig, STREAM, connect, wait_for};

use super::production::Production;
use super::staging::example;
use super::{holds, ids_up_to, publish};
use crate::pages::{Terminal, commands, prints};

/// Opens a terminal in which `waljet dev` uses both servers of a rig.
fn terminal_of(laptop: &Rig) -> Result<Terminal> {
    let mut terminal = Terminal::open(laptop)?;
    terminal.run(&format!("export DATABASE_URL={}", laptop.postgres.url()))?;
    Ok(terminal)
}

/// Starts `waljet dev` with variables, which must end with this code.
fn refusal(terminal: &Terminal, variables: &str, code: &str) -> Result<PrintedFault> {
    let (exit, output) = terminal.try_run(&format!("{variables} waljet dev"))?;
    ensure!(exit == Some(1), "it ended with {exit:?}: {output}");
    PrintedFault::find(&output, code)
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs for backups"]
async fn dev_refuses_a_server_and_takes_a_dump_only_after_the_command_for_copies() -> Result<()> {
    let (production, laptop) = (Box::pin(Production::start(&[])).await?, newest().await?);
    let mut terminal = terminal_of(&laptop)?;
    let (server, on_server) =
        (production.rig.postgres.url(), format!("DATABASE_URL={}", production.rig.postgres.url()));
    refusal(&terminal, &on_server, "database-in-use")?;
    refusal(&terminal, &on_server.replace("postgres@", "shop@"), "other-installation")?;
    ensure!(terminal.try_run(&format!("{on_server} waljet copy --dev --yes"))?.1.contains("[database-in-use]"));
    ensure!(holds(&server, "to_regclass('waljet.round') IS NULL AND to_regproc('waljet.copied_at') IS NULL").await?);

    production.dump_into(&laptop).await?;
    let steps = commands(&example("Local development", "sh", &laptop)?);
    let [declare, start] = steps.as_slice() else { anyhow::bail!("expected two commands, found {steps:?}") };
    refusal(&terminal, "", "other-installation")?.hints(&[declare]);
    terminal.run(declare)?;
    let mut dev = terminal.start(start)?;
    prints(&dev, "ready: ").await?;
    ensure!(!dev.log().contains("--backfill"), "{}", dev.log());
    sql_on(
        &laptop,
        &format!("UPDATE waljet.target SET url = '{}' WHERE name = 'late'", production.endpoint.url("own")),
    )
    .await?;
    terminal.run("waljet targets resume late")?;
    let id = publish(&laptop, "created").await?;
    ensure!(ids_up_to(&laptop, STREAM, &id).await.with_context(|| dev.log())? == [&*id]);
    wait_for("the webhook", LIMIT, async || production.webhooks("own").len() == 1).await.with_context(|| dev.log())?;

    // A developer who deletes the folder .waljet loses the stream.
    dev.terminate(LIMIT)?;
    broker(&laptop).await?.delete_stream(STREAM).await?;
    let id = publish(&laptop, "paid").await?;
    dev = terminal.start(start)?;
    ensure!(ids_up_to(&laptop, STREAM, &id).await.with_context(|| dev.log())? == [&*id]);

    terminal.run("WALJET_POSTGRES__SLOT=other waljet init")?;
    ensure!(dev.wait(LIMIT)?.code() == Some(1) && dev.log().contains("[other-installation]"), "{}", dev.log());
    production.check_customer().await
}

#[tokio::test(flavor = "multi_thread")]
async fn dev_knows_an_installation_without_a_checkpoint_and_waits_for_the_end_of_a_restore() -> Result<()> {
    let laptop = newest().await?;
    let mut terminal = terminal_of(&laptop)?;
    terminal.run("WALJET_CHECKPOINT__STORE=nats waljet init --with dispatch,deliver")?;
    refusal(&terminal, "", "other-installation")?.says(&["slot"]);
    // A dump has no slot.
    terminal.run("waljet slot drop --yes")?;
    refusal(&terminal, "", "other-installation")?.says(&["publication"]);
    sql_on(&laptop, "DROP PUBLICATION waljet; ALTER TABLE waljet.target DROP CONSTRAINT target_pkey").await?;

    let mut dev = terminal.start("waljet dev")?;
    prints(&dev, "a restore is not finished").await?;
    let rest = "SELECT waljet.add_consumer('billing', '{order.*}');
        INSERT INTO waljet.consumer (name, stream, stream_created) VALUES ('billing', 'OUTBOX', 1);
        ALTER TABLE waljet.target ADD PRIMARY KEY (name)";
    connect(&laptop.postgres.url()).await?.batch_execute(rest).await?;
    ensure!(dev.wait(LIMIT)?.code() == Some(1) && dev.log().contains("its consumer \"billing\""), "{}", dev.log());
    Ok(())
}
