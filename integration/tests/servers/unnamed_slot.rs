//! A relay has got its slot from a flag, and a later command is typed without that.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, newest, sql_on, until_true};

use super::{EVENT, count, printed, says, shell};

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
    says(&terminal, "waljet status", 0, &["my_slot"])?;
    says(&terminal, "waljet check", 0, &[&format!("waljet run {FLAGS}")])?;
    // A named slot counts, and another stream is another installation.
    for command in ["waljet check --slot waljet", "WALJET_NATS__STREAM=OTHER waljet check"] {
        let output = says(&terminal, command, 3, &["--slot my_slot", "[slot-missing]"])?;
        ensure!(["using --slot", "in no slot", "pg_drop"].iter().all(|wrong| !output.contains(wrong)), "{output}");
    }
    says(&terminal, "waljet run --publication mine", 4, &[NAMED, "no relay has used slot \"waljet\""])?;
    says(&terminal, "waljet repair --yes", 3, &[NAMED])?;
    says(&terminal, "waljet repair --yes --publication mine", 1, &[NAMED, "no relay has used"])?;
    says(&terminal, "waljet slot drop --yes", 1, &[NAMED])?;
    ensure!(count(&rig.postgres.url(), "pg_replication_slots").await? == 1);

    // A second slot may be wanted. If it is not, the hint keeps the one that has the position.
    says(&terminal, "waljet init", 0, &[NAMED])?;
    sql_on(&rig, printed(&terminal.try_run("waljet check")?.1, "SELECT pg_drop")?).await?;
    until_true(&rig, "SELECT array_agg(slot_name) = '{my_slot}' FROM pg_replication_slots").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_command_polls_like_the_only_relay_and_chooses_none_of_two() -> Result<()> {
    let rig = newest().await?;
    let (mut terminal, polling) = (shell(&rig)?, "WALJET_POSTGRES__SOURCE=poll waljet --slot my_slot");
    terminal.run(&format!("{polling} init"))?;
    let _relay = terminal.start(&format!("{polling} run"))?;
    rig.ready().await?;
    sql_on(&rig, EVENT).await?;
    says(&terminal, "waljet wait", 0, &["using --slot my_slot"])?;
    says(&terminal, "waljet check", 0, &["using --slot my_slot"])?;

    terminal.run("WALJET_POSTGRES__SOURCE=poll waljet --slot second init")?;
    says(&terminal, "waljet check", 3, &["add --slot my_slot or --slot second"]).map(drop)
}
