//! One run of one contestant in one setting.

use std::path::Path;
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result, ensure};
use async_nats::jetstream;
use waljet_testbed::{Program, ProgramOptions, Rig, STREAM};

use super::Turn;
use super::network::packets;
use super::servers::Servers;
use crate::contestant::Contestant;
use crate::jetstream::ensure_same_messages;
use crate::latency::{self, Waits};
use crate::meter::{Cpu, cores, peak_memory, thread_ran};
use crate::workload::{Backlog, STEADY};

/// How often the broker is asked how much it has.
const POLL: Duration = Duration::from_millis(100);
/// How long a backlog may take.
const LIMIT: Duration = Duration::from_secs(600);

/// The figures of a backlog.
#[derive(Clone, Copy, Debug)]
pub(super) struct Drained {
    /// Events per second after the first tenth, which a contestant may have read while it was starting.
    pub(super) rate: f64,
    /// Milliseconds from the start of the process to the first stored event.
    pub(super) start: f64,
    /// Microseconds of CPU for an event: of the contestant, PostgreSQL, all nats-servers, and the network with delay.
    pub(super) cpu: [f64; 4],
    /// The rate as a share of what the cores allow for the CPU time of the three programs. The contestant's start does not count.
    pub(super) share_of_cores: f64,
    /// Packets for an event, on all connections. Unlike times, they hardly depend on the machine's speed.
    pub(super) packets: f64,
    /// The contestant's most memory, in MiB.
    pub(super) memory: f64,
}

/// Lets a contestant store the backlog. `profile` is the file for `perf record`.
pub(super) async fn drain(
    servers: &Servers<'_>,
    (setting, contestant): Turn,
    backlog: &Backlog,
    profile: Option<&Path>,
) -> Result<Drained> {
    let (rig, prepared) = (&servers.rig, servers.prepare(&setting).await?);
    let mut stream = jetstream::new(async_nats::connect(&prepared.broker).await?).get_stream(STREAM).await?;
    let postgres = rig.postgres.pid().context("PostgreSQL runs")?;
    let used = |relay: Cpu| -> Result<[f64; 4]> {
        let brokers = prepared.broker_pids.iter().map(|pid| Ok(Cpu::of(*pid)?.total())).sum::<Result<f64>>()?;
        Ok([relay.total(), Cpu::of(postgres)?.total(), brokers, thread_ran("network")?])
    };
    let perf = profile.map(|file| record(rig, file)).transpose()?;
    let (before, packets_before, began) = (used(Cpu::default())?, packets()?, SystemTime::now());
    let mut program = contestant.start_with(rig, &prepared.access, Some(backlog)).await?;
    let (mut relay, mut memory) = (Cpu::default(), 0.0);
    // When events were first seen in the stream, and the CPU time until then.
    let mut under_way = None;
    let (first, last, rate) = if contestant == Contestant::Walsender {
        // It stores nothing, ends by itself, and takes with it what it has used.
        while program.ended()?.is_none() {
            (relay, memory) = (Cpu::of(program.pid())?, peak_memory(program.pid()).unwrap_or(memory));
            tokio::time::sleep(POLL / 5).await;
        }
        ensure!(program.wait(LIMIT)?.success(), "it failed:\n{}", program.log());
        (began, SystemTime::now(), f64::from(backlog.events) / began.elapsed()?.as_secs_f64())
    } else {
        while stream.info().await?.state.messages < u64::from(backlog.events) {
            let works = program.ended()?.is_none() && began.elapsed()? < LIMIT;
            ensure!(works, "it did not store the backlog:\n{}", program.log());
            if under_way.is_none() && stream.cached_info().state.messages > 0 {
                under_way = Some((SystemTime::now(), used(Cpu::of(program.pid())?)?));
            }
            tokio::time::sleep(POLL).await;
        }
        (relay, memory) = (Cpu::of(program.pid())?, peak_memory(program.pid())?);
        let state = &stream.cached_info().state;
        ensure!(state.messages == u64::from(backlog.events), "it stored {} messages", state.messages);
        let tenth = backlog.events / 10;
        let took = state.last_timestamp - stream.get_raw_message(tenth.into()).await?.time;
        let rate = f64::from(backlog.events - tenth) / took.as_seconds_f64();
        (state.first_timestamp.into(), state.last_timestamp.into(), rate)
    };
    let (after, packets) = (used(relay)?, packets()? - packets_before);
    perf.map(|mut perf| perf.terminate(LIMIT)).transpose()?;
    program.kill()?;
    if contestant == Contestant::DEFAULT {
        ensure_same_messages(&stream, backlog).await?;
    }
    servers.reset(&prepared).await?;
    let events = f64::from(backlog.events);
    let (since, until_then) = under_way.filter(|(since, _)| *since < last).unwrap_or((began, before));
    let of_programs = |[relay, postgres, nats, _]: [f64; 4]| relay + postgres + nats;
    let available = last.duration_since(since)?.as_secs_f64() * cores() as f64;
    Ok(Drained {
        rate,
        start: first.duration_since(began)?.as_secs_f64() * 1e3,
        cpu: std::array::from_fn(|index| (after[index] - before[index]) * 1e6 / events),
        share_of_cores: (of_programs(after) - of_programs(until_then)) / available,
        packets: packets / events,
        memory,
    })
}

/// Samples all processes of the machine.
fn record(rig: &Rig, file: &Path) -> Result<Program> {
    let mut args = ["record", "--all-cpus", "--no-buildid", "--event=cpu-clock", "--output"].map(Into::into).to_vec();
    args.push(std::path::absolute(file)?.into());
    Program::start(ProgramOptions { program: "perf".into(), args, ..rig.program_options(&[]) })
        .context("start perf (Debian: apt-get install linux-perf)")
}

/// Commits 1,000 events per second on servers without a backlog. Producers and the consumer are next to their servers.
pub(super) async fn steady(servers: &Servers<'_>, (setting, contestant): Turn, shrink: u32) -> Result<Waits> {
    let (rig, prepared) = (&servers.rig, servers.prepare(&setting).await?);
    let (mut program, _) = latency::start(contestant, rig, &prepared.access, &prepared.broker).await?;
    let waits = latency::load(rig, &prepared.broker, &STEADY[0], shrink).await.with_context(|| program.log())?;
    program.kill()?;
    servers.reset(&prepared).await?;
    Ok(waits)
}
