//! Everything is killed under load, and the committed events must equal the stored ones.
//!
//! The moments come from a seed, which is printed; `WALJET_SEED=7` repeats it. Random schedules of all faults are in
//! `soak`.

use std::time::Duration;

use anyhow::{Result, ensure};
use waljet_integration::{
    LIMIT, end_walsender, newest, next_phase, not_ready_for, oldest, options, pause, seed, status,
};
use waljet_testbed::{Durability, Pair, Rig, Workload, WorkloadOptions, wait_for};

/// Kills in each of the tests that kill one thing again and again.
const KILLS: usize = 20;

/// The transactions around one kill. They last for at least 125 ms.
const PHASE: u64 = 50;

fn printed_seed() -> Result<u64> {
    let seed = seed()?;
    println!("repeat with WALJET_SEED={seed}");
    Ok(seed)
}

/// A moderate load, so that a kill hits the servers in the middle of their work.
async fn seeded_load(rig: &Rig, seed: u64) -> Result<Workload> {
    Workload::start(WorkloadOptions { rate: Some(400.0), seed, ..WorkloadOptions::new(rig.postgres.url()) }).await
}

/// Stops the load, waits until all is stored, and reads the comparison.
async fn compare(rig: &Rig, workload: Workload) -> Result<()> {
    workload.stop().await;
    rig.settle(LIMIT).await?;
    let comparison = rig.compare().await?;
    println!("{comparison}");
    ensure!(comparison.committed > 100, "there was hardly any load: {comparison}");
    comparison.check()
}

async fn kill_the_relay(mut rig: Rig) -> Result<()> {
    let mut random = fastrand::Rng::with_seed(printed_seed()?);
    rig.up().await?;
    let workload = seeded_load(&rig, random.u64(..)).await?;
    let (mut kills_at_work, mut earlier_log) = (0, 0);
    for kill in 1..=KILLS {
        workload.allow(PHASE);
        // Every fifth kill does not wait for the relay, so that it can hit the start.
        if kill % 5 != 0 {
            rig.ready().await?;
            next_phase(&rig, &workload, PHASE).await?;
        }
        pause(&mut random, 100).await;
        rig.relay()?.kill()?;
        let log = rig.log();
        kills_at_work += usize::from(log[earlier_log..].contains("stream open"));
        earlier_log = log.len();
        rig.relay()?.start_again()?;
    }
    println!("{kills_at_work} of {KILLS} kills hit a working relay");
    ensure!(kills_at_work >= KILLS - KILLS / 5, "too few kills hit a working relay");
    compare(&rig, workload).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_relay_that_is_killed_twenty_times_loses_and_duplicates_nothing() -> Result<()> {
    kill_the_relay(newest().await?).await
}

async fn kill_the_broker(mut rig: Rig) -> Result<()> {
    let mut random = fastrand::Rng::with_seed(printed_seed()?);
    rig.up().await?;
    let workload = seeded_load(&rig, random.u64(..)).await?;
    for kill in 1..=KILLS {
        workload.allow(PHASE);
        // Every fifth kill does not wait for the relay, so that it can hit the recovery from the last one.
        if kill % 5 != 0 {
            next_phase(&rig, &workload, PHASE).await?;
        }
        pause(&mut random, 100).await;
        rig.nats.kill().await?;
        pause(&mut random, 200).await;
        rig.nats.start_again().await?;
    }
    compare(&rig, workload).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_that_is_killed_twenty_times_loses_and_duplicates_nothing() -> Result<()> {
    kill_the_broker(newest().await?).await
}

/// A crash test needs durable commits, so this server syncs to disk.
async fn kill_postgres(pair: &Pair) -> Result<()> {
    let mut random = fastrand::Rng::with_seed(printed_seed()?);
    let mut options = options(pair)?;
    options.postgres.durability = Durability::Durable;
    let mut rig = Rig::start(options).await?;
    rig.up().await?;
    let workload = seeded_load(&rig, random.u64(..)).await?;
    for round in 0..8 {
        workload.allow(PHASE);
        // Some crashes do not wait for the relay, so that they can hit the recovery from the last one.
        if round % 3 != 2 {
            next_phase(&rig, &workload, 2 * PHASE).await?;
        }
        pause(&mut random, 200).await;
        if round % 2 == 0 {
            rig.postgres.kill().await?;
        } else {
            rig.postgres.stop_immediate().await?;
        }
        rig.postgres.start_again().await?;
    }
    compare(&rig, workload).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_database_that_crashes_again_and_again_loses_and_duplicates_nothing() -> Result<()> {
    kill_postgres(&Pair::newest()?).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_is_full_holds_all_back_and_continues_when_room_is_made() -> Result<()> {
    let mut rig = newest().await?;
    rig.up().await?;
    let client = async_nats::connect(rig.nats.url()).await?;
    let context = async_nats::jetstream::new(client);
    let mut config = context.get_stream("OUTBOX").await?.cached_info().config.clone();
    config.max_messages = 200;
    config.discard = async_nats::jetstream::stream::DiscardPolicy::New;
    context.update_stream(&config).await?;
    let workload = seeded_load(&rig, printed_seed()?).await?;
    workload.allow(4 * PHASE);
    not_ready_for(&rig, "stream-full").await?;
    let client = waljet_testbed::connect(&rig.postgres.url()).await?;
    let confirmed = if rig.polls() {
        "SELECT confirmed_lsn::text FROM waljet.checkpoint"
    } else {
        "SELECT confirmed_flush_lsn::text FROM pg_replication_slots"
    };
    // The events that fit are confirmed, if necessary after a read-back. Then the position stops moving.
    let position = async || Ok::<String, anyhow::Error>(client.query_one(confirmed, &[]).await?.get(0));
    wait_for("the position to stop moving", LIMIT, async || {
        let before = position().await?;
        tokio::time::sleep(Duration::from_secs(2)).await;
        ensure!(position().await? == before && rig.stored().await? == 200, "it moved on from {before}");
        Ok::<_, anyhow::Error>(true)
    })
    .await?;
    let committed: i64 = client.query_one("SELECT count(*) FROM outbox", &[]).await?.get(0);
    ensure!(committed > 200, "nothing was committed past what found room");
    not_ready_for(&rig, "stream-full").await?;
    let process = rig.relay()?.pid();
    config.max_messages = -1;
    workload.allow(2 * PHASE);
    context.update_stream(&config).await?;
    let continues = async || Ok::<_, anyhow::Error>(rig.stored().await? > 200);
    wait_for("events to be stored again", LIMIT, continues).await?;
    rig.ready().await?;
    compare(&rig, workload).await?;
    ensure!(rig.relay()?.pid() == process && rig.relay()?.ended()?.is_none(), "the relay was restarted");
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_relay_that_wakes_up_after_a_takeover_duplicates_and_reorders_nothing() -> Result<()> {
    let mut rig = newest().await?;
    rig.set("nats.duplicate_window", "100ms")?;
    rig.up().await?;
    let workload = seeded_load(&rig, printed_seed()?).await?;
    next_phase(&rig, &workload, 20 * PHASE).await?;
    rig.relay()?.signal(libc::SIGSTOP)?;
    // Meanwhile, the frozen relay's socket fills with events that the second one will publish.
    let mut second = rig.second_relay()?;
    wait_for("the second relay to stand by", LIMIT, async || second.log().contains("slot-active")).await?;
    end_walsender(&rig).await?;
    wait_for("the second relay to take over", LIMIT, async || second.log().contains("stream open")).await?;
    next_phase(&rig, &workload, 4 * PHASE).await?;
    // NATS does not show when it has forgotten their ids.
    tokio::time::sleep(Duration::from_millis(500)).await;

    rig.relay()?.signal(libc::SIGCONT)?;
    not_ready_for(&rig, "slot-active").await?;
    next_phase(&rig, &workload, PHASE).await?;
    second.kill()?;
    rig.ready().await?;
    compare(&rig, workload).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_frozen_relay_that_wakes_up_neither_duplicates_nor_confirms() -> Result<()> {
    let mut rig = newest().await?;
    rig.postgres.set(&[("wal_sender_timeout", "2s")]).await?;
    rig.up().await?;
    let workload = seeded_load(&rig, printed_seed()?).await?;
    next_phase(&rig, &workload, 20 * PHASE).await?;
    rig.relay()?.signal(libc::SIGSTOP)?;
    tokio::time::sleep(Duration::from_secs(4)).await;
    rig.relay()?.signal(libc::SIGCONT)?;
    rig.ready().await?;
    compare(&rig, workload).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_second_relay_waits_and_takes_over_within_two_seconds_of_the_first_ones_death() -> Result<()> {
    let mut rig = newest().await?;
    rig.init().await?;
    let mut first = rig.second_relay()?;
    wait_for("the first relay to stream", LIMIT, async || first.log().contains("stream open")).await?;
    let workload = seeded_load(&rig, printed_seed()?).await?;
    workload.allow(PHASE);
    rig.start_relay()?;
    not_ready_for(&rig, "slot-active").await?;
    // The machine may be busy, so no time is measured. The test checks the longest pause that the relay plans before a retry.
    let mut longest = 0.0_f64;
    wait_for("the second relay to try again and again", LIMIT, async || {
        let fault = status(&rig).await?["source"]["fault"].clone();
        longest = longest.max(fault["next_attempt_seconds"].as_f64().unwrap_or(0.0));
        Ok::<_, anyhow::Error>(fault["attempts"].as_u64() > Some(12))
    })
    .await?;
    ensure!(longest > 0.0 && longest < 2.0, "it waits for up to {longest} s");
    assert!(rig.relay()?.ended()?.is_none(), "{}", rig.log());
    next_phase(&rig, &workload, 4 * PHASE).await?;
    first.kill()?;
    rig.ready().await?;
    compare(&rig, workload).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_that_is_killed_twenty_times_loses_and_duplicates_nothing_on_the_oldest_servers() -> Result<()> {
        kill_the_relay(oldest().await?).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_broker_that_is_killed_twenty_times_loses_and_duplicates_nothing_on_the_oldest_servers() -> Result<()> {
        kill_the_broker(oldest().await?).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn a_database_that_crashes_again_and_again_loses_and_duplicates_nothing_on_the_oldest_servers() -> Result<()>
    {
        kill_postgres(&Pair::oldest()?).await
    }
}
