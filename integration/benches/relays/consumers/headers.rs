//! What it costs the relay and the broker that messages state their type.

use anyhow::Result;

use crate::contestant::Contestant;
use crate::drain::{self, Drained};
use crate::report::Spread;
use crate::workload::{Backlog, DRAINS};

pub(super) async fn measure(events: u32, rounds: usize) -> Result<()> {
    let mut runs =
        [Contestant::Waljet("fast"), Contestant::WithoutTypeHeaders].map(|contestant| (contestant, Vec::new()));
    for round in 1..=rounds {
        for (contestant, runs) in &mut runs {
            eprintln!("headers, round {round}: {}", contestant.name());
            runs.push(drain::measure(*contestant, &Backlog { events, ..DRAINS[0] }).await?);
        }
    }
    println!("\n| relay | events/s | least | most | CPU of the relay | CPU of nats-server | bytes in the stream |");
    println!("| --- | --- | --- | --- | --- | --- | --- |");
    for (contestant, runs) in runs {
        let events = f64::from(events);
        let each = |value: fn(&Drained) -> f64| Spread::of(runs.iter().map(value)).median / events;
        let Spread { median, least, most } = Spread::of(runs.iter().map(|run| events / run.seconds));
        let (relay, nats) = (each(|run| run.relay.total() * 1e6), each(|run| run.nats.total() * 1e6));
        let (name, bytes) = (contestant.name(), each(|run| run.stored as f64));
        println!("| {name} | {median:.0} | {least:.0} | {most:.0} | {relay:.1} µs | {nats:.1} µs | {bytes:.0} |");
    }
    Ok(())
}
