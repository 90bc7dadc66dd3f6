//! The relays as they run in production: with TLS, over a network, on three replicas, and with large events.

mod measure;
mod network;
mod servers;
mod setting;
mod tables;

use std::path::PathBuf;

use anyhow::{Context, Result, bail, ensure};

use self::servers::{Servers, Site};
use self::setting::{SETTINGS, Setting};
use crate::contestant::Contestant;
use crate::is_asked;
use crate::workload::{Backlog, DRAINS, STEADY};

const USAGE: &str = "\
usage: ./bench --as-run [OPTION]...

  --quick            a tenth of the events, and one round
  --rounds N         how often each is measured; 3
  --shrink N         divides the number of events
  --workload PART    only workloads with this in their names: 1,000-row, single-row, 2 KB, 20 KB, steady
  --setting PART     only the setting with this name, or else those with this in their names:

                       without TLS                   with TLS to one server             with TLS to both
                       plain                         TLS only to PostgreSQL             TLS
                       1 ms to PostgreSQL, no TLS    1 ms and TLS only to PostgreSQL    1 ms to PostgreSQL
                       5 ms to PostgreSQL, no TLS    5 ms and TLS only to PostgreSQL    5 ms to PostgreSQL
                                                                                        5 ms to NATS
                                                                                        0.5 ms to both
                                                                                        three replicas

  --contestant PART  only such contestants: waljet, other build, WAL client, SQL polling, PostgreSQL, JetStream
  --congestion NAME  TCP's congestion control; cubic
  --perf FOLDER      record each run with a backlog there, for `perf report`

--workload, --setting and --contestant may be given several times. The delays are those of a round trip.
It needs Linux, `unshare`, `ip`, `openssl`, and root or user namespaces. For WALJET_OTHER_BUILD, see ./bench --help";

/// Each takes a few seconds.
const BACKLOGS: [Backlog; 4] =
    [Backlog { events: 300_000, ..DRAINS[0] }, DRAINS[1], Backlog { events: 80_000, ..DRAINS[3] }, DRAINS[4]];

/// What runs once in each round.
type Turn = (Setting, Contestant);

#[derive(Debug, Default)]
struct Options {
    rounds: usize,
    shrink: u32,
    workloads: Vec<String>,
    settings: Vec<String>,
    contestants: Vec<String>,
    congestion: String,
    perf: Option<PathBuf>,
}

impl Options {
    /// `None` if only the usage is wanted.
    fn parse(mut args: impl Iterator<Item = String>) -> Result<Option<Self>> {
        let mut options = Self { rounds: 3, shrink: 1, congestion: "cubic".into(), ..Self::default() };
        while let Some(arg) = args.next() {
            let mut value = || args.next().with_context(|| format!("{arg} wants a value"));
            match arg.as_str() {
                // What `cargo bench` adds.
                "--bench" => {}
                "--help" | "-h" => return Ok(None),
                "--quick" => (options.rounds, options.shrink) = (1, 10),
                "--rounds" => options.rounds = value()?.parse().context("--rounds wants a number")?,
                "--shrink" => options.shrink = crate::shrink(&value()?)?,
                "--workload" => options.workloads.push(value()?),
                "--setting" => options.settings.push(value()?),
                "--contestant" => options.contestants.push(value()?),
                "--congestion" => options.congestion = value()?,
                "--perf" => options.perf = Some(value()?.into()),
                _ => bail!("{arg} is no option\n{USAGE}"),
            }
        }
        Ok(Some(options))
    }

    /// Keeps the contestants that were asked for. waljet takes part only with its default settings.
    fn asked(&self, all: impl Iterator<Item = Contestant>) -> Vec<Contestant> {
        all.filter(|one| !matches!(one, Contestant::Waljet(mode) | Contestant::OtherWaljet(mode) if *mode != "fast"))
            .filter(|one| {
                !matches!(one, Contestant::WithoutJournal | Contestant::PollingWaljet | Contestant::Shared(_))
            })
            .filter(|one| is_asked(&self.contestants, one.name()))
            .collect()
    }
}

pub(crate) async fn run(args: impl Iterator<Item = String>) -> Result<()> {
    let Some(options) = Options::parse(args)? else {
        println!("{USAGE}");
        return Ok(());
    };
    let is_chosen = |one: &Setting| options.settings.iter().any(|part| one.is_chosen_by(part));
    let settings: Vec<_> = SETTINGS.into_iter().filter(|one| options.settings.is_empty() || is_chosen(one)).collect();
    let backlogs: Vec<_> = BACKLOGS.into_iter().filter(|one| is_asked(&options.workloads, one.name)).collect();
    let with_steady = is_asked(&options.workloads, STEADY[0].name);
    ensure!(!settings.is_empty(), "no setting has such a name\n{USAGE}");
    ensure!(with_steady || !backlogs.is_empty(), "no workload has such a name\n{USAGE}");
    ensure!(!options.asked(Contestant::all()).is_empty(), "no contestant has such a name\n{USAGE}");
    if let Some(folder) = &options.perf {
        std::fs::create_dir_all(folder).with_context(|| format!("create {}", folder.display()))?;
    }
    // In the namespace, cargo could not download anything.
    waljet_integration::program()?;
    network::enter(&options.congestion)?;
    let site = Site::start(&settings).await?;
    let (postgres, (major, minor, _)) = (site.pair.postgres_major()?, site.pair.nats_version()?);
    println!("PostgreSQL {postgres}, nats-server {major}.{minor}, congestion control {}", options.congestion);
    for backlog in backlogs {
        drain(&options, &site, &settings, &backlog.shrunk(options.shrink)).await?;
    }
    if with_steady {
        steady(&options, &site, &settings).await?;
    }
    Ok(())
}

async fn drain(options: &Options, site: &Site, settings: &[Setting], backlog: &Backlog) -> Result<()> {
    let contestants = options.asked(Contestant::all());
    let servers = Servers::start_for(site, &contestants, Some(backlog)).await?;
    let mut all = turns(settings, &contestants);
    for round in 1..=options.rounds {
        for (turn, runs) in &mut all {
            let name = announce(backlog.name, round, *turn);
            let words: Vec<_> = name.split([' ', ',', ':', '(', ')', '+']).filter(|word| !word.is_empty()).collect();
            let profile = options.perf.as_ref().map(|folder| folder.join(words.join("-")));
            let run = measure::drain(Servers::of(&servers, turn.1)?, *turn, backlog, profile.as_deref()).await;
            runs.push(run.context(name)?);
        }
    }
    tables::backlog(&format!("{} events, {}", backlog.events, backlog.name), &all);
    Ok(())
}

async fn steady(options: &Options, site: &Site, settings: &[Setting]) -> Result<()> {
    let mut all = turns(settings, &options.asked(Contestant::relays()));
    for round in 1..=options.rounds {
        for (turn, runs) in &mut all {
            let name = announce(STEADY[0].name, round, *turn);
            // The events of one run would be a backlog for the next one.
            let servers = Servers::start_for(site, &[turn.1], None).await?;
            runs.push(measure::steady(Servers::of(&servers, turn.1)?, *turn, options.shrink).await.context(name)?);
        }
    }
    tables::steady(STEADY[0].name, &all);
    Ok(())
}

/// Returns the turns of a round, each without results.
fn turns<T>(settings: &[Setting], contestants: &[Contestant]) -> Vec<(Turn, Vec<T>)> {
    // Settings that differ only in the way to PostgreSQL have the same limit.
    let is_first = |setting: &Setting| settings.iter().find(|one| one.has_same_broker(setting)) == Some(setting);
    let all = settings.iter().flat_map(|setting| contestants.iter().map(|one| (*setting, *one)));
    all.filter(|(setting, one)| *one != Contestant::JetStream || is_first(setting))
        .map(|turn| (turn, Vec::new()))
        .collect()
}

/// Shows the name of a run as progress, and returns it.
fn announce(workload: &str, round: usize, (setting, contestant): Turn) -> String {
    let name = format!("{workload}, round {round}: {}, {}", setting.name, contestant.name());
    eprintln!("{name}");
    name
}
