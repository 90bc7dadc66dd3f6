//! Requests a second from a backlog, from the first arrival to the last.

use anyhow::Result;

use super::plain;
use super::setup::Setup;
use crate::consumers::goal;
use crate::meter::Cpu;
use crate::report::Spread;

const EVENTS: usize = 100_000;
const CONCURRENCY: usize = 50;

pub(super) async fn beside_plain_client(setup: &Setup, rounds: usize) -> Result<()> {
    setup.add_targets(1, "'ok'").await?;
    setup.store(EVENTS, "0", "n % 1000").await?;
    // An endpoint that does nothing shows the cost of the sender. One that takes a moment is closer to a real one.
    for (path, endpoint, events) in [("ok", "at once", EVENTS), ("late", "after 2 ms", EVENTS / 4)] {
        let (url, mut rates) = (setup.receiver.url(path), [const { Vec::new() }; 3]);
        for _ in 0..rounds {
            let uri = url.parse()?;
            tokio::task::spawn_blocking(move || plain::send(&uri, events, CONCURRENCY)).await??;
            rates[0].push(rate(setup, events).await?);
            for (order, rates) in ["none", "aggregate"].iter().zip(&mut rates[1..]) {
                rates.push(
                    deliver(
                        setup,
                        &format!(r#"url = '{url}', concurrency = {CONCURRENCY}, "order" = '{order}'"#),
                        events,
                    )
                    .await?,
                );
            }
        }
        println!("the endpoint answers {endpoint}; plain client: {}", described(&rates[0]));
        compare("  without order", &rates[1], &rates[0], 0.7);
        compare("  with order", &rates[2], &rates[0], 0.6);
    }
    Ok(())
}

pub(super) async fn beside_silent_targets(setup: &Setup, rounds: usize) -> Result<()> {
    setup.add_targets(1000, "CASE WHEN t < 100 THEN 'silent' ELSE 'ok' END").await?;
    setup.store(EVENTS, "n * 7 % 1000", "n % 10000").await?;
    let (mut alone, mut beside) = (Vec::new(), Vec::new());
    for round in 0..rounds {
        // The log of attempts grows from run to run, so each is first by turns.
        let mut runs = [("{}", &mut alone), ("{*}", &mut beside)];
        runs.rotate_left(round % 2);
        for (events, rates) in runs {
            rates.push(deliver(setup, &format!("events = '{events}' WHERE name::int < 100"), EVENTS / 10 * 9).await?);
        }
    }
    println!("900 targets alone: {}", described(&alone));
    compare("beside 100 that never answer", &beside, &alone, 0.95);
    Ok(())
}

/// Lets a new deliverer begin with the first event, after a change of the targets.
async fn deliver(setup: &Setup, change: &str, events: usize) -> Result<f64> {
    let forget = "TRUNCATE waljet.delivery, waljet.target_state, waljet.target_event, waljet.target_recent, waljet.target_change";
    setup.client.batch_execute(&format!("UPDATE waljet.target SET {change}; {forget}")).await?;
    let broker = || Cpu::of(setup.rig.nats.pid().unwrap_or_default());
    let (before, mut deliverer) = (broker()?, setup.rig.deliverer(&[], &[])?);
    let rate = rate(setup, events).await?;
    let [own, broker] =
        [Cpu::of(deliverer.pid())?, broker()?.since(before)].map(|cpu| cpu.total() * 1e6 / events as f64);
    eprintln!("  {rate:.0}/s; CPU for each: deliverer {own:.1} µs, nats-server {broker:.1} µs");
    deliverer.kill()?;
    // The receiver may still be reading its last requests.
    tokio::time::sleep(std::time::Duration::from_millis(100)).await;
    setup.arrivals().clear();
    Ok(rate)
}

async fn rate(setup: &Setup, events: usize) -> Result<f64> {
    let arrivals = setup.take_arrivals(events).await?;
    Ok(events as f64 / (arrivals[events - 1].0 - arrivals[0].0).as_secs_f64())
}

fn described(rates: &[f64]) -> String {
    let Spread { median, least, most } = Spread::of(rates.iter().copied());
    format!("{median:.0}/s ({least:.0} to {most:.0})")
}

fn compare(what: &str, rates: &[f64], with: &[f64], least: f64) {
    let ratio = Spread::of(rates.iter().zip(with).map(|(rate, other)| rate / other)).median;
    goal(what, &format!("{}, {ratio:.2} ×", described(rates)), &format!("at least {least} ×"), ratio >= least);
}
