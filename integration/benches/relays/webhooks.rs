//! `./bench --webhooks`: `waljet deliver` beside wrk, and its memory and delays. The endpoints run in this process.

mod endpoint;
mod latency;
mod memory;
mod setup;
mod throughput;

use anyhow::{Context, Result, bail, ensure};

use self::setup::Setup;
use self::throughput::Case;
use crate::plot;

const USAGE: &str = "\
usage: ./bench --webhooks [OPTION]...

  --only PART  throughput, memory, large, latency or takeover; may be given several times
  --rounds N   how often throughput is measured; 3
  --plot FILE  write a picture of the throughput (SVG) there

It needs Linux and `openssl`. For WALJET_OTHER_BUILD, see ./bench --help";

const PARTS: [&str; 5] = ["throughput", "memory", "large", "latency", "takeover"];

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let (mut only, mut rounds, mut picture) = (Vec::new(), 3, None);
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} needs a value"));
        match arg.as_str() {
            // What `cargo bench` adds.
            "--bench" => {}
            "--only" => only.push(value()?),
            "--rounds" => rounds = value()?.parse().context("--rounds needs a number")?,
            "--plot" => picture = Some(value()?),
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(());
            }
            _ => bail!("{arg} is not an option\n{USAGE}"),
        }
    }
    ensure!(rounds > 0 && only.iter().all(|part| PARTS.contains(&part.as_str())), "{USAGE}");
    let mut rows = Vec::new();
    for part in PARTS.into_iter().filter(|part| only.is_empty() || only.iter().any(|only| only == part)) {
        eprintln!("{part}");
        let setup = Setup::start().await?;
        match part {
            "throughput" => beside_wrk(&setup, rounds, picture.as_deref()).await.context(part)?,
            "memory" => rows.push(memory::measure(&setup).await.context(part)?),
            "large" => rows.push(throughput::memory_with_large_messages(&setup).await.context(part)?),
            "latency" => rows.push(latency::from_commit(&setup).await.context(part)?),
            _ => rows.push(latency::of_takeover(&setup).await.context(part)?),
        }
    }
    if !rows.is_empty() {
        println!("\n| single runs | |\n| --- | --- |");
    }
    for (what, found) in rows {
        println!("| {what} | {found} |");
    }
    Ok(())
}

async fn beside_wrk(setup: &Setup, rounds: usize, picture: Option<&str>) -> Result<()> {
    let runs = throughput::measure(setup, rounds).await?;
    runs.print();
    let Some(path) = picture else { return Ok(()) };
    let bars = runs.rates().map(|(case, rate)| (case.name(), if case == Case::Wrk { "limit" } else { "ours" }, rate));
    let title = "1,000 targets with TLS that answer after 100 ms: requests per second".to_owned();
    let svg = plot::bars("Webhooks per second versus wrk", vec![(title, bars.collect())]);
    std::fs::write(path, svg).with_context(|| format!("write {path}"))
}
