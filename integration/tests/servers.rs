//! waljet works with the servers and the slot that a user has named, and harms no neighbour.

mod beside_dev;
mod built_in;
mod child_tables;
mod choice;
mod existing_rows;
mod existing_slot;
mod hints;
mod rejected;
mod roles;
mod second_service;
mod status;
mod subscribers;
mod unnamed_slot;
mod unnamed_table;

use anyhow::{Context, Result, ensure};
use waljet_integration::sql_on;
use waljet_testbed::{Rig, connect};

use crate::pages::Terminal;

const EVENT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'created');";

/// Opens a terminal without a configuration file. Its variables name the servers of the rig.
fn shell(rig: &Rig) -> Result<Terminal> {
    std::fs::remove_file(rig.config())?;
    let mut terminal = Terminal::open(rig)?;
    terminal.run(&format!("export DATABASE_URL={} WALJET_NATS__URL={}", rig.postgres.url(), rig.nats.url()))?;
    Ok(terminal)
}

/// Creates a database, and returns its URL.
async fn database(rig: &Rig, name: &str) -> Result<String> {
    sql_on(rig, &format!("CREATE DATABASE {name}")).await?;
    Ok(format!("postgres://postgres@127.0.0.1:{}/{name}", rig.postgres.port()))
}

async fn count(url: &str, rows: &str) -> Result<i64> {
    Ok(connect(url).await?.query_one(&format!("SELECT count(*) FROM {rows}"), &[]).await?.try_get(0)?)
}

/// Runs a command, which must end with this exit code and print these texts. Returns its output.
fn says(terminal: &Terminal, command: &str, exit: i32, texts: &[&str]) -> Result<String> {
    let (code, output) = terminal.try_run(command)?;
    let is_expected = code == Some(exit) && texts.iter().all(|text| output.contains(text));
    ensure!(is_expected, "{command}: expected {exit} and {texts:?}, found {code:?}:\n{output}");
    Ok(output)
}

/// Returns what was printed from the first `start` to the end of its line.
fn printed<'a>(output: &'a str, start: &str) -> Result<&'a str> {
    output.find(start).and_then(|at| output[at..].lines().next()).with_context(|| format!("no {start:?} in {output}"))
}
