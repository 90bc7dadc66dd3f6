//! Power cuts as a disk makes them: each file of NATS is cut back, emptied or kept, independently.

use std::fs::{self, File};
use std::path::Path;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use fastrand::Rng;
use futures_util::future::try_join_all;
use tokio::runtime::Handle;
use tokio::task::spawn_blocking;
use waljet_integration::{LIMIT, nap, seed, status};
use waljet_testbed::{Pair, wait_for};

use super::losses::{SMALL_FILES, by_sequence, until_journaled};
use super::shop::{RUN, Shop};

/// The events before the first cut. They fill more than one file.
const AT_FIRST: u32 = 35;

fn damage(path: &Path, random: &mut Rng) -> Result<()> {
    if path.is_dir() {
        let mut files = fs::read_dir(path)?.map(|file| Ok(file?.path())).collect::<Result<Vec<_>>>()?;
        files.sort();
        return files.iter().try_for_each(|file| damage(file, random));
    }
    // Without its settings, the whole stream is gone. That must not be the usual result.
    let one_in = if path.file_stem().is_some_and(|name| name == "meta") { 12 } else { 3 };
    if random.u8(..one_in) == 0 {
        let file = File::options().write(true).open(path)?;
        let before = file.metadata()?.len();
        let after = if random.bool() { 0 } else { (before as f64 * random.f64()) as u64 };
        println!("  {} keeps {after} of {before} bytes", path.display());
        file.set_len(after)?;
    }
    Ok(())
}

async fn cut(shop: &mut Shop, random: &mut Rng) -> Result<()> {
    let (takes_relay, writes_index) = (random.u8(..4) == 0, random.bool());
    println!("  takes the relay: {takes_relay}, after the index: {writes_index}");
    if takes_relay {
        shop.rig.relay()?.kill()?;
    }
    // A server writes its index every two minutes, and when it stops.
    if writes_index {
        shop.rig.nats.stop().await?;
    } else {
        shop.rig.nats.kill().await?;
    }
    if !takes_relay {
        let has_noticed = async || anyhow::Ok(status(&shop.rig).await?["ready"] == false);
        wait_for("the relay to miss NATS", LIMIT, has_noticed).await?;
    }
    damage(&shop.rig.nats.store_dir().join("jetstream"), &mut random.fork())?;
    shop.rig.nats.start_again().await
}

/// Does what waljet says, until it reports no problem, and has nothing left to publish.
async fn operate(shop: &mut Shop, events: u32) -> Result<()> {
    let began = Instant::now();
    while began.elapsed() < 2 * LIMIT {
        if let Some(ended) = shop.rig.relay()?.ended()? {
            println!("  the relay has ended: {ended}");
            shop.restart(&RUN)?;
        }
        let status = status(&shop.rig).await.unwrap_or_default();
        if let Some(hint) = status["holes"]["hint"].as_str() {
            println!("  repairing {} events", status["holes"]["events"]);
            shop.repair(hint).await?;
        } else if status["hint"].as_str().is_some_and(|hint| hint.contains("waljet init")) {
            println!("  creating the stream");
            shop.init().await?;
            nap(500).await;
        } else if status["ready"] == true {
            // It may still publish the events after its checkpoint. Nothing would bring back an earlier one.
            return until_journaled(&shop.rig, events.into()).await;
        }
        nap(100).await;
    }
    bail!("no hint has helped: {}", status(&shop.rig).await?)
}

async fn survives(seed: u64, cuts: u32) -> Result<()> {
    let mut random = Rng::with_seed(seed);
    let shop = Shop::open_with(&Pair::newest()?, seed % 2 == 1, &[SMALL_FILES]).await?;
    let test = async |shop: &mut Shop| {
        let mut events = AT_FIRST;
        shop.place(1..=events).await?;
        until_journaled(&shop.rig, events.into()).await?;
        for number in 1..=cuts {
            println!("cut {number} of seed {seed}");
            let more = random.u32(1..=3);
            shop.place(events + 1..=events + more).await?;
            events += more;
            wait_for("the events", LIMIT, async || anyhow::Ok(shop.rig.stored().await? == u64::from(events))).await?;
            cut(shop, &mut random).await?;
            operate(shop, events).await.with_context(|| shop.rig.log())?;
            let stored = by_sequence(&shop.rig.nats.url()).await?;
            let is_right = stored.iter().all(|(at, message)| message.payload.contains(&format!("\"version\": {at}}}")));
            ensure!(is_right && stored.len() == events as usize, "green with {:?}:\n{}", stored.keys(), shop.rig.log());
        }
        shop.check_effects(events as usize).await.map(drop)
    };
    Box::pin(shop.with_readers(test)).await.with_context(|| format!("WALJET_SEED={seed}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn no_missing_event_is_overlooked_and_the_printed_repair_is_exact() -> Result<()> {
    survives(seed()?, 4).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn the_same_holds_after_a_hundred_losses() -> Result<()> {
        let first = seed()?;
        // A cut mostly waits, so five installations share the time. Each needs a thread, since stopping a relay blocks.
        let start = |seed: u64| spawn_blocking(move || Handle::current().block_on(Box::pin(survives(seed, 20))));
        let ended = try_join_all((0..5).map(|installation| start(first.wrapping_add(installation)))).await?;
        let failures: Vec<_> = ended.into_iter().filter_map(Result::err).map(|error| format!("{error:#}")).collect();
        ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
        Ok(())
    }
}
