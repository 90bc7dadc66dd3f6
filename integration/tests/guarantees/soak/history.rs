//! A random run in which servers go back to an earlier time, or are changed in other ways, while services keep writing.
//!
//! Each time, the relay either continues with nothing missing, or ends with exit code 4 and one command repairs the stream.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use tokio::task::JoinSet;
use waljet_integration::{confirmed, nap};
use waljet_testbed::{Pair, Rig, STREAM, connect, wait_for};

use super::bench::Bench;
use super::change::{Change, commit_events};
use super::schedule::Schedule;
use super::{LIMIT, length, pairs, printed_seed};

/// Copies are sent both within the duplicate window and after it.
const WINDOW: Duration = Duration::from_secs(2);

/// Publishes beside the relay. If the stream has gone back, it raises the sequence above the old one at once.
async fn other_publisher(client: async_nats::Client) -> Result<()> {
    let mut context = async_nats::jetstream::new(client.clone());
    context.set_timeout(Duration::from_millis(500));
    let mut highest = 0;
    loop {
        if let Ok(stream) = context.get_stream(STREAM).await {
            let last = stream.cached_info().state.last_sequence;
            for _ in last..=highest.max(last) {
                client.publish("other", "{}".into()).await?;
            }
            highest = last;
        }
        nap(50).await;
    }
}

/// Waits until the relay has confirmed new events. If it exits with a gap, runs the command that repairs it, at most `allowed` times.
/// Returns how often that happened.
async fn repaired(rig: &mut Rig, allowed: u32) -> Result<u32> {
    let (mut end, client) = (commit_events(rig).await?, connect(&rig.postgres.url()).await?);
    let (until, mut times) = (Instant::now() + LIMIT, 0);
    let mut may_be_catching_up = allowed > 0;
    while Instant::now() < until {
        if let Some(exit) = rig.relay()?.ended()? {
            let log = rig.log();
            ensure!(
                exit.code() == Some(4) && times < allowed,
                "after {times} repairs, the relay ended with {exit}:\n{log}"
            );
            let hint = log.lines().rfind(|line| line.trim_start().starts_with("hint: "));
            ensure!(hint.is_some_and(|hint| hint.contains("waljet repair --yes")), "the command is not named:\n{log}");
            let active = "SELECT FROM pg_replication_slots WHERE active";
            let free = async || Ok::<_, anyhow::Error>(client.query(active, &[]).await?.is_empty());
            wait_for("the slot to be free or gone", LIMIT, free).await?;
            rig.start_relay_with(&["run", "--catch-up"])?;
            times += 1;
        }
        let ready = rig.get("/readyz").await.is_ok_and(|answer| answer.status == 200);
        if ready && confirmed(&client).await.is_ok_and(|confirmed| confirmed >= end) {
            if !std::mem::take(&mut may_be_catching_up) {
                return Ok(times);
            }
            // A catch-up begins with a new slot at the end of the WAL. Only later events show that it is over.
            end = commit_events(rig).await?;
        }
        nap(100).await;
    }
    bail!("the relay does not get to {end}:\n{}", rig.log())
}

async fn whatever_goes_back(mode: &str, store: &str) -> Result<()> {
    for (name, pair) in pairs(mode)? {
        changed(&format!("{name} that are changed"), &pair, mode, store).await.context(name)?;
    }
    Ok(())
}

async fn changed(run: &str, pair: &Pair, mode: &str, store: &str) -> Result<()> {
    let length = length();
    let mut random = fastrand::Rng::with_seed(printed_seed(run)?);
    let mut bench = Bench::start_with(pair, mode, WINDOW, random.u64(..), &[("checkpoint.store", store)]).await?;
    // These are the modes for a stream with other publishers, and the slow ones.
    let shared = matches!(mode, "serial" | "lanes");
    // A repair may publish all events again. With fewer events, a run has time for more changes.
    bench.set_load(if shared { 15.0 } else { 60.0 }, random.u64(..)).await?;
    let mut others = JoinSet::new();
    if shared {
        bench.stream_config(|config| config.subjects = vec!["outbox.>".into(), "other".into()]).await?;
        others.spawn(other_publisher(async_nats::connect(bench.rig.nats.url()).await?));
    }
    repaired(&mut bench.rig, 0).await?;
    let mut schedule = Schedule::new(&[], Change::all());
    let (end, mut times) = (Instant::now() + length, 0);
    while Instant::now() < end {
        let Some((change, relay)) = schedule.next(&mut random) else { break };
        let what = || format!("{change:?}, relay {relay:?}");
        change.happen(relay, &mut bench, &mut random).await.with_context(what)?;
        times += repaired(&mut bench.rig, change.repairs()).await.with_context(what)?;
    }
    ensure!(others.try_join_next().is_none(), "the other publisher has failed");
    others.shutdown().await;
    bench.stop_load().await;
    repaired(&mut bench.rig, 0).await?;
    let comparison = bench.rig.compare().await?;
    println!("{}", bench.tally.report(&bench.rig.log(), &comparison));
    println!("{run}: {times} gaps were closed by `waljet run --catch-up`");
    ensure!(comparison.committed > 100, "there was hardly any load: {comparison}");
    // Beside another publisher, a new stream accepts the messages that are in flight, before the older events of the catch-up.
    let reordered = if shared { 0 } else { comparison.reordered_in_key };
    // What the database forgot stays in the stream, where consumers may have seen it.
    ensure!(
        (comparison.lost, comparison.duplicated, reordered) == (0, 0, 0),
        "the committed and the stored events differ: {comparison}\n{}",
        bench.rig.log()
    );
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn in_fast_mode_one_command_repairs_whatever_goes_back() -> Result<()> {
        whatever_goes_back("fast", "postgres").await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_chain_mode_one_command_repairs_whatever_goes_back() -> Result<()> {
        whatever_goes_back("chain", "nats").await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_serial_mode_beside_another_publisher_one_command_repairs_whatever_goes_back() -> Result<()> {
        whatever_goes_back("serial", "postgres").await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_lanes_mode_beside_another_publisher_one_command_repairs_whatever_goes_back() -> Result<()> {
        whatever_goes_back("lanes", "postgres").await
    }
}
