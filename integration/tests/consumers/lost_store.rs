//! Push and pull consumers of nats.go, nats-py and nats.js survive the loss of the NATS store under load.

use std::collections::HashSet;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio_postgres::Client;
use waljet_integration::{LIMIT, nap, newest, oldest, run_cli, slot_free, until_true};
use waljet_testbed::{Program, ProgramOptions, Rig, connect, wait_for};

use super::recipes::script;

/// Each service has the consumers `LANGUAGE-pull` and `LANGUAGE-push`, which read only the orders.
const SERVICES: [(&str, &str); 3] = [("go", "subscriber.go"), ("python", "subscriber.py"), ("node", "subscriber.mjs")];
const KINDS: [&str; 2] = ["pull", "push"];

/// Starts a service. `starts` are the start sequences of its two consumers, if it has to state them.
fn start(rig: &Rig, (language, file): (&str, &str), phase: &str, starts: &[String]) -> Result<Program> {
    let file = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/consumers/subscribers").join(file);
    Program::start(ProgramOptions {
        program: script(language)?.into(),
        args: [language.into(), file.into()].into_iter().chain(starts.iter().map(Into::into)).collect(),
        env: vec![("NATS_URL".into(), rig.nats.url().into())],
        log: rig.config().with_file_name(format!("{language}-{phase}.log")),
        ..rig.program_options(&[])
    })
}

/// Returns the sequences and ids that a consumer has received.
fn received(service: &Program, kind: &str) -> Vec<(u64, String)> {
    let parse = |line: &str| {
        let (sequence, id) = line.strip_prefix(kind)?.trim_start().split_once(' ')?;
        Some((sequence.parse().ok()?, id.to_owned()))
    };
    service.log().lines().filter_map(parse).collect()
}

async fn write_events(database: &Client) -> Result<()> {
    let sql = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type)
        VALUES ('order', '1', 'changed'), ('parcel', '1', 'sent')";
    loop {
        database.batch_execute(sql).await?;
        nap(20).await;
    }
}

/// Returns the killed services, and the report of the repair.
async fn lose_and_repair(rig: &mut Rig, code: i32) -> Result<(Vec<Program>, Value)> {
    let mut services =
        SERVICES.map(|service| start(rig, service, "before", &[])).into_iter().collect::<Result<Vec<_>>>()?;
    let have_history = "(SELECT count(*) = 6 FROM waljet.journal, jsonb_each(durable_consumers::jsonb -> 'consumers')
        WHERE (value ->> 'ack_floor')::int > 1500)";
    until_true(rig, have_history).await.with_context(|| services.iter().map(Program::log).collect::<String>())?;
    // The record is oldest just before the next one is written.
    nap(4500).await;
    rig.nats.kill().await?;
    services.iter_mut().try_for_each(Program::kill)?;
    std::fs::remove_dir_all(rig.nats.store_dir().join("jetstream"))?;
    rig.nats.start_again().await?;
    rig.relay()?.kill()?;
    slot_free(rig).await?;
    let done = run_cli(rig, &["repair", "--yes", "--json"]).await?;
    ensure!(done.code == code, "{}{}", done.out, done.err);
    rig.start_relay()?;
    rig.ready().await?;
    Ok((services, serde_json::from_str(&done.out)?))
}

async fn survive(mut rig: Rig, needs_changes: bool) -> Result<()> {
    SERVICES.iter().try_for_each(|(language, _)| script(language).map(drop))?;
    rig.up().await?;
    let database = connect(&rig.postgres.url()).await?;
    let (services, report) = tokio::select! {
        failed = write_events(&database) => return failed,
        repaired = Box::pin(lose_and_repair(&mut rig, if needs_changes { 3 } else { 0 })) => repaired?,
    };
    let orders = database.query("SELECT id::text FROM outbox WHERE aggregate_type = 'order'", &[]).await?;
    let orders: HashSet<String> = orders.iter().map(|row| row.get(0)).collect();
    for (service, before) in SERVICES.into_iter().zip(services) {
        let reported = KINDS.map(|kind| {
            let name = format!("{}-{kind}", service.0);
            report["durable_consumers"].as_array().into_iter().flatten().find(|one| one["name"] == *name)
        });
        let start_sequence = |consumer: &&Value| {
            let (_, rest) = consumer["action"].as_str()?.split_once("opt_start_seq ")?;
            rest.split(' ').next().map(str::to_owned)
        };
        let starts: Vec<String> = reported.iter().flatten().filter_map(start_sequence).collect();
        ensure!(starts.len() == if needs_changes { 2 } else { 0 }, "{report}");
        let after = start(&rig, service, "after", &starts)?;
        for (kind, consumer) in KINDS.into_iter().zip(reported) {
            let floor = consumer.and_then(|consumer| consumer["ack_floor"].as_u64()).context(report.to_string())?;
            let earlier: HashSet<String> = received(&before, kind).into_iter().map(|(_, id)| id).collect();
            let has_all = async || {
                let later = received(&after, kind).into_iter().map(|(_, id)| id);
                anyhow::Ok(later.chain(earlier.iter().cloned()).collect::<HashSet<_>>() == orders)
            };
            wait_for("all orders", LIMIT, has_all).await.with_context(|| after.log())?;
            let later = received(&after, kind);
            ensure!(floor > 1500 && later.iter().all(|(sequence, _)| *sequence > floor), "{}", after.log());
            let repeated: Vec<&String> = later.iter().map(|(_, id)| id).filter(|id| earlier.contains(*id)).collect();
            let span = "SELECT coalesce(extract(epoch FROM max(created_at) - min(created_at)), 0)::float8
                FROM outbox WHERE id::text = ANY ($1)";
            let seconds: f64 = database.query_one(span, &[&repeated]).await?.get(0);
            println!("{}-{kind}: {} of {} orders repeated, {seconds:.1} s", service.0, repeated.len(), earlier.len());
        }
    }
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Go, Python and Node with the packages of the recipes"]
    async fn services_continue_with_their_usual_setup() -> Result<()> {
        survive(newest().await?, false).await
    }

    #[tokio::test(flavor = "multi_thread")]
    #[ignore = "needs Go, Python and Node with the packages of the recipes"]
    async fn services_continue_with_the_printed_change() -> Result<()> {
        survive(oldest().await?, true).await
    }
}
