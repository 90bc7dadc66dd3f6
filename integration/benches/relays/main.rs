//! Waljet beside what a team would use instead, and beside what the two servers can do alone.
//!
//! ```text
//! ./bench [--quick] [--rounds N] [--workload PART]... [--contestant PART]... [--json FILE] [--plot FILE]
//! ./bench --as-run [--quick] [--rounds N] [--workload PART]... [--setting PART]... [--contestant PART]...
//! ./bench --consumers [--long] [--rounds N] [--events N] [--only PART]...
//! ```
//!
//! Each run has private servers with durable settings, a backlog or a steady load, and one contestant between them, which is a
//! process of its own. The contestants take turns, so that a busy minute of the machine hits all of them.

#![allow(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "the figures go to standard output, progress to standard error"
)]

#[cfg(target_os = "linux")]
mod as_run;
mod connect;
mod consumers;
mod contestant;
mod debezium;
mod drain;
mod faults;
mod features;
mod jetstream;
mod latency;
mod meter;
mod migration;
mod plot;
mod polling;
mod report;
mod routine;
mod straightforward;
mod tenants;
mod timers;
mod warm;
mod webhooks;
mod without_slot;
mod workload;

use std::path::PathBuf;

use anyhow::{Context, Result, bail};

use crate::contestant::Contestant;
use crate::report::Report;

const USAGE: &str = "\
usage: ./bench [OPTION]...
       ./bench --as-run [OPTION]...      with TLS, network delay and three replicas, on Linux; see --as-run --help
       ./bench --debezium [OPTION]...    rate and latency beside Debezium Server, after a warm-up; see --debezium --help
       ./bench --faults [OPTION]...      the same faults for waljet and Debezium; see --faults --help
       ./bench --consumers [OPTION]...   the crate waljet-consumer; see --consumers --help
       ./bench --webhooks [OPTION]...    waljet deliver; see --webhooks --help
       ./bench --poll [OPTION]...        the source without a slot; see --poll --help
       ./bench --timers [OPTION]...      events for later; see --timers --help
       ./bench --migration [OPTION]...   the wait of events around a large UPDATE of another table; see --migration --help
       ./bench --features [OPTION]...    repairs, replays and all other paths, beside the live rate; see --features --help
       ./bench --tenants [OPTION]...     1,000 tables that match a pattern, beside one table; see --tenants --help
       ./bench --routine [OPTION]...     the wait of other tables' events during routine work; see --routine --help

  --quick            a tenth of the events, and one round: some minutes instead of an hour
  --rounds N         how often each is measured; 3
  --shrink N         divides the number of events, and the time for which an idle relay is watched
  --workload PART    only workloads with this in their names; may be given several times
  --contestant PART  only contestants with this in their names; may be given several times
  --json FILE        write each run's figures there
  --plot FILE        write a picture (SVG) there

WALJET_DEBEZIUM_SETTINGS='source.KEY=VALUE -JAVA_OPTION ...' overrides settings of Debezium Server
WALJET_OTHER_BUILD=PROGRAM, another build of waljet, lets that take part, to compare it with this one";

/// What is to be measured.
#[derive(Debug)]
struct Options {
    rounds: usize,
    /// Divides the size of every workload.
    shrink: u32,
    /// Parts of names; none is all of them.
    workloads: Vec<String>,
    contestants: Vec<String>,
    json: Option<PathBuf>,
    plot: Option<PathBuf>,
}

/// Whether a name has one of these parts, or there are none.
fn is_asked(parts: &[String], name: &str) -> bool {
    parts.is_empty() || parts.iter().any(|part| name.contains(part))
}

/// Reads the value of `--shrink`.
fn shrink(value: &str) -> Result<u32> {
    value.parse().ok().filter(|by| (1..=1000).contains(by)).context("--shrink wants a number from 1 to 1000")
}

impl Options {
    fn parse(mut args: impl Iterator<Item = String>) -> Result<Self> {
        let mut options =
            Self { rounds: 3, shrink: 1, workloads: Vec::new(), contestants: Vec::new(), json: None, plot: None };
        while let Some(arg) = args.next() {
            let mut value = || args.next().with_context(|| format!("{arg} wants a value"));
            match arg.as_str() {
                // What `cargo bench` adds.
                "--bench" => {}
                "--quick" => (options.rounds, options.shrink) = (1, 10),
                "--rounds" => options.rounds = value()?.parse().context("--rounds wants a number")?,
                "--shrink" => options.shrink = shrink(&value()?)?,
                "--workload" => options.workloads.push(value()?),
                "--contestant" => options.contestants.push(value()?),
                "--json" => options.json = Some(value()?.into()),
                "--plot" => options.plot = Some(value()?.into()),
                _ => bail!("{arg} is no option\n{USAGE}"),
            }
        }
        Ok(options)
    }
}

#[tokio::main]
async fn main() -> Result<()> {
    let mut args = std::env::args().skip(1).peekable();
    if args.next_if_eq("contestant").is_some() {
        return contestant::run(&args.collect::<Vec<_>>()).await;
    }
    if args.next_if_eq("--webhooks").is_some() {
        return Box::pin(webhooks::run(args)).await;
    }
    #[cfg(target_os = "linux")]
    if args.next_if_eq("--as-run").is_some() {
        return Box::pin(as_run::run(args)).await;
    }
    if args.next_if_eq("--consumers").is_some() {
        return Box::pin(consumers::run(args)).await;
    }
    if args.next_if_eq("--debezium").is_some() {
        return Box::pin(warm::run(args)).await;
    }
    if args.next_if_eq("--faults").is_some() {
        return Box::pin(faults::run(args)).await;
    }
    if args.next_if_eq("--poll").is_some() {
        return Box::pin(without_slot::run(args)).await;
    }
    if args.next_if_eq("--timers").is_some() {
        return Box::pin(timers::run(args)).await;
    }
    if args.next_if_eq("--migration").is_some() {
        return Box::pin(migration::run(args)).await;
    }
    if args.next_if_eq("--features").is_some() {
        return Box::pin(features::run(args)).await;
    }
    if args.next_if_eq("--tenants").is_some() {
        return Box::pin(tenants::run(args)).await;
    }
    if args.next_if_eq("--routine").is_some() {
        return Box::pin(routine::run(args)).await;
    }
    if args.peek().is_some_and(|arg| matches!(arg.as_str(), "--help" | "-h")) {
        println!("{USAGE}");
        return Ok(());
    }
    let options = Options::parse(args)?;
    let mut report = Report::default();
    for workload in workload::DRAINS.iter().filter(|workload| is_asked(&options.workloads, workload.name)) {
        let workload = workload.shrunk(options.shrink);
        for round in 1..=options.rounds {
            for contestant in Contestant::all().filter(|one| is_asked(&options.contestants, one.name())) {
                eprintln!("{}, round {round}: {}", workload.name, contestant.name());
                let drained = drain::measure(contestant, &workload.shrunk(contestant.share())).await;
                report.drained(
                    workload.name,
                    contestant,
                    drained.with_context(|| format!("measure {}", contestant.name()))?,
                );
            }
        }
    }
    for steady in workload::STEADY.iter().filter(|steady| is_asked(&options.workloads, steady.name)) {
        for round in 1..=options.rounds {
            for contestant in Contestant::relays().filter(|one| is_asked(&options.contestants, one.name())) {
                eprintln!("{}, round {round}: {}", steady.name, contestant.name());
                let seen = latency::measure(contestant, steady, options.shrink).await;
                report.steady(steady.name, contestant, seen.with_context(|| format!("measure {}", contestant.name()))?);
            }
        }
    }
    println!("{report}");
    if let Some(path) = options.json {
        std::fs::write(&path, format!("{:#}\n", report.json())).with_context(|| format!("write {}", path.display()))?;
    }
    if let Some(path) = options.plot {
        std::fs::write(&path, plot::svg(&report)).with_context(|| format!("write {}", path.display()))?;
    }
    Ok(())
}
