//! Sets up timers for a relay and a service with the least privileges.

use anyhow::{Context, Result, ensure};
use tokio_postgres::Client;
use waljet_integration::{LIMIT, messages, run_cli_with, sql_on, until_true};
use waljet_testbed::{Rig, connect, wait_for};

pub(crate) fn url(rig: &Rig, role: &str) -> String {
    rig.postgres.url().replace("postgres@", &format!("{role}@"))
}

/// Creates the roles `relay` and `shop`, and lets the program log in as the first.
pub(crate) async fn create_roles(rig: &mut Rig) -> Result<()> {
    sql_on(rig, "CREATE ROLE relay LOGIN; CREATE ROLE shop LOGIN").await?;
    rig.set("postgres.url", &url(rig, "relay"))
}

/// Runs `init` with flags as the superuser, and returns all that it prints.
pub(crate) async fn init(rig: &Rig, flags: &str) -> Result<String> {
    let args: Vec<&str> = ["init"].into_iter().chain(flags.split_whitespace()).collect();
    let printed = run_cli_with(rig, &[("WALJET_POSTGRES__URL", &rig.postgres.url())], &args).await?;
    ensure!(printed.code == 0, "init {flags}: {}{}", printed.out, printed.err);
    Ok(printed.out + &printed.err)
}

/// Sets everything up for both roles, and connects as the service.
pub(crate) async fn set_up(rig: &mut Rig, flags: &str) -> Result<Client> {
    create_roles(rig).await?;
    init(rig, &format!("--grant-to relay --producer shop --timers {flags}")).await?;
    connect(&url(rig, "shop")).await
}

/// Returns the value of an expression as text.
pub(crate) async fn value(client: &Client, expression: &str) -> Result<String> {
    let row = client.query_one(&format!("SELECT ({expression})::text"), &[]).await;
    Ok(row.with_context(|| expression.to_owned())?.try_get(0)?)
}

/// Waits until a condition is true for the superuser.
pub(crate) async fn until(rig: &Rig, condition: &str) -> Result<()> {
    until_true(rig, condition).await.with_context(|| rig.log())
}

/// Waits until the stream has at least so many messages, and returns the ids of all.
pub(crate) async fn published(rig: &Rig, count: u64) -> Result<Vec<String>> {
    let has_all = async || anyhow::Ok(rig.stored().await? >= count);
    wait_for(&format!("{count} events"), LIMIT, has_all).await.with_context(|| rig.log())?;
    messages(rig).await?.iter().map(|message| header(message, "Nats-Msg-Id")).collect()
}

pub(crate) fn header(message: &async_nats::Message, name: &str) -> Result<String> {
    let value = message.headers.as_ref().and_then(|headers| headers.get(name));
    Ok(value.with_context(|| format!("{message:?} has no header {name}"))?.to_string())
}
