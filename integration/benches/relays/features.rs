//! `./bench --features`: every path that moves or reads events, as a share of the live relay's rate, at two sizes.

mod cases;
mod site;
mod work;

use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};

use self::cases::{CASES, Case};
use self::site::{Measured, Site};
use crate::{is_asked, shrink};

const USAGE: &str = "\
usage: ./bench --features [--quick] [--rounds N] [--shrink N] [--only PART]...

  --quick      a tenth of the events, and at most a minute for each measurement instead of ten
  --rounds N   how often each is measured; 1
  --shrink N   divides the numbers of events, which are 200,000 and two million
  --only PART  only paths with this in their names; may be given several times

A share is the number of events that a path moves or searches in a second, divided by that of the first row.
The growth is the time for the large size, divided by that for the small one, which has a tenth of the events.";

const SIZES: [u32; 2] = [200_000, 2_000_000];

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let (mut by, mut rounds, mut limit, mut only) = (1, 1_usize, Duration::from_secs(600), Vec::new());
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} wants a value"));
        match arg.as_str() {
            "--bench" => {}
            "--quick" => (by, limit) = (10, Duration::from_secs(60)),
            "--rounds" => rounds = value()?.parse().context("--rounds wants a number")?,
            "--shrink" => by = shrink(&value()?)?,
            "--only" => only.push(value()?),
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(());
            }
            _ => bail!("{arg} is no option\n{USAGE}"),
        }
    }
    println!("| path | events | seconds | share | MiB | events | seconds | share | MiB | growth |");
    println!("| --- |{}", " ---: |".repeat(9));
    let (mut live, mut failed) = ([None; 2], Vec::new());
    for (index, case) in CASES.iter().enumerate().filter(|(index, case)| *index == 0 || is_asked(&only, case.name)) {
        let (mut cells, mut times) = (vec![case.name.to_owned()], Vec::new());
        for (size, live) in SIZES.into_iter().zip(&mut live) {
            let events = (size / by / case.divisor).max(10);
            match median(case, events, rounds, limit).await {
                Ok(Measured { seconds, memory }) => {
                    let rate = f64::from(events) / seconds;
                    let share = rate / *live.get_or_insert(rate);
                    let memory = memory.map_or_else(String::new, |memory| format!("{memory:.0}"));
                    cells.push(format!("{events} | {seconds:.3} | {share:.3} | {memory}"));
                    times.push(seconds);
                }
                Err(error) if index == 0 => return Err(error.context("measure the live relay")),
                // One slow or broken path must not cost the figures of the others.
                Err(error) => {
                    eprintln!("{}, {events} events: {error:#}", case.name);
                    cells.push(format!("{events} | failed | |"));
                    failed.push(case.name);
                }
            }
        }
        cells.push(if let [small, large] = times[..] { format!("{:.1}", large / small) } else { String::new() });
        println!("| {} |", cells.join(" | "));
    }
    if is_asked(&only, "workers") && !libraries(by, live)? {
        failed.push("workers");
    }
    failed.dedup();
    ensure!(failed.is_empty(), "these paths failed or took too long: {}", failed.join("; "));
    Ok(())
}

/// Adds the rows for one adapter of each library, and returns whether all of them were measured.
fn libraries(by: u32, live: [Option<f64>; 2]) -> Result<bool> {
    let mut command = Command::new(concat!(env!("CARGO_MANIFEST_DIR"), "/../clients/bench/run"));
    command.args(["--only", "inputs", "--contestant", "^(go-pgx|psycopg|pg|tokio-postgres)$"]);
    command.args(["--shrink", &by.to_string(), "--live"]).args(live.iter().flatten().map(f64::to_string));
    Ok(command.status().context("run clients/bench/run")?.success())
}

/// Measures a case on new servers for each round, and returns the round with the median time.
async fn median(case: &Case, events: u32, rounds: usize, limit: Duration) -> Result<Measured> {
    let mut all = Vec::new();
    for _ in 0..rounds.max(1) {
        let mut site = Box::pin(Site::start(case.shape, events, limit)).await?;
        all.push(Box::pin(case.work.measure(&mut site)).await?);
    }
    all.sort_by(|one, other| one.seconds.total_cmp(&other.seconds));
    Ok(all[all.len() / 2])
}
