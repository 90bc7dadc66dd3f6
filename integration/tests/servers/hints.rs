//! A hint names the process and the flags of the installation. Each test types what it says.

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, newest, sql_on, stored, until_true};

use super::{EVENT, says, shell};
use crate::pages::prints;

const TARGET: &str = "INSERT INTO waljet.target (private_types, all_tenants, name, url, paused) VALUES (true, true, 'acme', 'https://acme.example/', true)";

#[tokio::test(flavor = "multi_thread")]
async fn the_repair_of_a_lost_slot_fits_run_and_serve() -> Result<()> {
    let (rig, flags) = (newest().await?, "--config 'my shop.toml' --slot shop");
    let mut terminal = shell(&rig)?;
    std::fs::write(rig.config().with_file_name("my shop.toml"), "[postgres]\non_gap = \"halt\"\n")?;
    terminal.run(&format!("waljet init --with dispatch {flags}"))?;
    let mut events = 0;
    for start in ["waljet run --with dispatch", "waljet serve"] {
        let [start, repair] = [start, "waljet repair --yes"].map(|command| format!("{command} {flags}"));
        let mut process = terminal.start(&start)?;
        sql_on(&rig, EVENT).await?;
        stored(&rig, events + 1).await.with_context(|| process.log())?;
        ensure!(rig.get("/overview").await?.body.contains(flags));
        process.terminate(LIMIT)?;
        until_true(&rig, "NOT EXISTS (SELECT FROM pg_replication_slots WHERE active)").await?;
        terminal.run(&format!("waljet slot drop --yes {flags}"))?;
        sql_on(&rig, EVENT).await?;

        let mut halted = terminal.start(&start)?;
        prints(&halted, &repair).await?;
        if start.contains("serve") {
            let shown = async || anyhow::Ok(rig.get("/status").await?.body.contains(&repair));
            waljet_testbed::wait_for("the repair in /status", LIMIT, shown).await?;
            halted.terminate(LIMIT)?;
            says(&terminal, &format!("waljet status --json {flags}"), 4, &[&repair])?;
        } else {
            halted.wait(LIMIT)?;
        }
        terminal.run(&repair)?;
        let mut repaired = terminal.start(&start)?;
        events += 2;
        stored(&rig, events).await.with_context(|| repaired.log())?;
        rig.ready().await?;
        repaired.terminate(LIMIT)?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_target_of_a_serve_without_a_master_key_is_a_problem() -> Result<()> {
    let rig = newest().await?;
    let mut terminal = shell(&rig)?;
    let mut serve = terminal.start("waljet serve")?;
    rig.ready().await.with_context(|| serve.log())?;
    ensure!(!terminal.run("waljet status")?.contains("master key"));
    sql_on(&rig, TARGET).await?;
    let status = says(&terminal, "waljet status", 0, &["WALJET_DELIVER__MASTER_KEY", "openssl rand -hex 32"])?;
    ensure!(!status.contains("waljet run"), "{status}");
    serve.terminate(LIMIT)?;

    let mut serve = terminal.start("WALJET_DELIVER__MASTER_KEY=$(openssl rand -hex 32) waljet serve")?;
    until_true(&rig, "EXISTS (SELECT FROM waljet.delivery WHERE lease_until > now())").await?;
    rig.ready().await?;
    ensure!(!terminal.run("waljet status")?.contains("master key"));
    serve.terminate(LIMIT).map(drop)
}
