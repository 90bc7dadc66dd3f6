//! A relay has got its slot from a flag, and a later command is typed without that.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, newest, sql_on, stored, until_true};

use super::{EVENT, count, says, shell};

const FLAGS: &str = "--slot my_slot --publication mine";
const NAMED: &str = "add --slot my_slot";

#[tokio::test(flavor = "multi_thread")]
async fn commands_that_read_take_the_only_slot_and_the_others_name_it() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = shell(&rig)?;
    terminal.run(&format!("waljet init {FLAGS}"))?;
    // Nothing shows yet that the slot is not that of another program.
    says(&terminal, "waljet check", 3, &[NAMED])?;
    let mut relay = terminal.start(&format!("waljet run {FLAGS}"))?;
    sql_on(&rig, EVENT).await?;
    until_true(&rig, "EXISTS (SELECT FROM waljet.checkpoint WHERE stream_sequence = 1 AND publication <> '')").await?;

    for command in ["check", "wait", "verify", "slot show --sample 0s"] {
        let output = says(&terminal, &format!("waljet {command}"), 0, &["using --slot my_slot"])?;
        ensure!(!output.contains("repair") && !output.contains("pg_drop"), "{output}");
    }
    relay.terminate(LIMIT)?;
    says(&terminal, "waljet status", 3, &["my_slot"])?;
    says(&terminal, "waljet check", 0, &[&format!("waljet run {FLAGS}")])?;
    // A named slot counts, and another stream is another installation.
    for command in ["waljet check --slot waljet", "WALJET_NATS__STREAM=OTHER waljet check"] {
        let output = says(&terminal, command, 3, &["--slot my_slot", "[slot-missing]"])?;
        ensure!(["using --slot", "in no slot", "pg_drop"].iter().all(|wrong| !output.contains(wrong)), "{output}");
    }
    says(&terminal, "waljet run --slot waljet --publication mine", 3, &["[second-relay]", "--slot my_slot"])?;
    says(&terminal, "waljet repair --yes", 3, &[NAMED])?;
    says(&terminal, "waljet repair --yes --publication mine", 3, &[NAMED, "[second-relay]"])?;
    says(&terminal, "waljet slot drop --yes", 1, &[NAMED])?;
    says(&terminal, "waljet init --slot waljet --skip-existing", 1, &["[second-relay]"])?;
    until_true(&rig, "SELECT array_agg(slot_name) = '{my_slot}' FROM pg_replication_slots").await
}

#[tokio::test(flavor = "multi_thread")]
async fn init_and_run_continue_the_only_run_if_they_would_read_and_write_the_same() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = shell(&rig)?;
    terminal.run(&format!("waljet init {FLAGS}"))?;
    says(&terminal, "waljet run", 3, &[NAMED])?;
    for (command, is_followed) in [("serve", false), ("run", true)] {
        let mut relay = terminal.start(&format!("waljet {command} {FLAGS}"))?;
        rig.ready().await?;
        until_true(&rig, "EXISTS (SELECT FROM waljet.checkpoint WHERE stream <> '')").await?;
        relay.terminate(LIMIT)?;
        if !is_followed {
            says(&terminal, "waljet run", 3, &[NAMED])?;
        }
    }
    sql_on(&rig, &format!("{EVENT} CREATE TABLE more (LIKE outbox); CREATE PUBLICATION wide FOR ALL TABLES")).await?;
    for other in ["NATS__STREAM=OTHER", "OUTBOX__TABLE=more", "POSTGRES__PUBLICATION=wide", "POSTGRES__SOURCE=poll"] {
        let output = says(&terminal, &format!("WALJET_{other} waljet run"), 3, &[NAMED])?;
        ensure!(!output.contains("using --slot"), "{output}");
    }
    sql_on(&rig, "DROP PUBLICATION wide").await?;

    says(&terminal, "waljet init", 0, &["using --slot my_slot", "exists   publication mine"])?;
    let mut relay = terminal.start("waljet run")?;
    stored(&rig, 1).await?;
    ensure!(count(&rig.postgres.url(), "pg_replication_slots").await? == 1);

    // The repair does not look for the slot, so the hint has to name it.
    relay.terminate(LIMIT)?;
    until_true(&rig, "SELECT NOT active FROM pg_replication_slots").await?;
    sql_on(&rig, &format!("SELECT pg_drop_replication_slot('my_slot'); {EVENT}")).await?;
    let repair = format!("waljet repair --yes {FLAGS}");
    says(&terminal, "waljet run", 4, &[&repair])?;
    terminal.run(&repair)?;
    stored(&rig, 2).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_polls_like_the_only_relay_and_chooses_none_of_two() -> Result<()> {
    let rig = newest().await?;
    let (mut terminal, polling) = (shell(&rig)?, "WALJET_POSTGRES__SOURCE=poll waljet --slot my_slot");
    terminal.run(&format!("{polling} init"))?;
    let mut relay = terminal.start(&format!("{polling} run"))?;
    rig.ready().await?;
    sql_on(&rig, EVENT).await?;
    says(&terminal, "waljet wait", 0, &["using --slot my_slot"])?;
    says(&terminal, "waljet check", 0, &["using --slot my_slot"])?;
    until_true(&rig, "EXISTS (SELECT FROM waljet.checkpoint WHERE stream <> '')").await?;
    says(&terminal, "waljet init", 0, &["using --slot my_slot"])?;
    ensure!(count(&rig.postgres.url(), "pg_replication_slots").await? == 0);
    // A checkpoint does not say which table is polled.
    let (_, output) = terminal.try_run("WALJET_ADMIN__LISTEN=off WALJET_OUTBOX__TABLE=more waljet run")?;
    ensure!(output.contains(NAMED), "{output}");

    let second = "WALJET_POSTGRES__SOURCE=poll waljet --slot second init --skip-existing";
    says(&terminal, second, 1, &["[second-relay]"])?;
    relay.terminate(LIMIT)?;
    terminal.run(second)?;
    says(&terminal, "waljet check", 3, &["add --slot my_slot or --slot second"]).map(drop)
}
