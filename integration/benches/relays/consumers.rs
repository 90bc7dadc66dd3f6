//! `./bench --consumers`: the crate `waljet-consumer` against its goals, and what the type headers cost the relay.

mod batches;
mod durable;
mod headers;
mod rows;
mod servers;
mod takeover;
mod throughput;

use anyhow::{Context, Result, bail, ensure};

use self::servers::Servers;

const USAGE: &str = "\
usage: ./bench --consumers [OPTION]...

  --only PART  throughput, takeover, rows or headers; may be given several times. batches is a part of throughput
  --rounds N   how often throughput, takeover and headers are measured; 3
  --events N   the events in the stream; 1000000, or 300000 without rows and headers. The part headers has a fifth
  --long       the part rows takes 30 minutes, and its aggregate fails for the first 10";

const PARTS: [&str; 5] = ["throughput", "batches", "takeover", "rows", "headers"];

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let (mut only, mut rounds, mut events, mut long) = (Vec::new(), 3, None, None);
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} needs a value"));
        match arg.as_str() {
            // What `cargo bench` adds.
            "--bench" => {}
            "--only" => only.push(value()?),
            "--rounds" => rounds = value()?.parse().context("--rounds needs a number")?,
            "--events" => events = Some(value()?.parse().context("--events needs a number")?),
            "--long" => long = Some(rows::LONG),
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(());
            }
            _ => bail!("{arg} is not an option\n{USAGE}"),
        }
    }
    ensure!(only.iter().all(|part| PARTS.contains(&part.as_str())), "--only needs one of {PARTS:?}");
    let [throughput, batches, takeover, rows, headers] =
        PARTS.map(|part| only.is_empty() || only.iter().any(|only| only == part));
    let events = events.unwrap_or(if rows || headers { 1_000_000 } else { 300_000 });
    ensure!(
        rounds > 0 && events > 0 && events % 5_000 == 0,
        "expected at least one round, and a multiple of 5000 events"
    );
    if throughput || batches || takeover || rows {
        eprintln!("storing {events} events");
        let servers = Servers::start(events).await?;
        if throughput || batches {
            let contestants: &[_] = if throughput { &throughput::ALL } else { &throughput::FOR_BATCHES };
            throughput::measure(&servers, contestants, rounds).await.context("measure the throughput")?;
        }
        if takeover {
            takeover::measure(&servers, rounds).await.context("measure the takeover")?;
        }
        if rows {
            rows::measure(&servers, long).await.context("count the rows")?;
        }
    }
    if headers {
        headers::measure(events / 5, rounds).await.context("measure the headers")?;
    }
    Ok(())
}

/// Prints a figure beside its goal.
pub(crate) fn goal(what: &str, found: &str, goal: &str, is_met: bool) {
    println!("{what}: {found} (goal {goal}: {})", if is_met { "met" } else { "MISSED" });
}
