//! A random run for each publisher mode, on one broker.
//!
//! `fast`, `chain` and `atomic` have a duplicate window of 1 s. They do not depend on it, because the broker refuses a late copy for its
//! wrong position. `lanes` and `serial` do depend on it: a message that is stuck in an old connection or in a frozen relay arrives late,
//! and only its id shows that it is a copy. So their window is [`LONGEST_HANG`]. Only outages last longer. In those, the relay is killed
//! and no message is stuck, so the read-back alone prevents duplicates, as in the other modes.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use waljet_integration::pause;
use waljet_testbed::{Comparison, Pair, wait_for};

use super::bench::Bench;
use super::fault::{Fault, all};
use super::schedule::Schedule;
use super::tally::read_backs;
use super::{LIMIT, length, pairs, printed_seed, soak_minutes};

/// The longest delay of a message. It occurs when a relay is frozen until another one takes over.
const LONGEST_HANG: Duration = Duration::from_secs(20);

/// How long the duplicate window is in this mode.
fn window(mode: &str) -> Duration {
    if matches!(mode, "fast" | "chain" | "atomic") { Duration::from_secs(1) } else { LONGEST_HANG }
}

async fn whatever_happens(mode: &str, check: fn(&Comparison) -> Result<()>) -> Result<()> {
    for (name, pair) in pairs(mode)? {
        run(&name, &pair, mode).await.and_then(|comparison| check(&comparison)).context(name)?;
    }
    Ok(())
}

async fn run(name: &str, pair: &Pair, mode: &str) -> Result<Comparison> {
    let (length, soak) = (length(), soak_minutes().is_some());
    let mut random = fastrand::Rng::with_seed(printed_seed(name)?);
    let window = window(mode);
    let outage = window + Duration::from_secs(4);
    let mut bench = Bench::start(pair, mode, window, random.u64(..)).await?;
    // One outage in a short run, too.
    let first: &[Fault] = if mode == "fast" && !soak { &[Fault::Outage(outage)] } else { &[] };
    let mut schedule = Schedule::new(first, all(soak, outage));
    let end = Instant::now() + length;
    for round in (0_u64..).take_while(|_| Instant::now() < end) {
        // Every third fault does not wait for the relay, so that it can hit the recovery from the last one.
        if round % 3 != 2 {
            bench.next_phase().await?;
        }
        pause(&mut random, 1_500).await;
        let Some(fault) = schedule.next(&mut random) else { break };
        fault.happen(&mut bench, &mut random).await.map_err(|error| error.context(format!("{fault:?}")))?;
    }
    bench.end().await
}

#[tokio::test(flavor = "multi_thread")]
async fn in_fast_mode_each_event_is_stored_once_whatever_happens() -> Result<()> {
    whatever_happens("fast", Comparison::check).await
}

/// The relay is killed at work and PostgreSQL forgets what was confirmed since its last checkpoint; when both are back, the broker has
/// forgotten the ids. In every mode the stream itself prevents duplicates.
async fn outage(mode: &str) -> Result<Comparison> {
    let mut bench = Bench::start(&Pair::newest()?, mode, Duration::from_secs(1), printed_seed(mode)?).await?;
    for _ in 0..2 {
        bench.next_phase().await?;
        // The time is the condition: the broker does not show its window.
        Fault::Outage(Duration::from_millis(1_500)).happen(&mut bench, &mut fastrand::Rng::new()).await?;
    }
    bench.rig.ready().await?;
    let skipped = wait_for("events to come again, or nothing was tested", LIMIT, async || {
        let skipped = waljet_integration::status(&bench.rig).await?["events"]["skipped"].as_u64();
        Ok::<_, anyhow::Error>(skipped.filter(|skipped| *skipped > 0))
    })
    .await?;
    let (times, events) = read_backs(&bench.rig.log());
    ensure!(times > 0 && events >= skipped, "{skipped} were skipped, the log says {events}");
    bench.end().await
}

#[tokio::test(flavor = "multi_thread")]
async fn in_fast_mode_an_outage_past_the_duplicate_window_duplicates_nothing() -> Result<()> {
    outage("fast").await?.check()
}

#[tokio::test(flavor = "multi_thread")]
async fn in_chain_mode_an_outage_past_the_duplicate_window_duplicates_nothing() -> Result<()> {
    outage("chain").await?.check()
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn in_chain_mode_each_event_is_stored_once_whatever_happens() -> Result<()> {
        whatever_happens("chain", Comparison::check).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_atomic_mode_each_event_is_stored_once_whatever_happens() -> Result<()> {
        whatever_happens("atomic", Comparison::check).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_serial_mode_each_event_is_stored_once_whatever_happens() -> Result<()> {
        whatever_happens("serial", Comparison::check).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_lanes_mode_each_event_is_stored_once_in_key_order_whatever_happens() -> Result<()> {
        whatever_happens("lanes", Comparison::check_by_key).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_lanes_mode_an_outage_past_the_duplicate_window_duplicates_nothing() -> Result<()> {
        outage("lanes").await?.check_by_key()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_serial_mode_an_outage_past_the_duplicate_window_duplicates_nothing() -> Result<()> {
        outage("serial").await?.check()
    }
}
