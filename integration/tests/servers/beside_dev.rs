//! Tests with their own database, in the folder of a running `waljet dev`.

use anyhow::{Result, ensure};
use waljet_integration::{LIMIT, newest, sql_on, stored};
use waljet_testbed::{Pair, connect, wait_for};

use super::{EVENT, count, database, says, shell};
use crate::pages::prints;

#[tokio::test(flavor = "multi_thread")]
async fn a_command_finds_only_the_process_that_has_its_database() -> Result<()> {
    let rig = newest().await?;
    let (mut terminal, tests) = (shell(&rig)?, database(&rig, "tests").await?);
    terminal.run(&format!("export PATH=\"$PATH:{}\"", Pair::newest()?.nats.with_file_name("").display()))?;
    let mut dev = terminal.start("waljet dev")?;
    prints(&dev, "ready: ").await?;
    sql_on(&rig, EVENT).await?;
    stored(&rig, 1).await?;

    let (own, port) = (format!("DATABASE_URL={tests}"), rig.postgres.port());
    let of_libpq = format!("DATABASE_URL= PGHOST=127.0.0.1 PGPORT={port} PGUSER=postgres");
    for variables in [&own, &format!("{of_libpq} PGDATABASE=tests")] {
        says(&terminal, &format!("{variables} waljet reset --yes"), 1, &["/tests is not a database of waljet dev"])?;
    }
    let (_, status) = terminal.try_run(&format!("{own} waljet status"))?;
    ensure!(status.contains("uses the database"), "{status}");
    for variables in [of_libpq, format!("DATABASE_URL='host=localhost port={port} user=other dbname=postgres'")] {
        says(&terminal, &format!("{variables} waljet config show"), 0, &["waljet_dev"])?;
    }
    says(&terminal, "waljet dev -- true", 1, &["a database of their own"])?;

    // The libraries' helpers run the command with the file of the first process.
    std::fs::write(rig.config().with_file_name("tests.toml"), format!("postgres.url = {tests:?}"))?;
    says(&terminal, "DATABASE_URL= waljet dev --config tests.toml -- waljet reset --yes", 0, &["/tests\nevents"])?;

    let mut second = terminal.start(&format!("{own} waljet dev"))?;
    prints(&second, "ready: ").await?;
    connect(&tests).await?.batch_execute(EVENT).await?;
    terminal.run(&format!("{own} waljet wait"))?;
    says(&terminal, "DATABASE_URL= waljet reset --yes", 2, &["/postgres", "/tests"])?;
    says(&terminal, "DATABASE_URL= waljet consumers remove billing --yes", 2, &["/postgres", "/tests"])?;
    says(&terminal, &format!("{own} waljet reset --yes"), 0, &["1 removed"])?;
    ensure!((count(&rig.postgres.url(), "outbox").await?, rig.stored().await?) == (1, 1));

    dev.terminate(LIMIT)?;
    let file = rig.config().with_file_name(".waljet").join("settings.json");
    let is_found = async || std::fs::read_to_string(&file).is_ok_and(|settings| settings.contains(&tests));
    wait_for("workers to find the second process", LIMIT, is_found).await?;
    second.terminate(LIMIT).map(drop)
}
