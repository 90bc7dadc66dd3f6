//! Relay, dispatcher and deliverer with a role each. What a role may not do names the grant, and is never green.

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use waljet_integration::{CliOutput, LIMIT, PrintedFault, found, good, insert, newest, run_cli, run_cli_with, sql_on};
use waljet_testbed::{Rig, connect, wait_for};

use super::shop::{dispatcher, url};

const ROLES: &str = "CREATE ROLE waljet LOGIN; CREATE ROLE dispatcher LOGIN; CREATE ROLE deliverer LOGIN;
    CREATE ROLE billing LOGIN; CREATE ROLE printed LOGIN; REVOKE CONNECT ON DATABASE postgres FROM PUBLIC";

/// Runs a command with another role than that of the configuration, as the units of systemd do.
async fn run_as(rig: &Rig, role: &str, command: &str) -> Result<CliOutput> {
    run_cli_with(rig, &[("WALJET_POSTGRES__USER", role)], &command.split(' ').collect::<Vec<_>>()).await
}

async fn as_owner(rig: &Rig, command: &str) -> Result<String> {
    let output = run_as(rig, "postgres", command).await?;
    ensure!(output.code == 0, "{command}: {}", output.err);
    Ok(output.out)
}

/// Runs the `waljet init` at the end of a hint.
async fn follow(rig: &Rig, hint: &str) -> Result<String> {
    as_owner(rig, hint.rsplit_once(": waljet ").with_context(|| format!("no command in {hint:?}"))?.1.trim()).await
}

/// Waits until the page shows these states, beginning with the outbox, and returns its problems.
async fn until_states(rig: &Rig, expected: &[&str]) -> Result<Value> {
    wait_for("the states on the page", LIMIT, async || {
        let page: Value = serde_json::from_str(&rig.get("/overview").await?.body)?;
        let states = page["stages"].as_array().into_iter().flatten().map(|stage| stage["state"].as_str());
        ensure!(states.eq(expected.iter().copied().map(Some)), "{page}");
        Ok(Some(page["problems"].clone()))
    })
    .await
}

async fn until_metric(rig: &Rig, name: &str, end: &str) -> Result<()> {
    wait_for(name, LIMIT, async || {
        let page = rig.get("/metrics").await?.body;
        anyhow::Ok(page.lines().any(|line| line.starts_with(name) && line.ends_with(end)))
    })
    .await
}

/// Returns a running relay with its own role, in a database that has all parts.
async fn relay() -> Result<Rig> {
    let mut rig = newest().await?;
    sql_on(&rig, ROLES).await?;
    rig.set("postgres.url", &url(&rig, "waljet"))?;
    for flags in ["--grant-to waljet", "--consumer --grant-to billing", "--deliver"] {
        as_owner(&rig, &format!("init {flags}")).await?;
    }
    rig.start_relay()?;
    rig.ready().await?;
    Ok(rig)
}

async fn declare(rig: &Rig) -> Result<()> {
    Ok(connect(&url(rig, "billing")).await?.batch_execute("SELECT waljet.add_consumer('billing', '{*}')").await?)
}

#[tokio::test(flavor = "multi_thread")]
async fn what_a_role_may_not_read_names_its_grant_and_is_not_green() -> Result<()> {
    let rig = relay().await?;
    // Parts that nobody uses need no privileges.
    assert_eq!(until_states(&rig, &["working"; 2]).await?, Value::Array(Vec::new()));
    ensure!(!rig.get("/metrics").await?.body.contains("waljet_consumers_readable"));

    declare(&rig).await?;
    until_metric(&rig, "waljet_consumers_readable", " 0").await?;
    as_owner(&rig, "init --consumer --dispatcher dispatcher").await?;
    as_owner(&rig, "init --deliver --grant-to deliverer").await?;
    let _dispatcher = dispatcher(&rig, "off")?;
    sql_on(&rig, "INSERT INTO waljet.target (private_types, all_tenants, name, url, paused) VALUES (true, true, 'acme', 'https://acme.example', true)").await?;
    insert(&rig, 1..=1).await?;
    rig.settle(LIMIT).await?;
    let admin = connect(&rig.postgres.url()).await?;
    let served = async || anyhow::Ok(!admin.query("TABLE waljet.consumer", &[]).await?.is_empty());
    wait_for("the dispatcher", LIMIT, served).await?;
    let trace = format!("trace {}", admin.query_one("SELECT id::text FROM outbox", &[]).await?.get::<_, &str>(0));

    let commands =
        ["status", &trace, "consumers", "targets", "dead-letters list", "dead-letters list --consumer billing"];
    for role in ["waljet", "dispatcher", "deliverer"] {
        for command in commands {
            let CliOutput { out, err, .. } = run_as(&rig, role, command).await?;
            let text = (out + &err).replace("\nhint", " hint").replace("\ncause", " cause");
            let names_grant =
                |line: &str| [format!(" {role}"), format!("TO \"{role}\";")].iter().any(|to| line.contains(to));
            let is_bare = |line: &&str| line.contains("permission denied") && !names_grant(line);
            assert_eq!(text.lines().find(is_bare), None, "{command} as {role}:\n{text}");
        }
    }

    // A role with the grants of release 0.1.0 sees the consumer, but not that it has no workers.
    let older = "GRANT SELECT ON waljet.consumer, waljet.consumer_position TO waljet;
        GRANT SELECT (consumer, dead) ON waljet.consumer_event TO waljet";
    sql_on(&rig, older).await?;
    let problems = until_states(&rig, &["working", "working", "not seen"]).await?;
    follow(&rig, problems[0]["what"].as_str().unwrap_or_default()).await?;
    until_states(&rig, &["working", "working", "no worker"]).await?;
    until_metric(&rig, "waljet_consumer_wait_cause", "cause=\"no worker\"} 1").await?;
    let refused = run_cli(&rig, &["dead-letters", "list", "--consumer", "billing"]).await?;
    ensure!(refused.code == 1, "a watcher has read events: {}", refused.out);
    sql_on(&rig, &PrintedFault::find(&refused.err, "postgres-privilege")?.hints(&["GRANT SELECT ON"]).hint).await?;
    ensure!(run_as(&rig, "waljet", "dead-letters list --consumer billing").await?.code == 0);
    ensure!(run_as(&rig, "waljet", &trace).await?.out.contains("billing"));

    sql_on(&rig, &as_owner(&rig, "init --consumer --print --watcher printed").await?).await?;
    let listed = run_as(&rig, "printed", "consumers").await?;
    ensure!(listed.code == 0 && listed.out.contains("billing"), "{}", listed.err);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn check_requires_the_grants_of_a_part_only_from_the_role_that_runs_it() -> Result<()> {
    let mut rig = relay().await?;
    rig.allow_webhooks()?;
    declare(&rig).await?;
    let unconnected = run_as(&rig, "dispatcher", "check").await?.out;
    ensure!(unconnected.contains("GRANT CONNECT ON DATABASE \"postgres\" TO \"dispatcher\";"), "{unconnected}");
    ensure!(good(&rig).await?.contains("role \"waljet\" cannot dispatch"));

    as_owner(&rig, "init --consumer --dispatcher dispatcher").await?;
    as_owner(&rig, "init --deliver --grant-to deliverer").await?;
    let checked = good(&rig).await?;
    ensure!(
        checked.contains("\"dispatcher\" may dispatch") && checked.contains("\"deliverer\" may deliver"),
        "{checked}"
    );
    ensure!(!checked.contains("waljet init"), "{checked}");
    for role in ["dispatcher", "deliverer"] {
        let checked = run_as(&rig, role, "check").await?.out;
        ensure!(checked.contains("connect with its role \"waljet\""), "{checked}");
        ensure!(["REPLICATION", "GRANT", "waljet init"].iter().all(|advice| !checked.contains(advice)), "{checked}");
    }

    let checked = run_cli(&rig, &["check", "--with", "deliver"]).await?;
    ensure!(checked.code == 3 && checked.out.contains("waljet init --deliver --grant-to waljet"), "{}", checked.out);
    rig.relay()?.terminate(LIMIT)?;
    rig.start_relay_with(&["run", "--with", "dispatch"])?;
    let is_refused = async || anyhow::Ok(rig.get("/readyz").await?.body.contains("--dispatcher waljet"));
    wait_for("the dispatcher to be refused", LIMIT, is_refused).await?;
    follow(&rig, &found(&rig, "postgres-privilege").await?.says(&["cannot dispatch"]).hint).await?;
    ensure!(good(&rig).await?.contains("role \"waljet\" may dispatch"));

    for (table, warning) in [("consumer_job", "cannot hand long jobs over"), ("consumer_wait", "quotas of all tenants")]
    {
        sql_on(&rig, &format!("REVOKE DELETE ON waljet.{table} FROM waljet")).await?;
        let checked = good(&rig).await?;
        let advice = checked.lines().skip_while(|line| !line.contains(warning)).nth(1);
        follow(&rig, advice.context(checked.clone())?).await?;
        ensure!(!good(&rig).await?.contains(warning));
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn init_lets_dispatcher_and_deliverer_read_the_journal_and_check_misses_that() -> Result<()> {
    let mut rig = relay().await?;
    rig.allow_webhooks()?;
    declare(&rig).await?;
    for (role, flags) in [("dispatcher", "--consumer --dispatcher"), ("deliverer", "--deliver --grant-to")] {
        let may_read = format!("SET ROLE {role}; SELECT FROM waljet.journal, waljet.journal_page, waljet.store_lease");
        let revoke = format!("REVOKE SELECT ON waljet.journal_page FROM {role}");
        as_owner(&rig, &format!("init {flags} {role}")).await?;
        sql_on(&rig, &may_read).await?;
        sql_on(&rig, &revoke).await?;
        let checked = run_as(&rig, role, "check").await?.out;
        let advice = checked.lines().skip_while(|line| !line.contains("does not read the journal")).nth(1);
        let advice = advice.context(checked.clone())?.replace("hint: ", "");
        let printed = as_owner(&rig, &format!("init --print {flags} {role}")).await?;
        // The tables exist already.
        let (_, grants) = printed.split_at(printed.find("-- privileges of role").context("no grant is printed")?);
        for repair in [advice.as_str(), grants] {
            for sql in [revoke.as_str(), repair, may_read.as_str()] {
                sql_on(&rig, sql).await?;
            }
        }
    }
    Ok(())
}
