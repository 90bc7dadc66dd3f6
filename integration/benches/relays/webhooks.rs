//! `./bench --webhooks`: `waljet deliver` against its goals. The receiver runs in this process.

mod latency;
mod memory;
mod plain;
mod setup;
mod throughput;

use anyhow::{Context, Result, bail, ensure};

const USAGE: &str = "\
usage: ./bench --webhooks [OPTION]...

  --only PART  throughput, silent, memory, latency or takeover; may be given several times
  --rounds N   how often throughput, silent and takeover are measured; 3";

const PARTS: [&str; 5] = ["throughput", "silent", "memory", "latency", "takeover"];

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let (mut only, mut rounds) = (Vec::new(), 3);
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} needs a value"));
        match arg.as_str() {
            // What `cargo bench` adds.
            "--bench" => {}
            "--only" => only.push(value()?),
            "--rounds" => rounds = value()?.parse().context("--rounds needs a number")?,
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(());
            }
            _ => bail!("{arg} is not an option\n{USAGE}"),
        }
    }
    ensure!(rounds > 0 && only.iter().all(|part| PARTS.contains(&part.as_str())), "{USAGE}");
    for part in PARTS.into_iter().filter(|part| only.is_empty() || only.iter().any(|only| only == part)) {
        eprintln!("{part}");
        let setup = setup::Setup::start().await?;
        let measured = match part {
            "throughput" => throughput::beside_plain_client(&setup, rounds).await,
            "silent" => throughput::beside_silent_targets(&setup, rounds).await,
            "memory" => memory::measure(&setup).await,
            "latency" => latency::from_commit(&setup).await,
            _ => latency::of_takeover(&setup, rounds).await,
        };
        measured.context(part)?;
    }
    Ok(())
}
