//! `./bench --refill`: how fast a lost stream comes back, and what an idle relay writes with and without a journal.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::time::{Instant, sleep};
use waljet_testbed::{Rig, connect};

use crate::contestant::Contestant;
use crate::workload::DRAINS;
use crate::{meter, shrink};

const USAGE: &str = "\
usage: ./bench --refill [--rounds N] [--shrink N]

  --rounds N  how often each is measured; 3
  --shrink N  divides the number of events";

const LIMIT: Duration = Duration::from_secs(600);

/// How long an idle relay is watched.
const IDLE: Duration = Duration::from_secs(20);

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let (mut backlog, mut rounds) = (DRAINS[0], 3);
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} wants a value"));
        match arg.as_str() {
            "--bench" => {}
            "--rounds" => rounds = value()?.parse().context("--rounds wants a number")?,
            "--shrink" => backlog = backlog.shrunk(shrink(&value()?)?),
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(());
            }
            _ => bail!("{arg} is no option\n{USAGE}"),
        }
    }
    for _ in 0..rounds {
        let mut rig = Contestant::Waljet("fast").rig().await?;
        backlog.write(&connect(&rig.postgres.url()).await?).await?;
        let (drained, _) = store(&mut rig, backlog.events).await?;
        rig.nats.kill().await?;
        std::fs::remove_dir_all(rig.nats.store_dir().join("jetstream"))?;
        rig.nats.start_again().await?;
        rig.init().await?;
        let (refilled, memory) = store(&mut rig, backlog.events).await?;
        ensure!(rig.stored().await? == u64::from(backlog.events), "the stream is not refilled:\n{}", rig.log());
        let (events, share) = (backlog.events, refilled / drained);
        println!("{events} events: backlog {drained:.0}/s; refill {refilled:.0}/s ({share:.2}), in {memory:.0} MiB");
    }
    for contestant in [Contestant::Waljet("fast"), Contestant::WithoutJournal] {
        println!(
            "{}, idle for {IDLE:?}: {} transactions that write",
            contestant.name(),
            idle_writes(contestant).await?
        );
    }
    Ok(())
}

/// Runs a relay until the stream has all events. Returns the events in a second, and the relay's most memory in MiB.
pub(crate) async fn store(rig: &mut Rig, events: u32) -> Result<(f64, f64)> {
    let start = Instant::now();
    rig.start_relay_with(&["run", "--catch-up"])?;
    while rig.stored().await? < events.into() && start.elapsed() < LIMIT {
        sleep(Duration::from_millis(20)).await;
    }
    let figures = (f64::from(events) / start.elapsed().as_secs_f64(), meter::peak_memory(rig.relay()?.pid())?);
    rig.settle(LIMIT).await?;
    rig.relay()?.terminate(LIMIT)?;
    Ok(figures)
}

/// Counts the transactions that write while a relay has nothing to do.
async fn idle_writes(contestant: Contestant) -> Result<i64> {
    let mut rig = contestant.rig().await?;
    rig.start_relay()?;
    waljet_integration::insert(&rig, 1..=10).await?;
    rig.settle(LIMIT).await?;
    sleep(IDLE / 4).await;
    let client = connect(&rig.postgres.url()).await?;
    let next = "SELECT pg_snapshot_xmax(pg_current_snapshot())::text::bigint";
    let before: i64 = client.query_one(next, &[]).await?.try_get(0)?;
    sleep(IDLE).await;
    Ok(client.query_one(next, &[]).await?.try_get::<_, i64>(0)? - before)
}
