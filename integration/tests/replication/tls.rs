//! TLS and passwords. These tests need a server that was built with TLS, and use the newest such server.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waljet_integration::{LIMIT, commit_singly, options, walsender};
use waljet_testbed::{Authority, Pair, Rig, Validity, connect, wait_for};

/// The name in the server's certificate.
const NAME: &str = "db.waljet.test";

/// A password that has to be escaped in a URL, in SQL, in TOML and in a shell.
const PASSWORD: &str = "p@ss:w/ö r%d?#'\"\\$&";

/// The same in a URL.
const PASSWORD_IN_URL: &str = "p%40ss%3Aw%2F%C3%B6%20r%25d%3F%23%27%22%5C%24%26";

/// Starts a rig whose role `relay` needs TLS and a password, and the rest neither.
async fn with_tls(authority: &Authority) -> Result<Rig> {
    authority.issue("server", "server", &[&format!("DNS:{NAME}")], Validity::InForce)?;
    let mut options = options(&Pair::with_tls()?)?;
    options.postgres.settings.push(("ssl".into(), "on".into()));
    options.postgres.files = authority.files(&["server.key", "server.crt"])?;
    options.postgres.hba = ["hostssl all relay 127.0.0.1/32 scram-sha-256", "host all relay 127.0.0.1/32 reject"]
        .map(str::to_owned)
        .into();
    let rig = Rig::start(options).await?;
    rig.init().await?;
    let client = connect(&rig.postgres.url()).await?;
    let password = PASSWORD.replace('\'', "''");
    client.batch_execute(&format!("CREATE ROLE relay LOGIN REPLICATION PASSWORD '{password}'")).await?;
    Ok(rig)
}

/// Sets how the relay connects: the host name, the verification mode and the trusted authority.
fn reach(rig: &mut Rig, host: &str, mode: &str, authority: &Path) -> Result<()> {
    let port = rig.postgres.port();
    // The address is given, so that no name has to be looked up.
    rig.set("postgres.url", &format!("host={host} hostaddr=127.0.0.1 port={port} user=relay dbname=postgres"))?;
    rig.set("postgres.password", PASSWORD)?;
    rig.set("postgres.sslmode", mode)?;
    rig.set("postgres.sslrootcert", &authority.display().to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn verify_full_wants_the_name_and_verify_ca_only_the_authority() -> Result<()> {
    let (authority, others) = (Authority::create()?, Authority::create()?);
    let mut rig = with_tls(&authority).await?;
    let (ours, other) = (authority.path("ca.crt"), others.path("ca.crt"));
    let cases = [
        (NAME, "verify-full", &ours, true),
        ("db2.waljet.test", "verify-full", &ours, false),
        (NAME, "verify-full", &other, false),
        ("db2.waljet.test", "verify-ca", &ours, true),
        (NAME, "verify-ca", &other, false),
        (NAME, "disable", &ours, false),
    ];
    for (host, mode, authority, passes) in cases {
        reach(&mut rig, host, mode, authority)?;
        let output = rig.waljet(&["check"]).await?;
        let printed = String::from_utf8_lossy(&output.stdout);
        assert_eq!(output.status.success(), passes, "{host} {mode} {authority:?}: {printed}");
        ensure!(passes || mode == "disable" || printed.contains("postgres-tls"), "{host} {mode}: {printed}");
        ensure!(!printed.contains(PASSWORD));
    }

    // Fails closed: a relay that cannot verify ends with the check, and no session was opened.
    reach(&mut rig, "db2.waljet.test", "verify-full", &ours)?;
    rig.start_relay()?;
    let exit = rig.relay()?.wait(LIMIT)?;
    assert_eq!(exit.code(), Some(3), "{}", rig.log());

    for (host, mode) in [(NAME, "verify-full"), ("db2.waljet.test", "verify-ca")] {
        reach(&mut rig, host, mode, &ours)?;
        rig.start_relay()?;
        streams_encrypted(&rig).await?;
        rig.relay()?.kill()?;
    }
    // The password in the URL, by percent-encoding.
    let (port, authority) = (rig.postgres.port(), ours.display());
    let url = format!(
        "postgres://relay:{PASSWORD_IN_URL}@127.0.0.1:{port}/postgres?sslmode=verify-ca&sslrootcert={authority}"
    );
    let config = format!("[postgres]\nurl = {url:?}\n[nats]\nurl = {:?}\n[admin]\nlisten = \"off\"\n", rig.nats.url());
    let path = rig.config().with_file_name("url.toml");
    std::fs::write(&path, config)?;
    let output = rig.waljet(&["check", "--config", &path.display().to_string()]).await;
    let output = output.context("check")?;
    let printed = String::from_utf8_lossy(&output.stdout);
    ensure!(output.status.success(), "{printed}");
    ensure!(!rig.log().contains(PASSWORD), "the password is in the log");
    Ok(())
}

/// Events flow, and both sessions are encrypted.
async fn streams_encrypted(rig: &Rig) -> Result<()> {
    rig.ready().await?;
    let client = connect(&rig.postgres.url()).await?;
    commit_singly(&client, 10).await?;
    rig.settle(LIMIT).await?;
    rig.compare().await?.check()?;
    let sql = "SELECT count(*), count(*) FILTER (WHERE ssl) FROM pg_stat_ssl JOIN pg_stat_activity USING (pid)
               WHERE usename = 'relay'";
    wait_for("two encrypted sessions", LIMIT, async || {
        let row = client.query_one(sql, &[]).await?;
        let found: (i64, i64) = (row.get(0), row.get(1));
        ensure!(found == (2, 2), "found {found:?}");
        Ok::<_, anyhow::Error>(true)
    })
    .await
}

mod long {
    use super::*;

    /// With a full small receive buffer, statuses would not reach the server any more.
    #[tokio::test(flavor = "multi_thread")]
    async fn an_encrypted_backlog_survives_a_frozen_broker_in_the_same_session() -> Result<()> {
        const SENDER_TIMEOUT: Duration = Duration::from_secs(5);
        let authority = Authority::create()?;
        let mut rig = with_tls(&authority).await?;
        rig.postgres.set(&[("wal_sender_timeout", &SENDER_TIMEOUT.as_millis().to_string())]).await?;
        reach(&mut rig, NAME, "verify-full", &authority.path("ca.crt"))?;
        rig.start_relay()?;
        streams_encrypted(&rig).await?;
        let client = connect(&rig.postgres.url()).await?;
        let session = walsender(&client).await?;
        rig.nats.freeze().await?;
        // More than the window and all buffers hold.
        commit_singly(&client, 30_000).await?;
        tokio::time::sleep(SENDER_TIMEOUT * 3 / 2).await;
        rig.nats.thaw().await?;
        rig.settle(LIMIT).await?;
        ensure!(walsender(&client).await? == session, "the server has ended the session:\n{}", rig.log());
        rig.compare().await?.check()
    }
}
