//! Events a second from a backlog. The contestants take turns.

use std::fmt;
use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use sqlx::postgres::PgPoolOptions;
use waljet_testbed::STREAM;

use self::Contestant::{Crate, Durable, Sqlx};
use super::servers::{INSERT, Running, Servers, bill, consumer};
use super::{durable, goal};
use crate::report::Spread;

/// The time after the first effects in which the remaining connections are opened, and the time that is measured.
const WARM_UP: Duration = Duration::from_millis(750);
const MEASURED: Duration = Duration::from_secs(3);

/// Each with its number of workers or lanes.
#[derive(Clone, Copy)]
enum Contestant {
    Durable(usize),
    Crate(usize),
    Sqlx(u32),
}

const ALL: [Contestant; 8] = [Durable(1), Durable(16), Crate(16), Sqlx(16), Crate(4), Crate(8), Crate(32), Crate(64)];

pub(super) async fn measure(servers: &Servers, rounds: usize) -> Result<()> {
    let mut rates = ALL.map(|_| Vec::new());
    for round in 1..=rounds {
        for (contestant, rates) in ALL.iter().zip(&mut rates) {
            eprintln!("throughput, round {round}: {contestant}");
            rates.push(contestant.rate(servers).await?);
        }
    }
    let spreads = rates.map(|rates| Spread::of(rates.into_iter()));
    println!("\n| consumer | events/s | least | most |\n| --- | --- | --- | --- |");
    for (contestant, Spread { median, least, most }) in ALL.iter().zip(spreads) {
        println!("| {contestant} | {median:.0} | {least:.0} | {most:.0} |");
    }
    println!();
    let [one_by_one, unordered, default, _, others @ .., most_lanes] = spreads.map(|spread| spread.median);
    let best = others.into_iter().fold(default.max(most_lanes), f64::max);
    for (what, ratio, least) in [
        ("16 lanes against one by one", default / one_by_one, 3.0),
        ("16 lanes against 16 workers without order", default / unordered, 0.9),
        ("64 lanes against the best number of lanes", most_lanes / best, 0.85),
    ] {
        goal(what, &format!("{ratio:.2}"), &format!("at least {least}"), ratio >= least);
    }
    Ok(())
}

impl Contestant {
    async fn rate(self, servers: &Servers) -> Result<f64> {
        servers.reset().await?;
        let mut running = self.start(servers).await?;
        running.reaches(100).await?;
        let before = running.until(servers.events / 2, WARM_UP).await?;
        let began = Instant::now();
        let after = running.until(servers.events, MEASURED).await?;
        ensure!(after > before, "{self} has processed nothing");
        Ok(f64::from(after - before) / began.elapsed().as_secs_f64())
    }

    async fn start(self, servers: &Servers) -> Result<Running> {
        let mut running = Running::default();
        let (nats, postgres, effects) = (servers.nats.url(), servers.postgres.url(), running.effects.clone());
        match self {
            Durable(workers) => durable::start(servers, workers, &mut running).await?,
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
            Sqlx(lanes) => write!(f, "crate with sqlx, {lanes} lanes"),
        }
    }
}
