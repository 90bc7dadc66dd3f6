//! Events a second from a backlog. The contestants take turns.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use sqlx::postgres::PgPoolOptions;
use waljet_testbed::STREAM;

use self::Contestant::{Batches, Crate, Durable, Sqlx};
use super::servers::{INSERT, Running, Servers, bill, consumer};
use super::{batches, durable, goal};
use crate::report::Spread;

/// The time after the first effects in which the remaining connections are opened.
const WARM_UP: Duration = Duration::from_millis(500);
/// The measured time of a round, which its contestants share, and the most that one of them gets.
const ROUND: Duration = Duration::from_secs(15);
const LONGEST: Duration = Duration::from_secs(3);

/// Each with its number of workers or lanes.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Contestant {
    Durable(usize),
    Crate(usize),
    Sqlx(u32),
    Batches(usize),
}

pub(super) const ALL: [Contestant; 9] =
    [Durable(1), Durable(16), Crate(16), Batches(16), Sqlx(16), Crate(4), Crate(8), Crate(32), Crate(64)];
pub(super) const FOR_BATCHES: [Contestant; 2] = [Crate(16), Batches(16)];

pub(super) async fn measure(servers: &Servers, contestants: &[Contestant], rounds: usize) -> Result<()> {
    let (mut rates, time) = (vec![Vec::new(); contestants.len()], LONGEST.min(ROUND / contestants.len() as u32));
    for round in 1..=rounds {
        for (contestant, rates) in contestants.iter().zip(&mut rates) {
            eprintln!("throughput, round {round}: {contestant}");
            rates.push(contestant.rate(servers, time).await?);
        }
    }
    let mut medians = Vec::new();
    println!("\n| consumer | events/s | least | most |\n| --- | --- | --- | --- |");
    for (contestant, rates) in contestants.iter().zip(rates) {
        let Spread { median, least, most } = Spread::of(rates.into_iter());
        println!("| {contestant} | {median:.0} | {least:.0} | {most:.0} |");
        medians.push((*contestant, median));
    }
    println!();
    let of = |wanted| medians.iter().find(|(contestant, _)| *contestant == wanted).map(|(_, median)| *median);
    let best = medians.iter().filter(|(one, _)| matches!(one, Crate(_))).map(|(_, median)| *median).reduce(f64::max);
    for (what, rates, least) in [
        ("16 lanes against one by one", of(Crate(16)).zip(of(Durable(1))), 3.0),
        ("16 lanes against 16 workers without order", of(Crate(16)).zip(of(Durable(16))), 0.9),
        ("64 lanes against the best number of lanes", of(Crate(64)).zip(best), 0.85),
        ("batches against 16 lanes", of(Batches(16)).zip(of(Crate(16))), 5.0),
    ] {
        if let Some(ratio) = rates.map(|(rate, other)| rate / other) {
            goal(what, &format!("{ratio:.2}"), &format!("at least {least}"), ratio >= least);
        }
    }
    Ok(())
}

impl Contestant {
    async fn rate(self, servers: &Servers, time: Duration) -> Result<f64> {
        servers.reset().await?;
        let mut running = self.start(servers).await?;
        running.reaches(100).await?;
        let before = running.until(servers.events / 2, WARM_UP).await?;
        let began = Instant::now();
        let after = running.until(servers.events, time).await?;
        ensure!(after > before, "{self} has processed nothing");
        Ok(f64::from(after - before) / began.elapsed().as_secs_f64())
    }

    async fn start(self, servers: &Servers) -> Result<Running> {
        let mut running = Running::default();
        let (nats, postgres, effects) = (servers.nats.url(), servers.postgres.url(), running.effects.clone());
        match self {
            Durable(workers) => durable::start(servers, workers, &mut running).await?,
            Batches(lanes) => batches::start(servers, lanes, &mut running).await?,
            Crate(lanes) => {
                let consumer = consumer(&nats, &postgres).await?.lanes(lanes);
                running.spawn(consumer.run(async move |tx, event| bill(tx, event.id(), &effects).await));
            }
            Sqlx(lanes) => {
                let pool = PgPoolOptions::new().max_connections(lanes).connect(&postgres).await?;
                let consumer = waljet_consumer::connect(nats, pool).await?.named("billing").stream(STREAM);
                running.spawn(consumer.lanes(lanes as usize).run(async move |tx, event| {
                    sqlx::query(INSERT).bind(event.id()).execute(&mut **tx).await?;
                    effects.add();
                    anyhow::Ok(())
                }));
            }
        }
        Ok(running)
    }
}

impl fmt::Display for Contestant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Durable(1) => write!(f, "durable consumer, one by one"),
            Durable(workers) => write!(f, "durable consumer, {workers} workers without order"),
            Crate(lanes) => write!(f, "crate, {lanes} lanes"),
            Batches(lanes) => write!(f, "crate as a worker, {lanes} lanes, batches of {}", batches::SIZE),
            Sqlx(lanes) => write!(f, "crate with sqlx, {lanes} lanes"),
        }
    }
}
