//! The relay's memory does not depend on the size of a transaction.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use waljet_integration::{newest, status};
use waljet_testbed::{Rig, large_transaction, wait_for};

use crate::common::bounds::{LIMIT, memory_kib, peak_kib, size};

/// The most memory that the relay may take, in MiB: what is documented for a transaction of any size.
const MOST_MIB: u64 = 64;

/// Rows of the large transaction.
fn large_rows() -> u32 {
    size("WALJET_LARGE_ROWS", 200_000) as u32
}

/// The padding that makes a row 600 bytes long when the relay receives it.
const FILLER: u32 = 480;

/// Checks that the counts of all outcomes add up to `events`. Returns how many were found stored.
async fn all_counted(rig: &Rig, events: u32) -> Result<u64> {
    let counts = status(rig).await?["events"].clone();
    let [stored, duplicate, skipped] =
        ["stored", "duplicate", "skipped"].map(|name| counts[name].as_u64().unwrap_or(0));
    ensure!(stored + duplicate + skipped == u64::from(events), "{counts}, expected {events} in all");
    Ok(skipped)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_of_any_size_runs_in_64_mib() -> Result<()> {
    let rows = large_rows();
    let mut rig = newest().await?;
    rig.up().await?;
    let pid = rig.relay()?.pid();
    let (idle, code) = (memory_kib(pid, "VmRSS"), memory_kib(pid, "RssFile"));
    large_transaction(&rig.postgres.url(), rows, FILLER).await?;
    let start = Instant::now();
    rig.settle(LIMIT).await?;
    let took = start.elapsed();
    let most = peak_kib(pid, code);
    println!(
        "{rows} rows in {took:?}, {:.0} a second; resident memory {idle:?} KiB idle, {most:?} KiB at most",
        f64::from(rows) / took.as_secs_f64()
    );
    if let Some(most) = most {
        ensure!(most < MOST_MIB << 10, "{most} KiB");
    }
    all_counted(&rig, rows).await?;
    assert_eq!(rig.stored().await?, u64::from(rows));
    Ok(())
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn a_relay_killed_in_the_middle_of_a_large_transaction_stores_none_of_it_twice() -> Result<()> {
        let rows = large_rows();
        let mut rig = newest().await?;
        // So short that the ids are forgotten: only the stream itself shows what is stored.
        rig.set("nats.duplicate_window", "1s")?;
        rig.up().await?;
        large_transaction(&rig.postgres.url(), rows, FILLER).await?;
        let middle = async |share: u64| {
            let part = u64::from(rows) * share / 10;
            wait_for("a part of it", LIMIT, async || Ok::<_, anyhow::Error>(rig.stored().await? > part)).await
        };
        // Early, so that the relay is killed before it has finished, even on a busy machine.
        middle(2).await?;
        rig.relay()?.kill()?;
        // No condition to wait for: the broker does not show its window.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        let stored = rig.stored().await?;
        ensure!(stored < u64::from(rows), "it was through already");
        rig.relay()?.start_again()?;
        let start = Instant::now();
        rig.settle(LIMIT).await?;
        let pid = rig.relay()?.pid();
        println!(
            "{stored} were stored, the rest took {:?}, at most {:?} KiB",
            start.elapsed(),
            memory_kib(pid, "VmHWM")
        );
        let skipped = all_counted(&rig, rows).await?;
        ensure!(skipped >= stored, "{skipped} of {stored} were found");
        let comparison = rig.compare().await?;
        comparison.check()?;
        assert_eq!(comparison.stored, u64::from(rows));
        if let Some(most) = peak_kib(pid, None) {
            ensure!(most < MOST_MIB << 10, "{most} KiB");
        }
        Ok(())
    }
}
