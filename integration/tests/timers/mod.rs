//! Timers: their SQL, how the relay moves them, and what an operator sees. Relay and service have the least privileges.

mod failover;
mod faults;
mod functions;
mod moving;
mod repeating;
mod setup;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio_postgres::Client;
use waljet_integration::{LIMIT, messages, run_cli, run_cli_with, sql_on, until_true};
use waljet_testbed::{Rig, connect, wait_for};

fn url(rig: &Rig, role: &str) -> String {
    rig.postgres.url().replace("postgres@", &format!("{role}@"))
}

/// Creates the roles `relay` and `shop`, and lets the program log in as the first.
async fn create_roles(rig: &mut Rig) -> Result<()> {
    sql_on(rig, "CREATE ROLE relay LOGIN; CREATE ROLE shop LOGIN").await?;
    rig.set("postgres.url", &url(rig, "relay"))
}

/// Runs `init` with flags as the superuser, and returns all that it prints.
async fn init(rig: &Rig, flags: &str) -> Result<String> {
    let args: Vec<&str> = ["init"].into_iter().chain(flags.split_whitespace()).collect();
    let printed = run_cli_with(rig, &[("WALJET_POSTGRES__URL", &rig.postgres.url())], &args).await?;
    ensure!(printed.code == 0, "init {flags}: {}{}", printed.out, printed.err);
    Ok(printed.out + &printed.err)
}

/// Sets everything up for both roles, and connects as the service.
async fn set_up(rig: &mut Rig, flags: &str) -> Result<Client> {
    create_roles(rig).await?;
    init(rig, &format!("--grant-to relay --producer shop {flags}")).await?;
    connect(&url(rig, "shop")).await
}

/// Returns the value of an expression as text.
async fn value(client: &Client, expression: &str) -> Result<String> {
    let row = client.query_one(&format!("SELECT ({expression})::text"), &[]).await;
    Ok(row.with_context(|| expression.to_owned())?.try_get(0)?)
}

/// Waits until a condition is true for the superuser.
async fn until(rig: &Rig, condition: &str) -> Result<()> {
    until_true(rig, condition).await.with_context(|| rig.log())
}

/// Waits until the stream has at least so many messages, and returns the ids of all.
async fn published(rig: &Rig, count: u64) -> Result<Vec<String>> {
    let has_all = async || anyhow::Ok(rig.stored().await? >= count);
    wait_for(&format!("{count} events"), LIMIT, has_all).await.with_context(|| rig.log())?;
    messages(rig).await?.iter().map(|message| header(message, "Nats-Msg-Id")).collect()
}

fn header(message: &async_nats::Message, name: &str) -> Result<String> {
    let value = message.headers.as_ref().and_then(|headers| headers.get(name));
    Ok(value.with_context(|| format!("{message:?} has no header {name}"))?.to_string())
}

/// Returns the problems of timers in `waljet status`.
async fn problems(rig: &Rig) -> Result<Vec<Value>> {
    let status: Value = serde_json::from_str(&run_cli(rig, &["status", "--json"]).await?.out)?;
    let all = status["problems"].as_array().context("the status has no problems")?;
    Ok(all.iter().filter(|problem| problem["part"] == "timers").cloned().collect())
}

/// Waits until the relay's metrics have a line that begins with this.
async fn metric(rig: &Rig, beginning: &str) -> Result<()> {
    let has_it = async || anyhow::Ok(rig.get("/metrics").await?.body.lines().any(|line| line.starts_with(beginning)));
    wait_for(beginning, LIMIT, has_it).await
}
