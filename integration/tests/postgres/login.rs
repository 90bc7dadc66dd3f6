//! The connection to PostgreSQL, and the login.

use anyhow::{Context, Result, ensure};
use waljet_integration::{
    LIMIT, fails, found, good, insert, newest, not_ready, rig, run_cli, run_cli_with, run_ends, settings, sql_on,
};
use waljet_testbed::{Auth, Program, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn a_wal_level_that_is_too_low_is_named_with_the_statement_that_raises_it() -> Result<()> {
    let bin = waljet_integration::postgres_before_19()?;
    let mut rig = rig(|options| {
        options.postgres.bin = bin;
        settings(options, &[("wal_level", "replica")]);
    })
    .await?;
    let message = "wal_level: expected logical, found replica";
    let hint = "ALTER SYSTEM SET wal_level = 'logical'; then restart the server";
    fails(&rig, &["init"], 1, "postgres-wal-level").await?.hints(&[hint]);
    run_ends(&mut rig, 3, "postgres-wal-level").await?.says(&[message]).hints(&[hint]);
    found(&rig, "postgres-wal-level").await?.says(&[message]).hints(&[hint]).fix(&rig).await?;
    rig.postgres.restart().await?;
    rig.init().await?;
    good(&rig).await?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_role_without_replication_is_named_with_the_statement_that_lets_it() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    sql_on(&rig, "CREATE ROLE app LOGIN").await?;
    let url = rig.postgres.url().replace("postgres@", "app@");
    rig.set("postgres.url", &url)?;
    let message = "role \"app\" lacks the REPLICATION attribute";
    let hint = "ALTER ROLE \"app\" REPLICATION;";
    run_ends(&mut rig, 3, "postgres-privilege").await?.says(&[message]).hints(&[hint]);
    found(&rig, "postgres-privilege").await?.says(&[message]).hints(&[hint]).fix(&rig).await?;
    // LOGIN and REPLICATION are all that the relay needs.
    good(&rig).await?;
    rig.start_relay()?;
    rig.ready().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_postgresql_that_does_not_answer_is_reported_at_once_and_waited_for() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    rig.postgres.stop_fast().await?;
    let address = format!("127.0.0.1:{}", rig.postgres.port());
    found(&rig, "postgres-unreachable").await?.says(&[&address]);
    rig.start_relay()?;
    let reason = not_ready(&rig, "[postgres-unreachable]", LIMIT).await?;
    assert!(reason.contains(&address), "{reason}");
    rig.postgres.start_again().await?;
    rig.ready().await?;
    insert(&rig, 1..=3).await?;
    rig.settle(LIMIT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_wrong_password_and_an_unknown_database_are_reported_without_showing_the_password() -> Result<()> {
    let mut rig = rig(|options| options.postgres.auth = Auth::Scram("right-secret".into())).await?;
    let right = rig.postgres.url();
    ensure!(right.contains("right-secret"), "the password is not in the URL");
    rig.init().await?;
    good(&rig).await?;

    rig.set("postgres.url", &right.replace("right-secret", "wrong-secret"))?;
    let reported = found(&rig, "postgres-authentication").await?;
    ensure!(reported.causes.contains("password authentication failed for user \"postgres\""), "{reported:?}");
    ensure!(reported.hint.contains("postgres.password") && reported.hint.contains("pg_hba.conf"), "{reported:?}");
    run_ends(&mut rig, 3, "postgres-authentication").await?;

    let server = right.rsplit_once('/').context("a URL with a database")?.0;
    rig.set("postgres.url", &format!("{server}/shop"))?;
    let reported = found(&rig, "postgres-database-missing").await?;
    ensure!(reported.causes.contains("database \"shop\" does not exist"), "{reported:?}");
    ensure!(reported.hint.contains("postgres.url"), "{reported:?}");
    run_ends(&mut rig, 3, "postgres-database-missing").await?;

    for args in [&["check"][..], &["check", "--json"], &["config", "show"], &["config", "show", "--json"], &["status"]]
    {
        let printed = run_cli(&rig, args).await?;
        ensure!(
            !printed.out.contains("-secret") && !printed.err.contains("-secret"),
            "{args:?}: {}{}",
            printed.out,
            printed.err
        );
    }
    ensure!(!rig.log().contains("-secret"), "{}", rig.log());
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn protections_that_the_environment_demands_in_vain_are_named_by_check_and_in_the_log() -> Result<()> {
    let rig = newest().await?;
    rig.init().await?;
    let jdbc = |port: u16, option: &str| format!("jdbc:postgresql://127.0.0.1:{port}/postgres?{option}");
    let demands = [
        ("PGREQUIREAUTH", "scram-sha-256"),
        ("PGREQUIRESSL", "1"),
        ("PGREQUIREPEER", "postgres"),
        ("PGGSSENCMODE", "require"),
        ("PGSSLCERTMODE", "require"),
        ("PGSSLCRL", "revoked.pem"),
        ("PGSSLCRLDIR", "revoked"),
        ("PGSSLMINPROTOCOLVERSION", "TLSv1.3"),
    ];
    let names_all = |text: &str| {
        let is_named = |name: &str| text.lines().any(|line| line.contains(name) && line.contains("waljet ignores"));
        demands.iter().all(|(name, _)| is_named(&format!("{name} ")))
    };
    let checked = run_cli_with(&rig, &demands, &["check"]).await?;
    ensure!(checked.code == 0 && names_all(&checked.out), "{}", checked.out);
    let mut options = rig.program_options(&["run"]);
    options.env = demands.iter().map(|(name, value)| (name.into(), value.into())).collect();
    let relay = Program::start(options)?;
    wait_for("the warnings", LIMIT, async || names_all(&relay.log())).await?;
    rig.ready().await?;

    let met = [("PGGSSENCMODE", "disable"), ("PGSSLMINPROTOCOLVERSION", "TLSv1.2"), ("PGSSLCRL", "")];
    let out = run_cli_with(&rig, &met, &["check"]).await?.out;
    ensure!(!out.contains("waljet ignores"), "{out}");
    for (option, refusal) in [("ssl=true", "does not offer TLS"), ("channelBinding=require", "channel_binding")] {
        let checked = run_cli_with(&rig, &[("DATABASE_URL", &jdbc(rig.postgres.port(), option))], &["check"]).await?;
        ensure!(checked.code != 0 && checked.out.contains(refusal), "{option}: {}{}", checked.out, checked.err);
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_without_tls_is_not_talked_to_in_the_clear_where_tls_is_required() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let url = rig.postgres.url();
    for mode in ["require", "verify-full"] {
        rig.set("postgres.url", &format!("{url}?sslmode={mode}"))?;
        let reported =
            found(&rig, "postgres-tls").await?.says(&["127.0.0.1 does not offer TLS, but sslmode requires it"]);
        reported.hints(&["set ssl = on on the server", "sslmode=prefer"]);
        run_ends(&mut rig, 3, "postgres-tls").await?;
    }
    rig.set("postgres.url", &format!("{url}?sslmode=prefer"))?;
    good(&rig).await?;
    Ok(())
}
