//! How long nobody works after the owner's machine has disappeared.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use tokio::time::sleep;
use waljet_testbed::{Direction, Mode, Proxy};

use super::goal;
use super::servers::{Running, Servers, bill, consumer};
use crate::report::Spread;

pub(super) async fn measure(servers: &Servers, rounds: usize) -> Result<()> {
    let mut times = Vec::new();
    for round in 0..rounds {
        eprintln!("takeover, round {}", round + 1);
        // The result depends on the moment between two heartbeats.
        times.push(once(servers, Duration::from_secs_f64(1.0 + round as f64 / rounds as f64)).await?);
    }
    let Spread { least, most, .. } = Spread::of(times.into_iter());
    goal("takeover", &format!("{least:.1} to {most:.1} s"), "at most 15 s", most <= 15.0);
    Ok(())
}

async fn once(servers: &Servers, works_for: Duration) -> Result<f64> {
    servers.reset().await?;
    let (nats, postgres) = (Proxy::start(servers.nats.port())?, Proxy::start(servers.postgres.port())?);
    let mut owner =
        start(&format!("nats://127.0.0.1:{}", nats.port()), &servers.postgres.url_at(postgres.port())).await?;
    owner.reaches(1).await?;
    let mut standby = start(&servers.nats.url(), &servers.postgres.url()).await?;
    sleep(works_for).await;
    ensure!(standby.effects.get() == 0, "two processes work at once");
    // No byte passes any more, and no connection is closed.
    let began = Instant::now();
    postgres.set(Mode::Stall(Direction::Both))?;
    nats.set(Mode::Stall(Direction::Both))?;
    standby.reaches(1).await?;
    Ok(began.elapsed().as_secs_f64())
}

async fn start(nats: &str, postgres: &str) -> Result<Running> {
    let mut running = Running::default();
    let effects = running.effects.clone();
    running.spawn(consumer(nats, postgres).await?.run(async move |tx, event| {
        // So that transactions are open at the moment of the fault.
        sleep(Duration::from_millis(20)).await;
        bill(tx, event.id(), &effects).await
    }));
    Ok(running)
}
