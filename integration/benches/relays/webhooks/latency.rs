//! How long an event takes: at a steady rate, and when the owner has just disappeared.

use std::time::{Duration, Instant};

use anyhow::Result;

use super::setup::{Row, Setup};

const EVENTS: usize = 5000;
const EVERY: Duration = Duration::from_millis(2);
const INSERT: &str = "INSERT INTO outbox (aggregate_type, aggregate_id, event_type, tenant_id, payload)
    VALUES ('order', $1::bigint % 1000, 'created', '0', jsonb_build_object('n', $1, 'text', repeat('x', 1000)))";

pub(super) async fn from_commit(setup: &Setup) -> Result<Row> {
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
    Ok((format!("`INSERT` to receiver at {rate:.0}/s: median, p99"), format!("{p50:.1}, {p99:.1} ms")))
}

pub(super) async fn of_takeover(setup: &Setup) -> Result<Row> {
    setup.add_targets(1, "'ok'").await?;
    let owner = setup.rig.deliverer(&[], &[])?;
    setup.until("SELECT delivered = 0 FROM waljet.target_state").await?;
    let _standby = setup.rig.deliverer(&[], &[])?;
    // It answers nothing and closes no connection, like a machine that has disappeared.
    owner.signal(libc::SIGSTOP)?;
    let frozen = Instant::now();
    setup.client.execute(INSERT, &[&0_i64]).await?;
    let time = setup.take_arrivals(1).await?[0].0 - frozen;
    Ok(("takeover from a frozen deliverer".to_owned(), format!("{:.1} s", time.as_secs_f64())))
}
