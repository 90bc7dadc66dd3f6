//! Consumer tables that are older than the binary.

use anyhow::{Context, Result, ensure};
use serde_json::json;
use waljet_integration::{LIMIT, PrintedFault, fails, newest, oldest, run_cli_with, sql_on};
use waljet_schema::{CONSUMERS, INBOX};
use waljet_testbed::{Program, ProgramOptions, connect, wait_for};

use super::puppet::Puppet;
use super::shop::{Shop, url};

const ONE: &str = "generate_series(1, 1)";

/// Returns the arguments of the command that a fault recommends.
fn printed_command(fault: &PrintedFault) -> Result<Vec<&str>> {
    let (_, command) = fault.hint.split_once(": waljet ").with_context(|| format!("no command in {fault:?}"))?;
    Ok(command.split(' ').map(|word| word.trim_matches('\'')).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn an_outdated_database_holds_up_only_its_own_consumers_until_the_printed_command_has_run() -> Result<()> {
    let mut shop = Shop::open(newest().await?).await?;
    shop.dispatcher.kill()?;
    shop.rig.relay()?.terminate(LIMIT)?;
    sql_on(&shop.rig, "CREATE DATABASE mail OWNER billing").await?;
    let own = url(&shop.rig, "billing");
    let mail = format!("{}/mail", own.rsplit_once('/').context("a database")?.0);
    let client = connect(&mail).await?;
    client
        .batch_execute(&format!("{}; SELECT waljet.add_consumer('mailer', '{{a.b}}')", CONSUMERS.between(0, 4)))
        .await?;

    let databases = format!("{},{mail}", url(&shop.rig, "dispatcher"));
    let env = [("WALJET_DISPATCH__DATABASES", &*databases), ("PGPASSWORD", "secret")];
    shop.dispatcher = Program::start(ProgramOptions {
        env: env.iter().map(|(name, value)| (name.into(), value.into())).collect(),
        ..shop.rig.program_options(&["run", "--with", "dispatch"])
    })?;
    let mut billing = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.publish("created", ONE, 1).await?;
    billing.work().await?;
    for path in ["/readyz", "/readyz?standby=ok"] {
        let ready = shop.rig.get(path).await?;
        ensure!(ready.status == 503 && ready.body.contains("waljet init --consumer"), "{path}: {ready:?}");
    }
    let status = run_cli_with(&shop.rig, &env, &["status"]).await?.out;
    ensure!(status.contains("/mail, part consumers of schema waljet has version 4"), "{status}");

    let check = run_cli_with(&shop.rig, &env, &["check"]).await?;
    ensure!(check.code == 3 && check.out.contains("/mail, part consumers"), "{}", check.out);
    ensure!(!check.out.contains("next: waljet init"), "a plain init would not help: {}", check.out);
    // A role that may not upgrade the tables is sent to their owner, and to the same database.
    client.batch_execute(INBOX.sql).await?;
    let as_other_role = mail.replace("//billing", "//dispatcher");
    let init = ["init", "--consumer", "--database", &as_other_role];
    fails(&shop.rig, &init, 1, "schema-older").await?.hints(&["init --consumer --database", "billing@", "/mail"]);

    let mut refusals = Vec::new();
    for command in [
        "consumers",
        "consumers pause mailer",
        "consumers remove mailer --yes",
        "consumers rename mailer post --yes",
        "consumers drop-type mailer a.b --yes",
        "dead-letters list --consumer mailer",
    ] {
        let args: Vec<_> = command.split(' ').chain(["--database", &mail]).collect();
        refusals.push(fails(&shop.rig, &args, 1, "schema-older").await?);
    }
    let unchanged = "SELECT NOT EXISTS (TABLE waljet.consumer) AND EXISTS (
        SELECT FROM waljet.consumer_type WHERE name = 'mailer')";
    ensure!(client.query_one(unchanged, &[]).await?.try_get::<_, bool>(0)?);

    ensure!(refusals.iter().all(|fault| fault.hint == refusals[0].hint && !fault.hint.contains("secret")));
    let init = run_cli_with(&shop.rig, &env, &printed_command(&refusals[0])?).await?;
    ensure!(init.code == 0, "{}", init.err);
    let is_owned = "SELECT EXISTS (SELECT FROM waljet.consumer_position WHERE backend IS NOT NULL)";
    wait_for("an owner", LIMIT, async || {
        client.query_one(is_owned, &[]).await?.try_get::<_, bool>(0).context("a flag")
    })
    .await?;
    shop.rig.ready().await
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dispatcher_stops_when_the_script_of_an_older_crate_puts_its_functions_back() -> Result<()> {
    let shop = Shop::open(oldest().await?).await?;
    let mut worker = Puppet::new(&shop, "billing", json!({ "types": ["order.paid"] })).await?;
    shop.publish("paid", ONE, 1).await?;
    worker.work().await?;
    let (older_script, _) = waljet_consumer::SCHEMA.split_once(&CONSUMERS.between(11, 12)).context("a migration")?;
    // It locks one table after the other, so it can lose a deadlock with the dispatcher.
    let script = async || sql_on(&shop.rig, older_script).await.map(|()| true);
    worker.asking(wait_for("the script", LIMIT, script)).await?;
    shop.until("NOT EXISTS (SELECT FROM pg_stat_activity JOIN waljet.consumer_position ON backend = pid)").await?;
    let says_why = async || anyhow::Ok(shop.get("/readyz")?.body.contains("waljet init --consumer"));
    wait_for("the reason", LIMIT, says_why).await?;

    let refused = fails(&shop.rig, &["consumers", "pause", "billing"], 1, "schema-older").await?;
    let init = printed_command(&refused)?;
    ensure!(!init.contains(&"--database"), "{init:?}");
    shop.run(&init).await?;
    worker.declare_again().await?;
    shop.publish("paid", "generate_series(2, 2)", 1).await?;
    worker.work().await?;
    shop.check().await
}

/// The functions of an outdated inbox would not follow the rename, and so let workers repeat effects.
#[tokio::test(flavor = "multi_thread")]
async fn a_rename_needs_the_current_inbox() -> Result<()> {
    let rig = newest().await?;
    let tables = format!("{}; {}", INBOX.between(0, INBOX.latest() - 1), CONSUMERS.sql);
    sql_on(&rig, &format!("{tables}; SELECT waljet.add_consumer('old', '{{a.b}}')")).await?;
    let rename = ["consumers", "rename", "old", "new", "--yes"];
    let refused = fails(&rig, &rename, 1, "schema-older").await?.says(&["part inbox"]);
    for command in [&printed_command(&refused)?[..], &rename] {
        let output = run_cli_with(&rig, &[], command).await?;
        ensure!(output.code == 0, "{command:?}: {}", output.err);
    }
    Ok(())
}
