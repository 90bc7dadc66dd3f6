//! How tests wait: for the relay's progress if possible, or for a random time.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use waljet_testbed::{Counters, Rig, Workload, wait_for};

use crate::LIMIT;

/// Waits until the stream holds exactly this many messages.
pub async fn stored(rig: &Rig, events: u64) -> Result<()> {
    wait_for(&format!("{events} stored events"), LIMIT, async || {
        let stored = rig.stored().await?;
        ensure!(stored == events, "{stored} are stored");
        Ok::<_, anyhow::Error>(true)
    })
    .await
    .with_context(|| rig.log())
}

/// Waits until more events are stored, so that the next fault hits a working relay.
pub async fn progress(rig: &Rig) -> Result<()> {
    let mut before = None;
    wait_for("the relay to continue", LIMIT, async || {
        // A stream without a leader does not answer.
        let stored = rig.stored().await?;
        Ok::<_, anyhow::Error>(stored > *before.get_or_insert(stored) + 50)
    })
    .await
    .with_context(|| rig.log())?;
    Ok(())
}

/// Waits as [`progress`] does, and then gives the load this many transactions, which have to span the next fault.
pub async fn next_phase(rig: &Rig, workload: &Workload, transactions: u64) -> Result<()> {
    // A stream without a leader does not answer.
    let before = wait_for("the stream to answer", LIMIT, async || rig.stored().await.map(Some)).await?;
    // These have about 100 events. So no backlog grows while a slow machine recovers from the last fault.
    workload.allow(30);
    let continues = async || anyhow::Ok(rig.stored().await? > before + 20);
    wait_for("the relay to continue", LIMIT, continues).await.with_context(|| rig.log())?;
    workload.allow(transactions);
    // The writers may have been waiting for this phase, and the fault has to hit them at work.
    let committed = || Counters::get(&workload.counters().committed);
    let under_way = committed() + transactions.min(10) / 2;
    wait_for("the load to continue", LIMIT, async || committed() >= under_way).await
}

/// Waits until the relay is not ready for this reason.
pub async fn not_ready_for(rig: &Rig, code: &str) -> Result<()> {
    wait_for(&format!("readiness to say {code}"), LIMIT, async || {
        let reason = rig.not_ready(LIMIT).await?;
        ensure!(reason.contains(code), "{reason}");
        Ok::<_, anyhow::Error>(true)
    })
    .await
}

/// Waits for a fixed time, for tests in which the time itself is the condition.
pub async fn nap(millis: u64) {
    tokio::time::sleep(Duration::from_millis(millis)).await;
}

/// Waits for a random time.
pub async fn pause(random: &mut fastrand::Rng, most_millis: u64) {
    nap(random.u64(20..most_millis)).await;
}

/// Returns the seed of a run: `WALJET_SEED`, or a new one.
pub fn seed() -> Result<u64> {
    match std::env::var("WALJET_SEED") {
        Ok(text) => text.parse().with_context(|| format!("WALJET_SEED is {text:?}, which is no number")),
        Err(_) => Ok(fastrand::u64(..)),
    }
}
