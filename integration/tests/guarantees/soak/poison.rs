//! A random run with events among the load that the relay must refuse, and an operator who fixes them between the faults.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use serde_json::Value;
use waljet_integration::{pause, run_cli, status};
use waljet_testbed::{Comparison, Pair, Rig, connect, wait_for};

use super::bench::Bench;
use super::fault::all;
use super::schedule::Schedule;
use super::{LIMIT, length, printed_seed, soak_minutes};
use crate::common::dead_letters::list;

/// As in the modes that depend on the duplicate window: a delayed message arrives within this time.
const WINDOW: Duration = Duration::from_secs(20);

/// Commits an event of an order of the load, with a header that only the relay may set.
const REFUSED: &str = "
    WITH changed AS (UPDATE orders SET version = version + 1 WHERE id = $1 RETURNING version)
    INSERT INTO outbox (aggregate_type, aggregate_id, event_type, payload, headers)
    SELECT 'order', $1::text, 'changed', jsonb_build_object('order', $1, 'version', version), '{\"Nats-Rollup\": \"all\"}'
    FROM changed";

/// Commits some invalid events if the database is available. The table shows later which commits succeeded.
async fn poison(rig: &Rig, random: &mut fastrand::Rng) -> Result<()> {
    let client = connect(&rig.postgres.url()).await?;
    for _ in 0..random.usize(1..5) {
        client.execute(REFUSED, &[&random.i32(1..=50)]).await?;
    }
    Ok(())
}

/// Describes the first open dead letters, and those that the relay knows, for a run that stands still.
async fn standstill(rig: &Rig) -> String {
    let line = |letter: &Value| {
        ["letter", "state", "reason", "aggregate_id", "position"].map(|name| letter[name].to_string()).join(" ")
    };
    let lines = |letters: Vec<Value>| letters.iter().take(100).map(line).collect::<Vec<_>>().join("\n");
    let open = list(rig, &[]).await.map_or_else(|error| error.to_string(), lines);
    let known = status(rig).await.map(|status| status["dead_letter_store"].to_string());
    format!("{}\nopen dead letters:\n{open}\nthe relay knows: {known:?}", rig.log())
}

/// Fixes each dead letter as an operator would. Returns how many were fixed, and how many are still open.
pub(super) async fn fix(rig: &Rig) -> Result<(usize, usize)> {
    let letters = list(rig, &[]).await?;
    let mut fixed = 0;
    for letter in letters.iter().filter(|letter| letter["state"] == "dead") {
        let number = letter["letter"].to_string();
        let edited =
            run_cli(rig, &["dead-letters", "edit", &number, "--null", "headers", "--reason", "poison"]).await?;
        let retried = run_cli(rig, &["dead-letters", "retry", &number]).await?;
        fixed += usize::from(edited.code == 0 && retried.code == 0);
    }
    Ok((fixed, letters.len()))
}

async fn whatever_happens(mode: &str, store: &str) -> Result<Comparison> {
    let (length, soak) = (length(), soak_minutes().is_some());
    let mut random = fastrand::Rng::with_seed(printed_seed(&format!("poison, {mode}, {store}"))?);
    let mut bench =
        Bench::start_with(&Pair::newest()?, mode, WINDOW, random.u64(..), &[("dead_letter.store", store)]).await?;
    let mut schedule = Schedule::new(&[], all(soak, WINDOW + Duration::from_secs(4)));
    let (end, mut fixed) = (Instant::now() + length, 0);
    for round in (0_u64..).take_while(|_| Instant::now() < end) {
        // Dead letters may hold up all aggregates, so only readiness shows that the relay works. Every third fault does
        // not wait for that, so that it can hit the recovery from the last one.
        if round % 3 != 2 {
            bench.rig.ready().await?;
        }
        // Each of these may fail because a server is unavailable.
        poison(&bench.rig, &mut random).await.ok();
        pause(&mut random, 1_500).await;
        let Some(fault) = schedule.next(&mut random) else { break };
        fault.happen(&mut bench, &mut random).await.map_err(|error| error.context(format!("{fault:?}")))?;
        if random.bool() {
            fixed += fix(&bench.rig).await.map_or(0, |(fixed, _)| fixed);
        }
    }
    // A relay may be in a long pause by now.
    wait_for("the relay to be ready", LIMIT, async || bench.rig.ready().await.map(|()| true)).await?;
    // The parked events of a busy aggregate are published batch by batch. That does not end before the load stops.
    bench.stop_load().await;
    poison(&bench.rig, &mut random).await?;
    // The last event comes after all events that can be refused.
    let seen = async || Ok::<_, anyhow::Error>(fix(&bench.rig).await?.0 > 0);
    let mut stored = bench.rig.stored().await?;
    while let Err(error) = wait_for("the last of them to be set aside", LIMIT, seen).await {
        let now_stored = bench.rig.stored().await?;
        if std::mem::replace(&mut stored, now_stored) == now_stored {
            return Err(error.context(standstill(&bench.rig).await));
        }
    }
    // There may be tens of thousands, and their speed depends on the machine. So only a standstill is a fault.
    let mut least = usize::MAX;
    while least > 0 {
        let fewer = async || {
            let (fixed, waiting) = fix(&bench.rig).await?;
            ensure!(waiting < least, "{waiting} wait, of which {fixed} were fixed now");
            Ok::<_, anyhow::Error>(Some(waiting))
        };
        least = match wait_for("dead letters to be closed", LIMIT, fewer).await {
            Ok(waiting) => waiting,
            Err(error) => return Err(error.context(standstill(&bench.rig).await)),
        };
    }
    println!("poison, {mode}, {store}: {fixed} dead letters were fixed under faults");
    bench.end().await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn in_fast_mode_dead_letters_in_postgres_lose_no_event_whatever_happens() -> Result<()> {
        whatever_happens("fast", "postgres").await?.check_by_key()
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn in_lanes_mode_dead_letters_in_jetstream_lose_no_event_whatever_happens() -> Result<()> {
        whatever_happens("lanes", "nats").await?.check_by_key()
    }
}
