//! What `verify` costs: its time, its memory, and how long a producer waits with and without it.
//!
//! `WALJET_VERIFY_EVENTS=1000000` measures three rounds with so many events. The default is just enough to need a temporary file.

use std::io::Write;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use tokio_postgres::Client;
use waljet_integration::options;
use waljet_testbed::{Durability, JetStream, Pair, Program, ProgramOptions, Rig, connect};

/// How long the relay may take to publish all events.
const LIMIT: Duration = Duration::from_secs(1800);
/// The events of one transaction of the load.
const BATCH: u64 = 1000;
/// The most memory that `verify` may use, in KiB.
const MAX_MEMORY: u64 = 64 * 1024;

/// Returns the statement that writes events of 200 bytes, for any of 100,000 aggregates.
fn insert(events: u64) -> String {
    format!(
        "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload)
         SELECT 'order', (random() * 100000)::int, 'paid', jsonb_build_object('filler', repeat('x', 186)) FROM generate_series(1, {events})"
    )
}

/// Commits one event after the other while `continues` is true. Returns the median and the 99th percentile of their times, as text.
async fn produce(client: &Client, mut continues: impl FnMut() -> Result<bool>) -> Result<String> {
    let (statement, mut times) = (client.prepare(&insert(1)).await?, Vec::new());
    while continues()? {
        let began = Instant::now();
        client.execute(&statement, &[]).await?;
        times.push(began.elapsed());
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    times.sort_unstable();
    let at = |part: usize| times.get(times.len() * part / 100).copied().unwrap_or_default().as_secs_f64() * 1e3;
    Ok(format!("a producer's commit: median {:.2} ms, p99 {:.2} ms", at(50), at(99)))
}

/// Returns the most memory that a running process has used, in KiB.
fn peak_memory(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    status.split_once("VmHWM:")?.1.split_whitespace().next()?.parse().ok()
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn many_events_are_compared_in_bounded_memory() -> Result<()> {
        let wanted: Option<u64> =
            std::env::var("WALJET_VERIFY_EVENTS").ok().map(|events| events.parse()).transpose()?;
        let (events, rounds) = wanted.map_or((50_000, 1), |events| (events.next_multiple_of(BATCH), 3));
        let mut options = options(&Pair::newest()?)?;
        options.nats.jetstream = Some(JetStream { max_file_store: 32 << 30, ..JetStream::default() });
        options.postgres.durability = Durability::Durable;
        let mut rig = Rig::start(options).await?;
        rig.up().await?;
        let client = connect(&rig.postgres.url()).await?;
        for _ in 0..events / BATCH {
            client.batch_execute(&insert(BATCH)).await?;
        }
        rig.settle(LIMIT).await?;
        // Otherwise the server would do this during one of the rounds.
        client.batch_execute("VACUUM ANALYZE outbox").await?;
        client.batch_execute("CHECKPOINT").await?;

        // The test harness keeps what is printed by `println!`.
        let mut out = std::io::stderr();
        for round in 1..=rounds {
            let log = rig.config().with_file_name(format!("verify-{round}.log"));
            let (began, mut memory) = (Instant::now(), 0);
            let mut verify =
                Program::start(ProgramOptions { log, ..rig.program_options(&["verify", "--since", "24h", "--json"]) })?;
            let with = produce(&client, || {
                memory = peak_memory(verify.pid()).unwrap_or(memory);
                Ok(verify.ended()?.is_none())
            });
            let (with, took, log) = (with.await?, began.elapsed(), verify.log());
            let report: Value = serde_json::from_str(&log[log.find('{').with_context(|| log.clone())?..])?;
            ensure!(report["ok"] == true && report["rows"]["stored"].as_u64() >= Some(events), "{log}");
            writeln!(
                out,
                "round {round}, with verify: {with}; {events} events in {took:.1?} and {:.1} MiB",
                memory as f64 / 1024.0
            )?;
            ensure!((1..MAX_MEMORY).contains(&memory), "verify used {memory} KiB");
            if wanted.is_some() {
                let without = produce(&client, || Ok(began.elapsed() < took * 2)).await?;
                writeln!(out, "round {round}, without:     {without}")?;
            }
        }
        Ok(())
    }
}
