//! Several databases of consumers: one of them is down, has several hosts, or gets another login.

use anyhow::{Context, Result, ensure};
use serde_json::{Value, json};
use waljet_integration::{LIMIT, newest, run_cli_with, sql_on, status};
use waljet_testbed::{PortLease, Program, ProgramOptions, connect, wait_for};

use super::puppet::Puppet;
use super::shop::{Shop, url};
use crate::program::replace;

const ONE: &str = "generate_series(1, 1)";

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_is_down_keeps_nothing_from_one_with_several_hosts() -> Result<()> {
    let (mut shop, closed) = (Shop::open(newest().await?).await?, PortLease::take()?);
    let nobody = format!("127.0.0.1:{}", closed.port());
    let with_two_hosts = url(&shop.rig, "dispatcher").replace('@', &format!("@{nobody},"));
    let databases = format!("postgres://dispatcher@{nobody}/down,{with_two_hosts}");
    let env = [("WALJET_DISPATCH__DATABASES", &*databases), ("WALJET_CONSUMERS__DATABASES", &databases)];
    shop.dispatcher.kill()?;
    shop.rig.relay()?.terminate(LIMIT)?;
    let _process = Program::start(ProgramOptions {
        env: env.iter().map(|(name, value)| (name.into(), value.into())).collect(),
        ..shop.rig.program_options(&["run", "--with", "dispatch"])
    })?;
    let mut billing = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.publish("created", ONE, 1).await?;
    billing.work().await?;

    let client = connect(&shop.rig.postgres.url()).await?;
    let id: String = client.query_one("SELECT id::text FROM outbox", &[]).await?.try_get(0)?;
    for (command, code, shown) in [
        ("consumers", 1, "billing"),
        ("consumers pause billing", 0, "billing"),
        ("consumers resume billing", 0, "billing"),
        ("dead-letters list --consumer billing --json", 0, "["),
        (&format!("trace {id}"), 0, "billing"),
        ("status", 3, "/down"),
        ("status", 3, "no: the relay works, but a dispatcher does not"),
        ("check", 3, "may dispatch"),
    ] {
        let output = run_cli_with(&shop.rig, &env, &command.split(' ').collect::<Vec<_>>()).await?;
        ensure!(output.code == code && output.out.contains(shown), "{command}: {}{}", output.out, output.err);
    }
    // Nobody can say that it does not exist.
    let unknown = run_cli_with(&shop.rig, &env, &["consumers", "pause", "other"]).await?;
    ensure!(unknown.code == 1 && unknown.err.contains("postgres-unreachable"), "{}", unknown.err);

    let overview: Value = serde_json::from_str(&shop.rig.get("/overview").await?.body)?;
    assert_eq!(overview["consumers"][0]["name"], "billing");
    let metrics = shop.rig.get("/metrics").await?.body;
    let down = format!("waljet_dispatch_database_readable{{database=\"{nobody}/down\"}} 0");
    ensure!(metrics.contains(&down) && metrics.contains("waljet_consumer_running{consumer=\"billing\""), "{metrics}");
    let (strict, for_rollouts) = (shop.rig.get("/readyz").await?, shop.rig.get("/readyz?standby=ok").await?);
    assert_eq!((strict.status, for_rollouts.status), (503, 200), "{strict:?} {for_rollouts:?}");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn logins_in_files_of_urls_are_read_again_by_every_part() -> Result<()> {
    // A reload cannot add `no_auth_user`.
    let logins = |more: &str| {
        format!("authorization {{ users: [{{ user: test, password: test }} {more}] }}\nno_auth_user: test")
    };
    let mut shop = Shop::open(waljet_integration::rig(|options| options.nats.extra = logins("")).await?).await?;
    shop.dispatcher.kill()?;
    shop.rig.relay()?.terminate(LIMIT)?;
    shop.rig.allow_webhooks()?;
    sql_on(&shop.rig, "CREATE ROLE relay LOGIN SUPERUSER").await?;
    shop.rig.postgres.set_hba(&["host all relay,dispatcher 127.0.0.1/32 scram-sha-256"]).await?;
    let file = |name| shop.rig.config().with_file_name(name);
    let rotate = async |password: &str| {
        let roles = format!("ALTER ROLE relay PASSWORD '{password}'; ALTER ROLE dispatcher PASSWORD '{password}'");
        sql_on(&shop.rig, &roles).await?;
        let of = |role| url(&shop.rig, role).replace("secret", password);
        replace(&file("postgres"), of("relay").as_bytes())?;
        replace(&file("databases"), format!("{}\n", of("dispatcher")).as_bytes())?;
        replace(&file("nats"), shop.rig.nats.url().replace("://", &format!("://relay:{password}@")).as_bytes())?;
        shop.rig.nats.reload(&logins(&format!(", {{ user: relay, password: {password} }}"))).await
    };
    rotate("first").await?;
    let env = [
        ("WALJET_POSTGRES__URL_FILE", "postgres"),
        ("WALJET_NATS__URL_FILE", "nats"),
        ("WALJET_DISPATCH__DATABASES_FILE", "databases"),
        ("WALJET_CONSUMERS__DATABASES_FILE", "databases"),
    ];
    let process = Program::start(ProgramOptions {
        env: env.iter().map(|(name, value)| (name.into(), value.into())).collect(),
        ..shop.rig.program_options(&["run", "--with", "dispatch,deliver"])
    })?;
    let all_work = async || {
        let status = status(&shop.rig).await?;
        ensure!(
            [&status, &status["parts"][0], &status["parts"][1]].iter().all(|part| part["ready"] == true),
            "{status}"
        );
        Ok(true)
    };
    wait_for("all parts", LIMIT, all_work).await.with_context(|| process.log())?;

    rotate("second").await?;
    let sessions = "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename IN ('relay', 'dispatcher')";
    sql_on(&shop.rig, sessions).await?;
    let mut billing = Puppet::new(&shop, "billing", json!({ "types": ["order.*"] })).await?;
    shop.publish("created", ONE, 1).await?;
    tokio::time::timeout(LIMIT, billing.work()).await.with_context(|| process.log())??;
    shop.until("(SELECT head = 1 FROM waljet.delivery)").await?;
    let is_watched = async || anyhow::Ok(shop.rig.get("/overview").await?.body.contains("\"billing\""));
    wait_for("the relay to read the consumer", LIMIT, is_watched).await.with_context(|| process.log())
}
