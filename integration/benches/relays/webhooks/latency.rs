//! How long an event takes: at a steady rate, and when the owner has just disappeared.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::setup::Setup;
use crate::consumers::goal;
use crate::report::Spread;

const EVENTS: usize = 7500;
const EVERY: Duration = Duration::from_millis(2);
const INSERT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
    VALUES ('order', $1::bigint % 1000, 'created', '0', jsonb_build_object('n', $1, 'text', repeat('x', 1000)))";

pub(super) async fn from_commit(setup: &Setup) -> Result<()> {
    setup.add_targets(1, "'numbered'").await?;
    let _deliverer = setup.rig.deliverer(&[], &[])?;
    let insert = setup.client.prepare(INSERT).await?;
    setup.client.execute(&insert, &[&0_i64]).await?;
    setup.take_arrivals(1).await?;
    let (mut ticks, mut sent) = (tokio::time::interval(EVERY), Vec::new());
    for number in 0..EVENTS as i64 {
        ticks.tick().await;
        // Before the statement, so the time includes the commit itself.
        sent.push(Instant::now());
        setup.client.execute(&insert, &[&number]).await?;
    }
    let rate = EVENTS as f64 / sent[0].elapsed().as_secs_f64();
    let mut times: Vec<Duration> =
        setup.take_arrivals(EVENTS).await?.iter().map(|(at, number)| *at - sent[*number as usize]).collect();
    times.sort_unstable();
    let [p50, p99] = [50, 99].map(|share| times[EVENTS * share / 100].as_secs_f64() * 1000.0);
    goal(
        &format!("from the INSERT to the receiver at {rate:.0}/s"),
        &format!("p50 {p50:.1} ms, p99 {p99:.1} ms"),
        "p99 at most 8 ms",
        p99 <= 8.0,
    );
    Ok(())
}

pub(super) async fn of_takeover(setup: &Setup, rounds: usize) -> Result<()> {
    setup.add_targets(1, "'ok'").await?;
    let (mut owner, mut times) = (setup.rig.deliverer(&[], &[])?, Vec::new());
    for round in 0..rounds {
        setup.until(&format!("SELECT delivered = {round} FROM waljet.target_state")).await?;
        let standby = setup.rig.deliverer(&[], &[])?;
        // It answers nothing and closes no connection, like a machine that has disappeared.
        owner.signal(libc::SIGSTOP)?;
        let frozen = Instant::now();
        setup.client.execute(INSERT, &[&0_i64]).await?;
        times.push((setup.take_arrivals(1).await?[0].0 - frozen).as_secs_f64());
        owner = standby;
    }
    let Spread { least, most, .. } = Spread::of(times.into_iter());
    goal("takeover", &format!("{least:.1} to {most:.1} s"), "at most 15 s", most <= 15.0);
    Ok(())
}
