//! `waljet test-consumer` on the recipes of `examples/consumers`, and on the examples of the crate.
//!
//! With `WALJET_RECIPES=long`, as `./test --long recipes` sets it, each gets 10,000 events of 200 aggregates and 20 kills of
//! each kind.

use std::path::Path;
use std::process::Command;
use std::time::Instant;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio::try_join;
use waljet_integration::{LIMIT, broker, newest, sql_on};
use waljet_testbed::{Program, ProgramOptions, Rig, STREAM, connect, wait_for};

use super::consumer_database;
use super::provider::Provider;
use super::service::survives;

/// What the recipes write to.
pub(super) const TABLES: &str = "
    CREATE TABLE invoice (n bigint GENERATED ALWAYS AS IDENTITY PRIMARY KEY, event_id text NOT NULL,
        order_id text NOT NULL);
    CREATE TABLE payment (n bigint GENERATED ALWAYS AS IDENTITY, event_id text PRIMARY KEY, answer text NOT NULL);";

pub(super) const INVOICES: &str = "SELECT event_id FROM invoice ORDER BY n";
const PAYMENTS: &str = "SELECT event_id FROM payment ORDER BY n";

/// How much a test is to do.
#[derive(Clone, Copy)]
pub(super) struct Size {
    pub(super) events: u32,
    pub(super) keys: u32,
    pub(super) kills: u32,
}

impl Size {
    fn chosen() -> Self {
        if std::env::var("WALJET_RECIPES").is_ok_and(|size| size == "long") {
            Self { events: 10_000, keys: 200, kills: 20 }
        } else {
            Self { events: 120, keys: 12, kills: 1 }
        }
    }
}

/// What the command said of a consumer.
pub(super) struct TestOutput {
    pub(super) code: i32,
    pub(super) report: Value,
    pub(super) stderr: String,
}

/// Runs the command on a consumer with a database of its own.
pub(super) async fn test_consumer(
    rig: &Rig,
    name: &str,
    size: Size,
    effects: &str,
    env: &[(&str, &str)],
    command: &[&str],
) -> Result<TestOutput> {
    let url = consumer_database(rig, name, "").await?;
    connect(&url).await?.batch_execute(TABLES).await?;
    let [events, keys, kills] = [size.events, size.keys, size.kills].map(|number| number.to_string());
    let options = [
        "test-consumer",
        "--database",
        &url,
        "--events",
        &events,
        "--keys",
        &keys,
        "--kills",
        &kills,
        "--effects",
        effects,
        "--json",
        "--",
    ];
    let arguments: Vec<&str> = options.into_iter().chain(command.iter().copied()).collect();
    let output = rig.waljet_with(env, &arguments).await?;
    let stderr = String::from_utf8_lossy(&output.stderr).into_owned();
    let code = output.status.code().with_context(|| stderr.clone())?;
    let report = serde_json::from_slice(&output.stdout).unwrap_or_default();
    Ok(TestOutput { code, report, stderr })
}

/// Makes sure that a recipe is right, and was tested as hard as it should be.
async fn passes(rig: &Rig, recipe: &str, effects: &str, env: &[(&str, &str)], command: &[&str]) -> Result<()> {
    let (size, began) = (Size::chosen(), Instant::now());
    let TestOutput { code, report, stderr } = test_consumer(rig, recipe, size, effects, env, command).await?;
    ensure!(code == 0 && report["passed"] == true, "{command:?}: {report:#}\n{stderr}");
    for wrong in ["lost", "duplicated", "reordered"] {
        ensure!(report[wrong].as_array().is_some_and(Vec::is_empty), "{command:?}: {report:#}");
    }
    let at_least = |member: &str, number: u32| report[member].as_u64() >= Some(number.into());
    ensure!(at_least("killed", size.kills * 3 - 2) && at_least("stopped_seconds", 5), "{command:?}: {report:#}");
    // An event at which the database fails may come only once, in each of three partitions.
    ensure!(at_least("delivered", size.events * 2 - size.kills * 8), "{command:?}: {report:#}");
    ensure!(at_least("database_failures", 1), "{command:?}: {report:#}");
    println!(
        "{}: {} events, {} deliveries, {} kills, one stop of {} s: 0 lost, 0 duplicated, 0 reordered, in {} s",
        command.iter().filter_map(|word| word.rsplit('/').next()).collect::<Vec<_>>().join(" "),
        size.events,
        report["delivered"],
        report["killed"],
        report["stopped_seconds"],
        began.elapsed().as_secs()
    );
    Ok(())
}

/// Tests both recipes of a language at once; billing also with partitions, and as a service.
async fn both_pass(billing: &[&str], payment: &[&str]) -> Result<()> {
    let rig = newest().await?;
    let provider = Provider::default();
    let url = provider.start().await?;
    let env = [("PROVIDER_URL", &*url)];
    let partitioned = [("WALJET_ROUTE__SUBJECT", "outbox.{aggregate_type}.{event_type}.{partition:3}")];
    let partitions = [billing, &["0", "1", "2"]].concat();
    try_join!(
        passes(&rig, "billing", INVOICES, &[], billing),
        passes(&rig, "partitions", INVOICES, &partitioned, &partitions),
        passes(&rig, "payment", PAYMENTS, &env, payment),
        Box::pin(survives(billing))
    )?;
    let (paid, events) = (provider.payments(), Size::chosen().events);
    ensure!(paid == events as usize, "{paid} payments for {events} events");
    Ok(())
}

/// Returns the script that runs recipes, with the clients of a language at hand.
pub(super) fn script(language: &str) -> Result<String> {
    let run = Path::new(env!("CARGO_MANIFEST_DIR")).join("../examples/consumers/run").canonicalize()?;
    let output = Command::new(&run).args([language, "ready"]).output()?;
    ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    Ok(run.to_str().context("the path of the tree")?.to_owned())
}

/// Tests the recipes that the script runs.
async fn recipes_pass(language: &str) -> Result<()> {
    let run = &*script(language)?;
    both_pass(&[run, language, "billing"], &[run, language, "payment"]).await
}

#[tokio::test(flavor = "multi_thread")]
async fn rust_recipes_pass() -> Result<()> {
    both_pass(&[env!("CARGO_BIN_EXE_billing")], &[env!("CARGO_BIN_EXE_payment")]).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python with the packages of the recipes"]
async fn python_looks_for_a_payment_if_the_provider_may_have_forgotten_its_key() -> Result<()> {
    let (mut rig, provider) = (newest().await?, Provider::default());
    rig.up().await?;
    let client = connect(&consumer_database(&rig, "shop", "").await?).await?;
    client.batch_execute(TABLES).await?;
    // With this, each event is too old.
    let recipe = include_str!("../../../examples/consumers/payment.py").replace("timedelta(hours=24)", "timedelta(-1)");
    let file = rig.config().with_file_name("payment.py");
    std::fs::write(&file, recipe)?;
    let database = [("PGHOST", "127.0.0.1".to_owned()), ("PGPORT", rig.postgres.port().to_string())];
    let login = [("PGUSER", "postgres".to_owned()), ("PGDATABASE", "shop".to_owned())];
    let others = [("NATS_URL", rig.nats.url()), ("PROVIDER_URL", provider.start().await?)];
    let env: Vec<_> =
        [database, login, others].concat().into_iter().map(|(name, value)| (name.into(), value.into())).collect();
    // Such an id has to be escaped in a URL.
    sql_on(&rig, "ALTER TABLE outbox ALTER id TYPE text, ALTER id SET DEFAULT 'Zoë/' || gen_random_uuid()").await?;
    // The second time, the service has lost its record of the first event, which is paid.
    for events in [1, 2] {
        sql_on(&rig, "INSERT INTO outbox (aggregate_type, aggregate_id, event_type) VALUES ('order', '1', 'created')")
            .await?;
        let program = Program::start(ProgramOptions {
            program: script("python")?.into(),
            args: vec!["python".into(), file.clone().into()],
            env: env.clone(),
            log: file.with_extension("log"),
            ..rig.program_options(&[])
        })?;
        let stored = async || anyhow::Ok(client.query(PAYMENTS, &[]).await?.len() == events as usize);
        wait_for("the payments to be stored", LIMIT, stored).await.with_context(|| program.log())?;
        assert_eq!(provider.requests(), events as usize);
        drop(program);
        client.batch_execute("TRUNCATE payment, waljet.inbox").await?;
        broker(&rig).await?.delete_consumer_from_stream("payment", STREAM).await?;
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn crate_recipes_pass() -> Result<()> {
        let rig = newest().await?;
        let (sqlx, tokio_postgres) =
            ([env!("CARGO_BIN_EXE_crate-with-sqlx")], [env!("CARGO_BIN_EXE_crate-with-tokio-postgres")]);
        try_join!(
            passes(&rig, "sqlx", INVOICES, &[], &sqlx),
            passes(&rig, "tokio_postgres", INVOICES, &[], &tokio_postgres)
        )?;
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Python with the packages of the recipes"]
    async fn python_recipes_pass() -> Result<()> {
        recipes_pass("python").await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Node with the packages of the recipes"]
    async fn node_recipes_pass() -> Result<()> {
        recipes_pass("node").await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Go with the modules of the recipes"]
    async fn go_recipes_pass() -> Result<()> {
        recipes_pass("go").await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs a JDK and Maven"]
    async fn java_recipes_pass() -> Result<()> {
        recipes_pass("java").await
    }
}
