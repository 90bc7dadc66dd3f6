//! What came out, for people and for scripts.

use std::fmt;

use serde_json::{Value, json};

use crate::contestant::Contestant;
use crate::drain::Drained;
use crate::latency::Seen;
use crate::meter::cores;

/// All runs.
#[derive(Debug, Default)]
pub(crate) struct Report {
    drained: Vec<(&'static str, Contestant, Drained)>,
    steady: Vec<(&'static str, Contestant, Seen)>,
}

/// The median of some runs, and the least and the most.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Spread {
    pub(crate) median: f64,
    pub(crate) least: f64,
    pub(crate) most: f64,
}

impl Spread {
    pub(crate) fn of(values: impl Iterator<Item = f64>) -> Self {
        let mut values: Vec<f64> = values.collect();
        values.sort_unstable_by(f64::total_cmp);
        let at = |index: usize| values.get(index).copied().unwrap_or_default();
        let last = values.len().saturating_sub(1);
        Self { median: (at(last / 2) + at(values.len() / 2)) / 2.0, least: at(0), most: at(last) }
    }

    /// Formats the ratios of the rounds.
    pub(crate) fn to_ratio(self) -> String {
        format!("{:.2} ({:.2} to {:.2})", self.median, self.least, self.most)
    }
}

impl Report {
    pub(crate) fn drained(&mut self, workload: &'static str, contestant: Contestant, run: Drained) {
        self.drained.push((workload, contestant, run));
    }

    pub(crate) fn steady(&mut self, workload: &'static str, contestant: Contestant, run: Seen) {
        self.steady.push((workload, contestant, run));
    }

    /// Events per second of each contestant, by workload.
    pub(crate) fn rates(&self) -> Vec<(&'static str, Vec<(Contestant, Spread)>)> {
        groups(&self.drained)
            .into_iter()
            .map(|(workload, runs)| {
                (
                    workload,
                    runs.into_iter()
                        .map(|(who, runs)| (who, Spread::of(runs.into_iter().map(Drained::rate))))
                        .collect(),
                )
            })
            .collect()
    }

    /// Every run, as it was measured.
    pub(crate) fn json(&self) -> Value {
        let drained = self.drained.iter().map(|(workload, contestant, run)| {
            let cpu = |cpu: crate::meter::Cpu| json!({ "user_seconds": cpu.user, "system_seconds": cpu.system });
            json!({
                "workload": workload, "contestant": contestant.name(), "events": run.events, "seconds": run.seconds,
                "relay": cpu(run.relay), "postgres": cpu(run.postgres), "nats": cpu(run.nats),
                "peak_mib": run.memory, "wal_bytes": run.wal, "dead_rows": run.dead,
            })
        });
        let steady = self.steady.iter().map(|(workload, contestant, seen)| {
            json!({
                "workload": workload, "contestant": contestant.name(), "first_event_ms": seen.first, "p50_ms": seen.half,
                "p99_ms": seen.most, "p999_ms": seen.nearly_all, "idle_cpu_percent": seen.idle,
                "idle_mib": seen.idle_memory, "cpu_percent": seen.busy, "peak_mib": seen.memory,
            })
        });
        json!({ "cores": cores(), "backlogs": drained.collect::<Vec<_>>(), "steady": steady.collect::<Vec<_>>() })
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (workload, runs) in groups(&self.drained) {
            let title = format!("Backlog: {workload}");
            writeln!(
                f,
                "\n{title:28} {:>9} {:>19}   CPU seconds per million events      peak     WAL    dead",
                "events/s", "least to most"
            )?;
            writeln!(f, "{:28} {:>29}   relay (user)  PostgreSQL   NATS      MiB  B/event   rows", "", "")?;
            for (contestant, runs) in &runs {
                let of = |figure: &dyn Fn(&Drained) -> f64| Spread::of(runs.iter().map(|run| figure(run)));
                let million = |run: &Drained| f64::from(run.events) / 1e6;
                let rate = of(&Drained::rate);
                writeln!(
                    f,
                    "{:28} {:9.0} {:9.0} {:9.0}   {:5.1} {:>6} {:11.1} {:6.1} {:8.1} {:8.0} {:6.1}",
                    contestant.name(),
                    rate.median,
                    rate.least,
                    rate.most,
                    of(&|run| run.relay.total() / million(run)).median,
                    format!("({:.1})", of(&|run| run.relay.user / million(run)).median),
                    of(&|run| run.postgres.total() / million(run)).median,
                    of(&|run| run.nats.total() / million(run)).median,
                    of(&|run| run.memory).median,
                    of(&|run| run.wal as f64 / f64::from(run.events)).median,
                    of(&|run| run.dead as f64 / f64::from(run.events)).median,
                )?;
            }
            write_ratios(f, &runs)?;
        }
        for (workload, runs) in groups(&self.steady) {
            let title = format!("Commit to consumer: {workload}");
            writeln!(
                f,
                "\n{title:36} {:>8} {:>8} {:>8}   first event   idle             CPU     peak",
                "p50", "p99", "p99.9"
            )?;
            for (contestant, runs) in runs {
                let of = |figure: &dyn Fn(&Seen) -> f64| Spread::of(runs.iter().map(|run| figure(run))).median;
                writeln!(
                    f,
                    "{:36} {:5.2} ms {:5.2} ms {:5.2} ms {:10.0} ms {:5.2} % {:6.1} MiB {:3.0} % {:6.1} MiB",
                    contestant.name(),
                    of(&|seen| seen.half),
                    of(&|seen| seen.most),
                    of(&|seen| seen.nearly_all),
                    of(&|seen| seen.first),
                    of(&|seen| seen.idle),
                    of(&|seen| seen.idle_memory),
                    of(&|seen| seen.busy),
                    of(&|seen| seen.memory),
                )?;
            }
        }
        Ok(())
    }
}

/// Takes each ratio within a round, since the machine's speed changes between rounds.
fn write_ratios(f: &mut fmt::Formatter<'_>, all: &[(Contestant, Vec<&Drained>)]) -> fmt::Result {
    let others = [Contestant::DEFAULT, Contestant::JetStream];
    let [waljet, limit] = others.map(Contestant::name);
    writeln!(f, "\n{:28} {waljet:22} {limit:22} what the cores allow", "The rate as a share of")?;
    for (contestant, runs) in all.iter().filter(|(who, _)| who.is_relay()) {
        let share_of = |other| {
            let (_, others) = all.iter().find(|(who, _)| *who == other && who != contestant)?;
            Some(Spread::of(runs.iter().zip(others).map(|(run, other)| run.rate() / other.rate())).to_ratio())
        };
        let [waljet, limit] = others.map(|other| share_of(other).unwrap_or_default());
        let cores = Spread::of(runs.iter().map(|run| run.share_of_cores())).to_ratio();
        writeln!(f, "{:28} {waljet:22} {limit:22} {cores}", contestant.name())?;
    }
    Ok(())
}

type Group<'a, T> = (&'static str, Vec<(Contestant, Vec<&'a T>)>);

/// Sorts runs by workload and contestant, both in the order in which they came first.
fn groups<'a, T>(runs: &'a [(&'static str, Contestant, T)]) -> Vec<Group<'a, T>> {
    let mut groups: Vec<Group<'a, T>> = Vec::new();
    for (workload, contestant, run) in runs {
        let at = groups.iter().position(|group| group.0 == *workload).unwrap_or_else(|| {
            groups.push((workload, Vec::new()));
            groups.len() - 1
        });
        let Some((_, of)) = groups.get_mut(at) else { continue };
        match of.iter_mut().find(|(who, _)| who == contestant) {
            Some((_, runs)) => runs.push(run),
            None => of.push((*contestant, vec![run])),
        }
    }
    groups
}
