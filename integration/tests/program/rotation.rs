//! Everything that a process with all parts logs in with, replaced while events flow and connections are cut.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use async_nats::jetstream;
use tokio::task::JoinHandle;
use waljet_integration::{LIMIT, next_phase, options, rig, run_cli, status};
use waljet_testbed::{Authority, Operator, Pair, Rig, STREAM, Validity, Workload, WorkloadOptions, connect, wait_for};

/// Passwords with everything that has to be escaped somewhere.
const PASSWORDS: [&str; 3] = ["p@ss:w/ö r%d?#'\"\\$&", "two {}[]`~!;", "3"];

/// Certificates for both servers and the relay, of an authority of their own.
fn certificates() -> Result<Authority> {
    let authority = Authority::create()?;
    authority.issue("server", "server", &["IP:127.0.0.1"], Validity::InForce)?;
    authority.issue("client", "relay", &[], Validity::InForce)?;
    Ok(authority)
}

/// What the servers need of them.
const OF_SERVERS: [&str; 3] = ["server.crt", "server.key", "ca.crt"];

/// A broker that knows the relay by certificate and password, and lets the test itself in without them.
fn broker(password: &str) -> String {
    format!(
        "tls {{ cert_file: server.crt, key_file: server.key, ca_file: ca.crt, verify: true }}\nallow_non_tls: true\n\
         authorization {{ users: [ {{ user: admin, password: admin }}, {{ user: relay, password: {password:?} }} ] }}\n\
         no_auth_user: admin"
    )
}

/// Replaces a file as a whole, as whoever rotates secrets should.
pub(crate) fn replace(path: &Path, content: &[u8]) -> Result<()> {
    let new = path.with_extension("new");
    std::fs::write(&new, content)?;
    std::fs::rename(&new, path).with_context(|| format!("replace {}", path.display()))
}

/// Gives the relay its new credentials.
fn hand_out(folder: &Path, authority: &Authority, password: &str) -> Result<()> {
    for (name, content) in authority.files(&["ca.crt", "client.crt", "client.key"])? {
        replace(&folder.join(name), &content)?;
    }
    replace(&folder.join("password"), format!("{password}\n").as_bytes())
}

/// Waits until relay, dispatcher and deliverer are all ready, or none is.
async fn parts_are(rig: &Rig, ready: bool) -> Result<()> {
    let are = async || {
        let status = status(rig).await?;
        ensure!(
            [&status, &status["parts"][0], &status["parts"][1]].iter().all(|part| part["ready"] == ready),
            "{status}"
        );
        Ok(true)
    };
    wait_for("all parts", LIMIT, are).await.with_context(|| rig.log())
}

#[tokio::test(flavor = "multi_thread")]
async fn passwords_and_certificates_are_rotated_under_load_without_a_restart() -> Result<()> {
    let first = certificates()?;
    let mut options = options(&Pair::with_tls()?)?;
    let tls = [("ssl", "on"), ("ssl_ca_file", "ca.crt")].map(|(name, value)| (name.to_owned(), value.to_owned()));
    options.postgres.settings.extend(tls);
    options.postgres.hba = vec!["hostssl all relay 127.0.0.1/32 scram-sha-256 clientcert=verify-ca".into()];
    (options.postgres.files, options.nats.files) = (first.files(&OF_SERVERS)?, first.files(&OF_SERVERS)?);
    options.nats.extra = broker(PASSWORDS[0]);
    let mut rig = Rig::start(options).await?;
    rig.init().await?;
    ensure!(run_cli(&rig, &["init", "--consumer"]).await?.code == 0);
    rig.allow_webhooks()?;
    let admin = connect(&rig.postgres.url()).await?;
    admin.batch_execute("CREATE ROLE relay LOGIN REPLICATION SUPERUSER").await?;
    let set_password = async |password: &str| {
        let sql = format!("ALTER ROLE relay PASSWORD '{}'", password.replace('\'', "''"));
        admin.batch_execute(&sql).await.context("change the password")
    };
    set_password(PASSWORDS[0]).await?;

    let folder = rig.config().parent().context("a folder")?.to_owned();
    hand_out(&folder, &first, PASSWORDS[0])?;
    rig.set("postgres.url", &rig.postgres.url().replace("postgres@", "relay@"))?;
    rig.set("postgres.sslmode", "verify-full")?;
    rig.set("nats.user", "relay")?;
    rig.set_raw("nats.tls.required", "true")?;
    for (key, file) in [
        ("postgres.password_file", "password"),
        ("postgres.sslrootcert", "ca.crt"),
        ("postgres.sslcert", "client.crt"),
        ("postgres.sslkey", "client.key"),
        ("nats.password_file", "password"),
        ("nats.tls.ca", "ca.crt"),
        ("nats.tls.cert", "client.crt"),
        ("nats.tls.key", "client.key"),
    ] {
        rig.set(key, &folder.join(file).display().to_string())?;
    }
    rig.start_relay_with(&["run", "--with", "dispatch,deliver"])?;
    parts_are(&rig, true).await?;
    let workload = WorkloadOptions { rate: Some(200.0), ..WorkloadOptions::new(rig.postgres.url()) };
    let workload = Workload::start(workload).await?;
    for password in &PASSWORDS[1..] {
        next_phase(&rig, &workload, 1_000).await?;
        let next = certificates()?;
        set_password(password).await?;
        rig.postgres.put(next.files(&OF_SERVERS)?).await?;
        rig.nats.put(next.files(&OF_SERVERS)?).await?;
        // The broker closes the connections of a user who has changed.
        rig.nats.reload(&broker(password)).await?;
        admin.batch_execute("SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE usename = 'relay'").await?;
        // The relay's old credentials are refused until it gets the new ones.
        parts_are(&rig, false).await?;
        hand_out(&folder, &next, password)?;
        parts_are(&rig, true).await?;
    }
    next_phase(&rig, &workload, 0).await?;
    workload.stop().await;
    rig.settle(LIMIT).await?;
    ensure!(rig.relay()?.ended()?.is_none(), "the relay ended:\n{}", rig.log());
    rig.compare().await?.check()
}

/// How long the first credentials of [`rotate`] are good for.
const LIFETIME: Duration = Duration::from_secs(4);

/// Writes credentials of a new user every second.
///
/// Their lifetime grows. The relay has to read the stream back within one connection, so a fixed lifetime would
/// assert the speed of the machine.
fn rotate(operator: Operator, path: &Path) -> JoinHandle<()> {
    let path = path.to_owned();
    tokio::spawn(async move {
        let new = path.with_extension("new");
        let began = tokio::time::Instant::now();
        let lifetime = || LIFETIME.max(began.elapsed() / 3);
        while operator.credentials(&new, lifetime()).is_ok() && std::fs::rename(&new, &path).is_ok() {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn credentials_that_live_for_seconds_cost_no_event() -> Result<()> {
    let operator = Operator::create()?;
    let mut rig = rig(|options| options.nats.extra = operator.config().to_owned()).await?;
    let path = rig.config().with_file_name("relay.creds");
    rig.set("nats.credentials", &path.to_string_lossy())?;
    rig.set("checkpoint.store", "nats")?;
    operator.credentials(&path, LIMIT)?;
    rig.init().await?;
    // Otherwise the relay may read the credentials of `init`, which outlast the test.
    operator.credentials(&path, LIFETIME)?;
    let rotation = rotate(operator, &path);
    rig.start_relay()?;
    rig.ready().await?;
    let workload = WorkloadOptions { rate: Some(200.0), ..WorkloadOptions::new(rig.postgres.url()) };
    let workload = Workload::start(workload).await?;
    // The server closes each connection when its credentials expire.
    wait_for("connections to be recreated", LIMIT, async || {
        let metrics = rig.get("/metrics").await?.body;
        let mut lines = metrics.lines().filter_map(|line| line.strip_prefix("waljet_reconnects_total{end=\"nats\"} "));
        let count: u32 = lines.next().context("the metric")?.parse()?;
        ensure!(count >= 3, "{count} so far");
        Ok::<_, anyhow::Error>(true)
    })
    .await
    .with_context(|| rig.log())?;
    workload.stop().await;
    let client = connect(&rig.postgres.url()).await?;
    let committed: i64 = client.query_one("SELECT count(*) FROM outbox", &[]).await?.try_get(0)?;
    wait_for("every event to be stored", LIMIT, async || {
        // The test's own credentials expire, too.
        let options = async_nats::ConnectOptions::with_credentials_file(&path).await?;
        let mut stream = jetstream::new(options.connect(rig.nats.url()).await?).get_stream(STREAM).await?;
        let stored = stream.info().await?.state.messages;
        ensure!(i64::try_from(stored)? == committed, "{stored} of {committed} events are stored");
        Ok::<_, anyhow::Error>(true)
    })
    .await
    .with_context(|| rig.log())?;
    rotation.abort();
    ensure!(rig.relay()?.ended()?.is_none(), "the relay ended:\n{}", rig.log());
    Ok(())
}
