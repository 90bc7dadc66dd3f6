//! A random run in which a server goes back to an earlier time, or the stream is recreated, while services keep writing.
//!
//! Each time, the relay either continues with nothing missing, or ends with exit code 4 and one command repairs the stream.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use async_nats::jetstream;
use waljet_integration::{
    confirmed, keep_database, keep_streams, nap, pause, slot_free, take_database_back, take_streams_back,
};
use waljet_testbed::{Rig, STREAM, connect, wait_for};

use super::bench::Bench;
use super::schedule::Schedule;
use super::{LIMIT, length, printed_seed, say, soak_lock};

/// Copies are sent both within the duplicate window and after it.
const WINDOW: Duration = Duration::from_secs(2);

/// What goes back, and whether the relay dies before and another one finds it.
#[derive(Debug, Clone, Copy)]
enum Fault {
    Database { seen: bool },
    Streams { seen: bool },
    StreamAnew { seen: bool },
}

use Fault::{Database, StreamAnew, Streams};

impl Fault {
    fn all() -> Vec<Self> {
        [true, false].into_iter().flat_map(|seen| [Database { seen }, Streams { seen }, StreamAnew { seen }]).collect()
    }

    fn name(self) -> &'static str {
        match self {
            Database { .. } => "database taken back",
            Streams { .. } => "broker taken back",
            StreamAnew { .. } => "stream recreated",
        }
    }

    async fn happen(self, bench: &mut Bench, random: &mut fastrand::Rng) -> Result<()> {
        bench.tally.count(self.name());
        let kept = match self {
            Database { .. } => Some(keep_database(&bench.rig).await?),
            Streams { .. } => Some(keep_streams(&bench.rig).await?),
            StreamAnew { .. } => None,
        };
        // What is stored from here on is what one of them forgets.
        let before = bench.rig.stored().await?;
        let rig = &bench.rig;
        let more = async || Ok::<_, anyhow::Error>(rig.stored().await? > before + 20);
        wait_for("events that will be forgotten", LIMIT, more).await.with_context(|| rig.log())?;
        let (Database { seen } | Streams { seen } | StreamAnew { seen }) = self;
        if !seen {
            bench.kill_relay().await?;
        }
        match (self, kept) {
            (Database { .. }, Some(kept)) => take_database_back(&bench.rig, &kept).await?,
            (_, Some(kept)) => take_streams_back(&bench.rig, &kept).await?,
            (_, None) => recreate(&bench.rig).await?,
        }
        pause(random, 1_000).await;
        if seen { Ok(()) } else { bench.rig.relay()?.start_again() }
    }
}

async fn recreate(rig: &Rig) -> Result<()> {
    let context = jetstream::new(async_nats::connect(rig.nats.url()).await?);
    let config = context.get_stream(STREAM).await?.cached_info().config.clone();
    context.delete_stream(STREAM).await?;
    context.create_stream(config).await?;
    Ok(())
}

/// Waits until the relay has confirmed all that is committed by now. If it exits with a gap, runs the command that repairs it. Returns how
/// often that happened.
async fn repaired(rig: &mut Rig) -> Result<u32> {
    let client = connect(&rig.postgres.url()).await?;
    let end: i64 = client.query_one("SELECT (pg_current_wal_lsn() - '0/0')::bigint", &[]).await?.try_get(0)?;
    let (until, mut times) = (Instant::now() + LIMIT, 0);
    while Instant::now() < until {
        if let Some(exit) = rig.relay()?.ended()? {
            ensure!(exit.code() == Some(4), "the relay ended with {exit}:\n{}", rig.log());
            slot_free(rig).await?;
            rig.start_relay_with(&["run", "--catch-up"])?;
            times += 1;
        }
        if rig.ready().await.is_ok() && confirmed(&client).await.is_ok_and(|confirmed| confirmed >= end) {
            return Ok(times);
        }
        nap(100).await;
    }
    bail!("the relay does not get to {end}:\n{}", rig.log())
}

async fn whatever_goes_back(mode: &str, store: &str) -> Result<()> {
    let (length, soak) = length();
    let _lock = soak_lock(soak).await;
    let run = format!("{mode}, back to an earlier time");
    let mut random = fastrand::Rng::with_seed(printed_seed(&run)?);
    let mut bench = Bench::start_with(mode, WINDOW, random.u64(..), &[("checkpoint.store", store)]).await?;
    let mut schedule = Schedule::new(&[], Fault::all());
    let (end, mut times) = (Instant::now() + length, 0);
    while Instant::now() < end {
        let Some(fault) = schedule.next(&mut random) else { break };
        fault.happen(&mut bench, &mut random).await.with_context(|| format!("{fault:?}"))?;
        times += repaired(&mut bench.rig).await.with_context(|| format!("{fault:?}"))?;
    }
    bench.stop_load().await;
    times += repaired(&mut bench.rig).await?;
    let comparison = bench.rig.compare().await?;
    say(&bench.tally.report(&bench.rig.log(), &comparison));
    say(&format!("{run}: {times} gaps were closed by `waljet run --catch-up`"));
    ensure!(comparison.committed > 100, "there was hardly any load: {comparison}");
    // What the database forgot stays in the stream, where consumers may have seen it.
    ensure!(
        (comparison.lost, comparison.duplicated) == (0, 0),
        "the committed and the stored events differ: {comparison}\n{}",
        bench.rig.log()
    );
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn in_fast_mode_one_command_repairs_whatever_goes_back() -> Result<()> {
    whatever_goes_back("fast", "postgres").await
}

#[tokio::test(flavor = "multi_thread")]
async fn in_chain_mode_one_command_repairs_whatever_goes_back() -> Result<()> {
    whatever_goes_back("chain", "nats").await
}
