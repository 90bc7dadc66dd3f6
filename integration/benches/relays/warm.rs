//! waljet beside Debezium Server, both in processes that have run for a while. So no figure includes the start of Java, or the time in
//! which it first compiles its code.

use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, bail, ensure};
use waljet_integration::{jetstream_at, until_true, walsender};
use waljet_testbed::{Nats, NatsCluster, NatsOptions, Pair, Program, Rig, STREAM, connect};

use crate::contestant::{Access, Contestant};
use crate::debezium::{self, Settings};
use crate::meter::{Cpu, peak_memory};
use crate::report::Spread;
use crate::workload::{Backlog, DRAINS, STEADY, Steady};
use crate::{is_asked, latency, shrink};

const USAGE: &str = "\
usage: ./bench --debezium [OPTION]...

  --cluster    the stream has three replicas, on three servers
  --rounds N   how often each is measured, after the warm-up; 3
  --shrink N   divides the number of events
  --only PART  only `backlog` or `latency`";

/// Each backlog with its number of warm-up rounds. The same processes get both.
const BACKLOGS: [(Backlog, usize); 2] =
    [(Backlog { events: 200_000, ..DRAINS[0] }, 3), (Backlog { events: 80_000, ..DRAINS[1] }, 1)];

const LOAD: Steady = Steady { seconds: 5, ..STEADY[0] };

/// Comes before a warm-up round of the steady load, which alone would need minutes to get Java's code compiled.
const WARM_UP: Backlog = Backlog { events: 40_000, ..DRAINS[1] };

const LIMIT: Duration = Duration::from_secs(600);

pub(crate) async fn run(mut args: impl Iterator<Item = String>) -> Result<()> {
    let (mut rounds, mut by, mut only, mut has_cluster) = (3, 1, Vec::new(), false);
    while let Some(arg) = args.next() {
        let mut value = || args.next().with_context(|| format!("{arg} wants a value"));
        match arg.as_str() {
            "--bench" => {}
            "--cluster" => has_cluster = true,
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
    if is_asked(&only, "backlog") {
        backlogs(rounds, by, has_cluster).await?;
    }
    if is_asked(&only, "latency") {
        println!("\nCommit to consumer: {}", LOAD.name);
        // Only one Debezium runs at a time, because a short poll interval keeps it busy even without events.
        for settings in debezium::LATENCY {
            let relays = [Relay::waljet(has_cluster).await?, Relay::debezium(settings, has_cluster).await?];
            latencies(relays, rounds, by).await?;
        }
    }
    Ok(())
}

async fn backlogs(rounds: usize, by: u32, has_cluster: bool) -> Result<()> {
    let mut relays = [Relay::waljet(has_cluster).await?, Relay::debezium(debezium::THROUGHPUT, has_cluster).await?];
    for (backlog, warm_ups) in BACKLOGS {
        let mut runs = [Vec::new(), Vec::new()];
        for round in 0..warm_ups + rounds {
            for (relay, runs) in relays.iter_mut().zip(&mut runs) {
                let run = relay.drain(backlog.shrunk(by)).await?;
                let kind = if round < warm_ups { "warm-up" } else { "round" };
                eprintln!("{kind}: {:.0} events/s, {:.1} µs each: {}", run.rate, run.cpu_micros, relay.name);
                if round >= warm_ups {
                    runs.push(run);
                }
            }
        }
        println!("\nBacklog: {}", backlog.name);
        for (relay, runs) in relays.iter().zip(&runs) {
            let Spread { median, least, most } = Spread::of(runs.iter().map(|run| run.rate));
            let cpu = Spread::of(runs.iter().map(|run| run.cpu_micros)).median;
            let nats_cpu = Spread::of(runs.iter().map(|run| run.nats_cpu_micros)).median;
            let (name, memory) = (&relay.name, peak_memory(relay.program.pid())?);
            println!(
                "{median:.0} events/s ({least:.0} to {most:.0}), {cpu:.1} µs of CPU each and {nats_cpu:.1} µs in NATS, \
                 {memory:.0} MiB: {name}"
            );
        }
        let ratios = runs[0].iter().zip(&runs[1]).map(|(waljet, debezium)| waljet.rate / debezium.rate);
        println!("waljet / Debezium: {}", Spread::of(ratios).to_ratio());
    }
    Ok(())
}

async fn latencies(mut relays: [Relay; 2], rounds: usize, by: u32) -> Result<()> {
    let load = async |relay: &Relay| {
        let Servers { rig, broker, .. } = &relay.servers;
        latency::load(rig, broker, &LOAD, by).await.with_context(|| relay.program.log())
    };
    for relay in &mut relays {
        relay.drain(WARM_UP.shrunk(by)).await?;
        load(relay).await?;
    }
    let mut runs = [Vec::new(), Vec::new()];
    for _ in 0..rounds {
        for (relay, runs) in relays.iter().zip(&mut runs) {
            runs.push(load(relay).await?);
        }
    }
    for (relay, runs) in relays.iter().zip(&runs) {
        let [p50, p99] = [0.5, 0.99].map(|share| {
            let Spread { median, least, most } = Spread::of(runs.iter().map(|waits| waits.at(share)));
            format!("{median:.2} ms ({least:.2} to {most:.2})")
        });
        println!("p50 {p50}, p99 {p99}, {:.0} MiB: {}", peak_memory(relay.program.pid())?, relay.name);
    }
    Ok(())
}

/// A running contestant with its own servers.
struct Relay {
    name: String,
    program: Program,
    servers: Servers,
}

/// A database with an empty outbox, and a broker with the stream that `waljet init` creates.
struct Servers {
    rig: Rig,
    /// Replaces the rig's NATS server.
    cluster: Option<NatsCluster>,
    /// The URL of the stream's leader, so that chance does not decide who has the longer way.
    broker: String,
}

impl Servers {
    async fn start(has_cluster: bool) -> Result<Self> {
        if !has_cluster {
            let rig = Contestant::DEFAULT.rig().await?;
            return Ok(Self { broker: rig.nats.url(), rig, cluster: None });
        }
        let pair = Pair::newest()?;
        let cluster = NatsCluster::start(NatsOptions::new(&pair), 3).await?;
        let mut rig = Rig::start(Contestant::DEFAULT.rig_options(&pair)?).await?;
        rig.use_broker(&cluster.url())?;
        rig.init().await?;
        let stream = jetstream_at(&cluster.nodes()[0].url()).await?.get_stream(STREAM).await?;
        let info = stream.cached_info();
        ensure!(info.config.num_replicas == 3, "the stream has {} replicas", info.config.num_replicas);
        let leader = info.cluster.as_ref().and_then(|group| cluster.node(group.leader.as_deref()?));
        Ok(Self { broker: leader.context("the stream has no leader")?.url(), rig, cluster: Some(cluster) })
    }

    /// Returns the CPU time that all NATS servers have used so far, in seconds.
    fn cpu_of_brokers(&self) -> Result<f64> {
        let brokers = self.cluster.as_ref().map_or(std::slice::from_ref(&self.rig.nats), NatsCluster::nodes);
        brokers.iter().filter_map(Nats::pid).map(|pid| Ok(Cpu::of(pid)?.total())).sum()
    }
}

struct Run {
    /// Events in a second.
    rate: f64,
    /// The contestant's CPU time for an event.
    cpu_micros: f64,
    /// The NATS servers' CPU time for an event.
    nats_cpu_micros: f64,
}

impl Relay {
    async fn waljet(has_cluster: bool) -> Result<Self> {
        let servers = Servers::start(has_cluster).await?;
        let access = Access { nats: servers.broker.clone(), ..Access::direct(&servers.rig)? };
        let program = Contestant::DEFAULT.start_with(&servers.rig, &access, None).await?;
        Ok(Self { name: "waljet".to_owned(), program, servers })
    }

    async fn debezium(settings: Settings, has_cluster: bool) -> Result<Self> {
        let servers = Servers::start(has_cluster).await?;
        let Servers { rig, broker, .. } = &servers;
        let program = Program::start(debezium::configure(rig, rig.postgres.port(), broker, settings)?)?;
        Ok(Self { name: format!("Debezium Server with {}", settings.join(" ")), program, servers })
    }

    /// Writes a backlog while PostgreSQL's walsender is frozen, and measures from its thaw to the last stored event.
    async fn drain(&mut self, backlog: Backlog) -> Result<Run> {
        let Self { name, program, servers } = self;
        let rig = &servers.rig;
        // A busy walsender could hold a lock that the writer needs.
        let is_idle = "EXISTS (SELECT FROM pg_stat_activity WHERE wait_event ILIKE 'WalSenderWaitForWal')";
        until_true(rig, is_idle).await.with_context(|| program.log())?;
        let client = connect(&rig.postgres.url()).await?;
        let sender = walsender(&client).await?;
        let mut stream = jetstream_at(&servers.broker).await?.get_stream(STREAM).await?;
        let all = stream.cached_info().state.messages + u64::from(backlog.events);

        rig.postgres.freeze_backend(sender).await?;
        // Otherwise, the server would vacuum during somebody's turn.
        client.batch_execute("ALTER TABLE outbox SET (autovacuum_enabled = off)").await?;
        backlog.write(&client).await?;
        // The backlog's commits do not wait for the disk. This one flushes all of them.
        client.batch_execute("SET synchronous_commit = on; CREATE TABLE flushed (); DROP TABLE flushed").await?;
        let (before, nats_before, began) = (Cpu::of(program.pid())?, servers.cpu_of_brokers()?, SystemTime::now());
        rig.postgres.thaw_backend(sender).await?;

        while stream.info().await?.state.messages < all {
            let works = program.ended()?.is_none() && began.elapsed()? < LIMIT;
            ensure!(works, "{name} did not store the backlog:\n{}", program.log());
            tokio::time::sleep(Duration::from_millis(250)).await;
        }
        if walsender(&client).await? != sender {
            eprintln!("{name} has reconnected, which is part of this round's time");
        }
        let took = SystemTime::from(stream.cached_info().state.last_timestamp).duration_since(began)?;
        let events = f64::from(backlog.events);
        Ok(Run {
            rate: events / took.as_secs_f64(),
            cpu_micros: Cpu::of(program.pid())?.since(before).total() * 1e6 / events,
            nats_cpu_micros: (servers.cpu_of_brokers()? - nats_before) * 1e6 / events,
        })
    }
}
