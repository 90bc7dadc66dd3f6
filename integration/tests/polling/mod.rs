//! `postgres.source = "poll"`, on servers without logical replication. `./test --long poll` runs the other main suites with it, too.

mod changes;
mod delivery;
mod history;
mod order;
mod pooler;
mod sequence;
mod setup;
mod tables;
mod without_wal;

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, rig, run_cli, run_cli_with, settings, sql_on, until_true};
use waljet_testbed::{Rig, connect};

/// Starts servers on which no slot is possible, for a polling relay.
async fn polled() -> Result<Rig> {
    let mut rig =
        rig(|options| settings(options, &[("wal_level", "replica"), ("max_prepared_transactions", "5")])).await?;
    rig.set("postgres.source", "poll")?;
    Ok(rig)
}

/// Returns the URL of a role at a port.
fn url(role: &str, port: u16) -> String {
    format!("postgres://{role}@127.0.0.1:{port}/postgres")
}

/// Runs `init` as the superuser, and lets the relay connect as a role without REPLICATION.
async fn init_for_role(rig: &mut Rig, port: u16) -> Result<()> {
    sql_on(rig, "CREATE ROLE relay LOGIN; CREATE ROLE shop LOGIN").await?;
    rig.set("postgres.url", &url("relay", port))?;
    let args = ["init", "--grant-to", "relay", "--producer", "shop", "--timers"];
    let done = run_cli_with(rig, &[("WALJET_POSTGRES__URL", &url("postgres", port))], &args).await?;
    ensure!(done.code == 0 && !done.err.contains("warning"), "{}{}", done.out, done.err);
    ensure!(count(rig, "pg_roles WHERE rolname = 'relay' AND rolreplication").await? == 0);
    Ok(())
}

/// Returns the statement that inserts events of one aggregate.
fn events(key: &str, first: u32, last: u32) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', '{key}', 'changed', jsonb_build_object('version', n) FROM generate_series({first}, {last}) n"
    )
}

async fn count(rig: &Rig, from: &str) -> Result<i64> {
    Ok(connect(&rig.postgres.url()).await?.query_one(&format!("SELECT count(*) FROM {from}"), &[]).await?.get(0))
}

async fn wait_for_count(rig: &Rig, from: &str, rows: i64) -> Result<()> {
    until_true(rig, &format!("SELECT count(*) = {rows} FROM {from}")).await.with_context(|| rig.log())
}

/// Runs a command that must succeed, and returns its output.
async fn done(rig: &Rig, args: &[&str]) -> Result<String> {
    let printed = run_cli(rig, args).await?;
    ensure!(printed.code == 0, "{args:?} ended with {}:\n{}{}", printed.code, printed.out, printed.err);
    Ok(printed.out)
}

/// Waits until everything is confirmed, and compares table and stream.
async fn all_stored(rig: &Rig) -> Result<()> {
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()
}
