//! The results as tables. Ratios are medians of the ratios within each round, since the machine's speed changes between rounds.

use super::Turn;
use super::measure::Drained;
use super::setting::{PLAIN, TLS, Tls};
use crate::contestant::Contestant;
use crate::latency::Waits;
use crate::report::Spread;

/// The runs of each contestant in each setting, in the order of the rounds.
pub(super) type Runs<T> = [(Turn, Vec<T>)];

pub(super) fn backlog(name: &str, all: &Runs<Drained>) {
    println!("\nBacklog: {name}. CPU is in µs per event; in brackets, what TLS adds to it.\n");
    println!(
        "| setting | contestant | events/s | least to most | CPU | of PostgreSQL | of NATS | of the network | packets \
         | first event | MiB |\n|{}",
        " --- |".repeat(11)
    );
    for &((setting, contestant), ref runs) in all {
        let of = |figure: &dyn Fn(&Drained) -> f64| Spread::of(runs.iter().map(figure));
        let without_tls = setting.without_tls().map(|other| (other, contestant));
        let cpu = [0, 1, 2].map(|index| {
            let added =
                compare(all, (setting, contestant), without_tls, |run, other| run.cpu[index] - other.cpu[index]);
            let added = added.map(|added| format!(" ({:+.1})", added.median));
            format!("{:.1}{}", of(&|run| run.cpu[index]).median, added.unwrap_or_default())
        });
        let Spread { median, least, most } = of(&|run| run.rate);
        println!(
            "| {} | {} | {median:.0} | {least:.0} to {most:.0} | {} | {:.1} | {:.2} | {:.0} ms | {:.0} |",
            setting.name,
            contestant.name(),
            cpu.join(" | "),
            of(&|run| run.cpu[3]).median,
            of(&|run| run.packets).median,
            of(&|run| run.start).median,
            of(&|run| run.memory).median,
        );
    }
    ratios(all);
}

fn ratios(all: &Runs<Drained>) {
    println!(
        "\n| setting | contestant | × the same without TLS | × plain | × TLS | × JetStream alone | × what the cores allow \
         | waljet × this |\n|{}",
        " --- |".repeat(8)
    );
    for &(turn @ (setting, contestant), ref runs) in all {
        let share_of = |other| compare(all, turn, other, |run, other| run.rate / other.rate);
        let is_limit = |(other, who): &Turn| *who == Contestant::JetStream && other.has_same_broker(&setting);
        let ratios = [
            share_of(setting.without_tls().map(|other| (other, contestant))),
            share_of(Some((PLAIN, contestant))),
            share_of((setting.tls == Tls::Both).then_some((TLS, contestant))),
            share_of(all.iter().map(|(turn, _)| *turn).find(is_limit)),
            contestant.is_relay().then(|| Spread::of(runs.iter().map(|run| run.share_of_cores))),
            compare(all, turn, Some((setting, Contestant::DEFAULT)), |run, waljet| waljet.rate / run.rate),
        ];
        let ratios = ratios.map(|ratio| ratio.map(Spread::to_ratio).unwrap_or_default());
        println!("| {} | {} | {} |", setting.name, contestant.name(), ratios.join(" | "));
    }
}

/// Compares two turns in each round. Returns `None` if they are the same, or if the other one has not taken part.
fn compare(
    all: &Runs<Drained>,
    turn: Turn,
    other: Option<Turn>,
    figure: impl Fn(&Drained, &Drained) -> f64,
) -> Option<Spread> {
    let runs_of = |wanted| all.iter().find(|(turn, _)| *turn == wanted).map(|(_, runs)| runs);
    let others = runs_of(other.filter(|other| *other != turn)?)?;
    Some(Spread::of(runs_of(turn)?.iter().zip(others).map(|(run, other)| figure(run, other))))
}

pub(super) fn steady(name: &str, all: &Runs<Waits>) {
    println!("\nCommit to consumer: {name}\n\n| setting | contestant | p50 | p99 |\n| --- | --- | --- | --- |");
    for ((setting, contestant), runs) in all {
        let [half, most] = [0.5, 0.99].map(|share| Spread::of(runs.iter().map(|waits| waits.at(share))).median);
        println!("| {} | {} | {half:.2} ms | {most:.2} ms |", setting.name, contestant.name());
    }
}
