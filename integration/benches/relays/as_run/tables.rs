//! The results as tables. Ratios are medians of the ratios within each round, since the machine's speed changes between rounds.

use super::measure::Drained;
use super::setting::{PLAIN, Setting, TLS};
use crate::contestant::Contestant;
use crate::latency::Waits;
use crate::report::Spread;

/// The runs of each contestant in each setting, in the order of the rounds.
pub(super) type Runs<T> = [((Setting, Contestant), Vec<T>)];

pub(super) fn backlog(name: &str, all: &Runs<Drained>) {
    println!("\nBacklog: {name}. CPU is in µs per event; in brackets, what TLS adds to it.\n");
    println!(
        "| setting | contestant | events/s | least to most | × plain | × TLS | waljet × this | CPU | of PostgreSQL | of NATS \
         | of the network | packets | first event | MiB |\n|{}",
        " --- |".repeat(14)
    );
    for &((setting, contestant), ref runs) in all {
        let compared = |other, figure: &dyn Fn(&Drained, &Drained) -> f64| {
            let (_, others) = all.iter().find(|(who, _)| *who == other && other != (setting, contestant))?;
            Some(Spread::of(runs.iter().zip(others).map(|(run, other)| figure(run, other))).median)
        };
        let ratios = [
            compared((PLAIN, contestant), &|run, plain| run.rate / plain.rate),
            compared((TLS, contestant), &|run, tls| run.rate / tls.rate).filter(|_| setting.tls),
            compared((setting, Contestant::Waljet("fast")), &|run, waljet| waljet.rate / run.rate),
        ];
        let of = |figure: &dyn Fn(&Drained) -> f64| Spread::of(runs.iter().map(figure));
        let cpu = [0, 1, 2].map(|index| {
            let added = compared((PLAIN, contestant), &|run, plain| run.cpu[index] - plain.cpu[index]);
            let added = added.filter(|_| setting == TLS).map(|added| format!(" ({added:+.1})"));
            format!("{:.1}{}", of(&|run| run.cpu[index]).median, added.unwrap_or_default())
        });
        let Spread { median, least, most } = of(&|run| run.rate);
        println!(
            "| {} | {} | {median:.0} | {least:.0} to {most:.0} | {} | {} | {:.1} | {:.2} | {:.0} ms | {:.0} |",
            setting.name,
            contestant.name(),
            ratios.map(|ratio| ratio.map(|ratio| format!("{ratio:.2}")).unwrap_or_default()).join(" | "),
            cpu.join(" | "),
            of(&|run| run.cpu[3]).median,
            of(&|run| run.packets).median,
            of(&|run| run.start).median,
            of(&|run| run.memory).median,
        );
    }
}

pub(super) fn steady(name: &str, all: &Runs<Waits>) {
    println!("\nCommit to consumer: {name}\n\n| setting | contestant | p50 | p99 |\n| --- | --- | --- | --- |");
    for ((setting, contestant), runs) in all {
        let [half, most] = [0.5, 0.99].map(|share| Spread::of(runs.iter().map(|waits| waits.at(share))).median);
        println!("| {} | {} | {half:.2} ms | {most:.2} ms |", setting.name, contestant.name());
    }
}
