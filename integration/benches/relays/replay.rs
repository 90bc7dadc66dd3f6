//! `./bench --replay`: how fast events are replayed from the journal, by turns with their backlog.

use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use tokio::time::{Instant, sleep};
use waljet_integration::{until_true, wal_end};
use waljet_testbed::{Program, ProgramOptions, Rig, connect};

use crate::contestant::Contestant;
use crate::refill::store;
use crate::workload::DRAINS;
use crate::{meter, shrink};

const USAGE: &str = "\
usage: ./bench --replay [--rounds N] [--shrink N]

  --rounds N  how often each is measured; 3
  --shrink N  divides the number of events";

const LIMIT: Duration = Duration::from_secs(600);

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
        let mut rig = Contestant::Waljet("auto").rig().await?;
        let (client, lsn) = (connect(&rig.postgres.url()).await?, wal_end(&rig).await?);
        backlog.write(&client).await?;
        // Otherwise, the server would do this by itself during one of the two measurements.
        for statement in ["VACUUM ANALYZE outbox", "CHECKPOINT"] {
            client.batch_execute(statement).await?;
        }
        let (drained, _) = store(&mut rig, backlog.events).await?;
        rig.start_relay()?;
        rig.ready().await?;
        // Beside a busy relay, a replay of any size first waits for the next checkpoint.
        until_true(&rig, "SELECT confirmed_flush_lsn >= pg_current_wal_lsn() FROM pg_replication_slots").await?;
        let (replayed, memory) = replay(&rig, &lsn, backlog.events).await?;
        let (events, share) = (backlog.events, replayed / drained);
        println!("{events} events: backlog {drained:.0}/s; replay {replayed:.0}/s ({share:.2}), in {memory:.0} MiB");
    }
    Ok(())
}

/// Times the whole command, with its search and its count. Returns the events in a second, and its most memory in MiB.
async fn replay(rig: &Rig, lsn: &str, events: u32) -> Result<(f64, f64)> {
    let options = rig.program_options(&["replay", "--from", "journal", "--from-lsn", lsn, "--yes"]);
    let (start, mut memory) = (Instant::now(), 0.0);
    let mut program = Program::start(ProgramOptions { log: options.dir.join("replay.log"), ..options })?;
    while program.ended()?.is_none() {
        ensure!(start.elapsed() < LIMIT, "the replay does not end:\n{}", program.log());
        memory = meter::peak_memory(program.pid()).unwrap_or(memory);
        sleep(Duration::from_millis(20)).await;
    }
    let rate = f64::from(events) / start.elapsed().as_secs_f64();
    let is_whole = program.wait(LIMIT)?.success() && rig.stored().await? == 2 * u64::from(events);
    ensure!(is_whole, "not each event has one copy:\n{}", program.log());
    Ok((rate, memory))
}
