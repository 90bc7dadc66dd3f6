//! The same faults for waljet and Debezium Server, with a count of what each fault does to the events.
//!
//! Each trial has its own servers, and a service that commits and rolls back before, during and after the fault. Then the stream is
//! compared with the outbox table, which keeps all rows.

mod fault;
mod trial;

use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use waljet_testbed::Comparison;

use self::fault::{FAULTS, Fault};
use self::trial::{RELAYS, Relay, Trial};
use crate::is_asked;

const USAGE: &str = "\
usage: ./bench --faults [OPTION]...

  --rounds N         how often each fault happens to each contestant; 1
  --only PART        only faults with this in their names, such as vanished; may be given several times
  --contestant PART  only such contestants: defaults, catch-up, Debezium
  --logs FOLDER      keep the contestants' logs there

It fails if waljet has lost, doubled or reordered an event at the end of a trial.";

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let (mut rounds, mut only, mut contestants, mut logs) = (1_u32, Vec::new(), Vec::new(), None);
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} wants a value"));
        match arg.as_str() {
            "--bench" => {}
            "--rounds" => rounds = value()?.parse().context("--rounds wants a number")?,
            "--only" => only.push(value()?),
            "--contestant" => contestants.push(value()?),
            "--logs" => logs = Some(PathBuf::from(value()?)),
            "--help" | "-h" => {
                println!("{USAGE}");
                return Ok(());
            }
            _ => bail!("{arg} is no option\n{USAGE}"),
        }
    }
    let mut wrong = 0;
    for (name, fault) in FAULTS.into_iter().filter(|(name, _)| is_asked(&only, name)) {
        println!("\n{name:36} committed  missing  doubled  reordered  exits  needs a person");
        for round in 1..=rounds {
            for (who, relay) in RELAYS.into_iter().filter(|(who, _)| is_asked(&contestants, who)) {
                let mut trial = Box::pin(fault.prepare(relay)).await?;
                let counts = Box::pin(count(&mut trial, fault, who)).await;
                if let Some(folder) = &logs {
                    std::fs::create_dir_all(folder)?;
                    std::fs::write(folder.join(format!("{name}, {who}, {round}.log")), trial.program.log())?;
                }
                let counts = counts.with_context(|| format!("{name}, {who}:\n{}", trial.program.log()))?;
                wrong += u32::from(relay != Relay::Debezium && counts.check_by_key().is_err());
            }
        }
    }
    ensure!(wrong == 0, "waljet's stream differs from the table in {wrong} trials");
    Ok(())
}

/// Prints what the relay achieves with its supervisor alone, and, if events are missing then, with a person. Returns the last counts.
async fn count(trial: &mut Trial, fault: Fault, who: &str) -> Result<Comparison> {
    let service = trial.start_service().await?;
    trial.supervise_for(3).await?;
    ensure!(trial.catches_up().await?, "it publishes nothing even before the fault");
    let began = Instant::now();
    fault.inject(trial).await?;
    // The recovery has to work under load, too.
    let has_recovered = trial.catches_up().await?;
    let pause = began.elapsed();
    trial.supervise_for(1).await?;
    service.stop().await;
    let publishes = has_recovered && trial.catches_up().await?;

    let counts = trial.compare().await?;
    let need = match (publishes, counts.lost) {
        (true, 0) => None,
        (true, _) => Some("yes: it continues without these events"),
        (false, _) => Some("yes: it has stopped"),
    };
    print_row(who, &counts, trial.exits, need.unwrap_or("no"));
    if fault == Fault::VanishedMachine && has_recovered {
        println!("    the replacement has stored a new event {:.1} s after the loss", pause.as_secs_f64());
    }
    if need.is_none() {
        return Ok(counts);
    }
    let action = trial.repair().await?;
    let need = if trial.catches_up().await? { "no" } else { "yes: it has stopped" };
    let counts = trial.compare().await?;
    print_row(&format!("  after {action}"), &counts, trial.exits, need);
    Ok(counts)
}

/// The order is that of each aggregate, because only waljet's messages have the position of their commit.
fn print_row(who: &str, counts: &Comparison, exits: u32, need: &str) {
    let Comparison { committed, lost, duplicated, reordered_in_key, unexpected, .. } = counts;
    println!("  {who:34} {committed:9} {lost:8} {duplicated:8} {reordered_in_key:10} {exits:6}  {need}");
    if *unexpected > 0 {
        println!("    {unexpected} messages belong to no committed event");
    }
}
