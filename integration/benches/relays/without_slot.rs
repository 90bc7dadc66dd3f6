//! `./bench --poll`: waljet with `postgres.source = "poll"`, alternately with the poller that marks rows.

mod load;

use std::time::Duration;

use anyhow::{Context, Result, bail};
use waljet_testbed::{Rig, connect};

use crate::contestant::Contestant;
use crate::report::Spread;
use crate::workload::{Backlog, DRAINS};
use crate::{drain, is_asked, meter};

const USAGE: &str = "\
usage: ./bench --poll [--long] [--rounds N] [--only PART]...

  --long       whole backlogs, and a transaction that is really open for 30 minutes
  --rounds N   how often backlogs and the steady load are measured; 3
  --only PART  backlog, steady, idle or open; may be given several times";

const BOTH: [Contestant; 2] = [Contestant::PollingWaljet, Contestant::Polling];

/// The length of one steady load, in seconds.
const STEADY: u32 = 5;
/// How long an idle relay slows down, and how long it is watched then.
const SETTLED: Duration = Duration::from_secs(10);
const IDLE: Duration = Duration::from_secs(30);

/// The dead row versions of 30 minutes with 40 rounds a second, a checkpoint each second and a renewal every 3 seconds.
const HALF_AN_HOUR: &str = "
    INSERT INTO waljet.round SELECT slot, '0/0'::pg_lsn + n, now(), snapshot, '16384:25' FROM waljet.checkpoint, generate_series(1, 72000) n;
    DELETE FROM waljet.round WHERE lsn <= '0/0'::pg_lsn + 72000;
    DO $$ BEGIN FOR n IN 1..2400 LOOP UPDATE waljet.checkpoint SET updated_at = updated_at; END LOOP; END $$";

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let (mut long, mut rounds, mut only) = (false, 3, Vec::new());
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} wants a value"));
        match arg.as_str() {
            "--bench" => {}
            "--long" => long = true,
            "--rounds" => rounds = value()?.parse().context("--rounds wants a number")?,
            "--only" => only.push(value()?),
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(());
            }
            _ => bail!("{arg} is no option\n{USAGE}"),
        }
    }
    for whole in DRAINS.iter().take(2).filter(|_| is_asked(&only, "backlog")) {
        backlog(&whole.shrunk(if long { 1 } else { whole.events / 100_000 }), rounds).await?;
    }
    if is_asked(&only, "steady") {
        steady(rounds).await?;
    }
    if is_asked(&only, "idle") {
        Box::pin(idle()).await?;
    }
    if is_asked(&only, "open") {
        open_transaction(long.then_some(30 * 60)).await?;
    }
    Ok(())
}

fn spread<T>(runs: &[T], digits: usize, value: impl Fn(&T) -> f64) -> String {
    let Spread { median, least, most } = Spread::of(runs.iter().map(value));
    format!("{median:.digits$} ({least:.digits$} to {most:.digits$})")
}

async fn backlog(backlog: &Backlog, rounds: usize) -> Result<()> {
    let mut runs = Vec::new();
    for _ in 0..rounds {
        runs.push([drain::measure(BOTH[0], backlog).await?, drain::measure(BOTH[1], backlog).await?]);
    }
    let events = f64::from(backlog.events);
    println!(
        "{events} events in {}: {} times as fast",
        backlog.name,
        spread(&runs, 2, |[own, other]| other.seconds / own.seconds)
    );
    for (at, contestant) in BOTH.iter().enumerate() {
        println!(
            "  {}: {} events/s, PostgreSQL {} µs per event, memory {} MiB",
            contestant.name(),
            spread(&runs, 0, |run| events / run[at].seconds),
            spread(&runs, 1, |run| run[at].postgres.total() * 1e6 / events),
            spread(&runs, 0, |run| run[at].memory),
        );
    }
    Ok(())
}

async fn steady(rounds: usize) -> Result<()> {
    let plain = load::produce(&Contestant::Walsender.rig().await?, STEADY).await?;
    let mut runs = [Vec::new(), Vec::new()];
    for _ in 0..rounds {
        for (contestant, runs) in BOTH.iter().zip(&mut runs) {
            let rig = contestant.rig().await?;
            let _program = contestant.start(&rig, None).await?;
            runs.push(load::measure(&rig, STEADY).await?);
        }
    }
    println!("1,000 events/s; WAL beyond the {plain:.0} bytes per event of a plain table without a relay");
    for (contestant, runs) in BOTH.iter().zip(&runs) {
        let (half, most) = (spread(runs, 1, |run| run.half), spread(runs, 1, |run| run.most));
        println!(
            "  {}: p50 {half} ms, p99 {most} ms, WAL {} bytes",
            contestant.name(),
            spread(runs, 0, |run| run.wal - plain)
        );
    }
    Ok(())
}

/// Both are watched at the same time, since they hardly run.
async fn idle() -> Result<()> {
    let watch = async |contestant: Contestant| {
        let rig = contestant.rig().await?;
        let program = contestant.start(&rig, None).await?;
        tokio::time::sleep(SETTLED).await;
        let sessions = sessions(&rig).await?;
        let ran = || {
            anyhow::Ok([meter::ran(program.pid())?, sessions.iter().map(|pid| meter::ran(*pid)).sum::<Result<f64>>()?])
        };
        let before = ran()?;
        tokio::time::sleep(IDLE).await;
        let after = ran()?;
        let [relay, server] = [0, 1].map(|at| (after[at] - before[at]) / IDLE.as_secs_f64() * 100.0);
        println!("idle, {}: {relay:.2} % of a core, and {server:.2} % in its sessions", contestant.name());
        anyhow::Ok(())
    };
    tokio::try_join!(watch(BOTH[0]), watch(BOTH[1])).map(drop)
}

async fn sessions(rig: &Rig) -> Result<Vec<u32>> {
    let sql = "SELECT pid::oid FROM pg_stat_activity WHERE backend_type = 'client backend' AND pid <> pg_backend_pid()";
    Ok(connect(&rig.postgres.url()).await?.query(sql, &[]).await?.iter().map(|row| row.get(0)).collect())
}

/// Measures before and after a transaction was open under load for these seconds. Without them, only its dead rows are made.
async fn open_transaction(seconds: Option<u32>) -> Result<()> {
    let rig = BOTH[0].rig().await?;
    let _program = BOTH[0].start(&rig, None).await?;
    let before = load::measure(&rig, STEADY).await?;
    let open = connect(&rig.postgres.url()).await?;
    open.batch_execute(&format!("BEGIN; {}", load::INSERT)).await?;
    match seconds {
        Some(seconds) => drop(load::produce(&rig, seconds).await?),
        None => connect(&rig.postgres.url()).await?.batch_execute(HALF_AN_HOUR).await?,
    }
    let after = load::measure(&rig, STEADY).await?;
    open.batch_execute("COMMIT").await?;
    rig.settle(IDLE).await?;
    let how = if seconds.is_some() { "after 30 minutes" } else { "with the dead rows of 30 minutes" };
    println!("open transaction: p50 {:.1} ms before it, {:.1} ms {how}", before.half, after.half);
    Ok(())
}
