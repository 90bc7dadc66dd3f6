//! Runs `waljet replay`, and reads its copies.

use std::process::Output;

use anyhow::Result;
use tokio_postgres::Client;
use waljet_integration::{LIMIT, commit_singly};
use waljet_testbed::{Copied, Program, ProgramOptions, Rig, STREAM, connect, copies, wait_for};

/// Events that no replay is asked for.
pub(crate) const BEFORE: u32 = 300;

/// A relay with a window, which has stored some events.
pub(crate) async fn with_window(mut rig: Rig) -> Result<(Rig, Client)> {
    rig.set("replay.window", "10m")?;
    rig.set("nats.duplicate_window", "1s")?;
    rig.up().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, BEFORE).await?;
    all_stored(&rig).await?;
    Ok((rig, client))
}

/// Waits until all events are stored, and compares them. The slot is held back, so its position does not show this.
pub(crate) async fn all_stored(rig: &Rig) -> Result<()> {
    wait_for("every event to be stored", LIMIT, async || Ok::<_, anyhow::Error>(rig.compare().await?.lost == 0))
        .await?;
    let comparison = rig.compare().await?;
    println!("{comparison}");
    comparison.check()
}

pub(crate) async fn ids(client: &Client, sql: &str) -> Result<Vec<String>> {
    let rows = client.query(sql, &[]).await?;
    Ok(rows.iter().map(|row| row.try_get(0)).collect::<Result<_, _>>()?)
}

pub(crate) async fn now(client: &Client) -> Result<String> {
    Ok(client.query_one("SELECT pg_current_wal_lsn()::text", &[]).await?.try_get(0)?)
}

pub(crate) fn run_cli(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub(crate) async fn copied(rig: &Rig) -> Result<Vec<Copied>> {
    copies(&rig.nats.url(), STREAM).await
}

/// Starts a replay that runs beside what the test does.
pub(crate) fn start(rig: &Rig, args: &[&str]) -> Result<Program> {
    let options = rig.program_options(args);
    let log = options.dir.join("replay.log");
    Program::start(ProgramOptions { log, ..options })
}
