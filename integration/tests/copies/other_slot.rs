//! A dump of an installation of `waljet run`, restored into another cluster. The tests type what the hints say.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, rig, sql_on};
use waljet_testbed::Rig;

use super::admission::{becomes_ready, hint, refusal};
use super::production::{Production, url};
use super::{dump, holds, until};
use crate::pages::Terminal;

const FIRED: &str = "EXISTS (SELECT FROM outbox WHERE event_type LIKE '%overdue')";

/// Restores a dump whose timers are due.
async fn restored(production: &Production) -> Result<(Rig, Terminal)> {
    // Test servers of the same version are copies of one cluster.
    let mut staging = rig(|options| options.postgres.fresh_initdb = true).await?;
    sql_on(&staging, "CREATE ROLE deliverer LOGIN").await?;
    production.dump_into(&staging).await?;
    sql_on(&staging, "UPDATE waljet.timer SET due_at = now()").await?;
    staging.allow_webhooks()?;
    let terminal = Terminal::open(&staging)?;
    Ok((staging, terminal))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs for backups"]
async fn no_command_works_in_a_dump_with_another_slot_until_its_hint_was_followed() -> Result<()> {
    let production = Production::start(&[]).await?;
    for answer in ["waljet copy --yes", "waljet repair --yes --is-original"] {
        let (staging, mut terminal) = restored(&production).await?;
        let database = staging.postgres.url();
        terminal.run("export WALJET_POSTGRES__SLOT=staging")?;
        let commands = ["init", "init --deliver", "init --backfill", "check", "status", "run", "deliver", "dispatch"];
        let mut typed = String::new();
        for command in commands.iter().chain(&["serve", "repair", "repair --yes", "repair --yes --accept-gap"]) {
            let output = refusal(&terminal, &format!("waljet {command}"), "may-be-copy").await?;
            hint(&output, answer)?.clone_into(&mut typed);
        }
        let is_untouched = "NOT EXISTS (SELECT FROM pg_replication_slots) AND NOT EXISTS (SELECT FROM waljet.checkpoint \
            WHERE slot LIKE 'staging%' OR slot LIKE 'original/%')";
        ensure!(holds(&database, &format!("{is_untouched} AND NOT {FIRED}")).await?);

        terminal.run(&typed)?;
        if answer.contains("copy") {
            becomes_ready(&staging, &terminal, "waljet run --with deliver").await?;
            ensure!(!holds(&database, FIRED).await?);
        } else {
            let (code, _) = terminal.try_run("waljet init")?;
            if code == Some(2) {
                terminal.run("waljet init --skip-existing")?;
            }
            let process = terminal.start("waljet run")?;
            until(&staging, FIRED).await.map_err(|error| error.context(process.log()))?;
        }
    }
    production.check_customer().await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs for backups"]
async fn no_webhook_or_task_is_sent_from_a_dump_with_the_same_slot() -> Result<()> {
    let production = Production::start(&[]).await?;
    sql_on(&production.rig, "CREATE ROLE deliverer LOGIN").await?;
    let owner = production.rig.postgres.url();
    Terminal::open(&production.rig)?
        .run(&format!("WALJET_POSTGRES__URL={owner} waljet init --deliver --grant-to deliverer"))?;
    let (staging, mut terminal) = restored(&production).await?;
    // In production's stream, they could continue.
    terminal.run(&format!("export WALJET_NATS__URL={}", production.rig.nats.url()))?;
    sql_on(&staging, "UPDATE waljet.delivery SET lease_until = '-infinity', owner = 'production'").await?;
    let limited = format!("WALJET_POSTGRES__URL={} waljet deliver", url(&staging, "deliverer"));
    for (command, code) in [
        ("waljet init", "may-be-copy"),
        ("waljet init --deliver", "may-be-copy"),
        ("waljet deliver", "may-be-copy"),
        (&limited, "may-be-copy"),
        ("waljet dispatch", "may-be-copy"),
        ("waljet serve", "may-be-copy"),
        ("waljet run --with dispatch,deliver", "other-cluster"),
        ("waljet run --with deliver --catch-up", "other-cluster"),
        ("waljet run --with deliver --accept-gap", "other-cluster"),
        ("waljet run --catch-up", "other-cluster"),
    ] {
        hint(&refusal(&terminal, command, code).await?, "waljet copy")?;
    }
    let is_untouched = format!(
        "(SELECT owner = 'production' FROM waljet.delivery) AND NOT EXISTS (SELECT FROM pg_replication_slots) AND NOT {FIRED}"
    );
    ensure!(holds(&staging.postgres.url(), &is_untouched).await?);
    production.check_customer().await
}

/// `waljet init` refuses the dump, and most other commands refuse its schema. So both answers must work without it.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs PostgreSQL's programs for backups"]
async fn a_dump_of_the_previous_release_is_upgraded_only_after_an_answer() -> Result<()> {
    let mut production = rig(|_| {}).await?;
    production.up().await?;
    production.relay()?.terminate(LIMIT)?;
    let outdate = "CREATE OR REPLACE FUNCTION waljet.relay_version(OUT version integer, OUT oldest_program text)
        LANGUAGE sql AS $$ SELECT 10, '0.7.0' $$; ALTER TABLE waljet.covered_table DROP copy_began_at";
    sql_on(&production, outdate).await?;
    for answer in ["waljet copy --yes", "waljet repair --yes --is-original"] {
        let staging = rig(|options| options.postgres.fresh_initdb = true).await?;
        dump(&production, &staging)?;
        let mut terminal = Terminal::open(&staging)?;
        let refused = refusal(&terminal, "waljet init", "may-be-copy").await?;
        let is_outdated = "(waljet.relay_version()).version = 10";
        ensure!(holds(&staging.postgres.url(), is_outdated).await?);
        terminal.run(hint(&refused, answer)?)?;
        // For the original, it also reports the gap, which the second repair closes.
        let (_, output) = terminal.try_run("waljet init")?;
        ensure!(!holds(&staging.postgres.url(), is_outdated).await?, "{output}");
        if answer.contains("repair") {
            terminal.run(answer)?;
        }
        becomes_ready(&staging, &terminal, "waljet run").await?;
    }
    Ok(())
}
