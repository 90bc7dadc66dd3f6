//! Workers, webhooks and the crate continue while NATS loses messages again and again.

use anyhow::{Context, Result, bail, ensure};
use waljet_integration::{LIMIT, load, messages, nap, pause, seed};
use waljet_testbed::{Pair, Rig, wait_for};

use super::losses::{cut_power, lose_disk};
use super::shop::Shop;

/// Whether other processes crash, too.
#[derive(Clone, Copy, PartialEq)]
enum Kills {
    None,
    Some,
}

/// Checks that the stream has the ids that were `seen` at the same sequences, as far as it goes, and adds the others.
async fn compare_ids(rig: &Rig, seen: &mut Vec<String>) -> Result<()> {
    for (index, message) in messages(rig).await?.into_iter().enumerate() {
        let id = message.headers.as_ref().and_then(|headers| headers.get("Nats-Msg-Id")).context("an id")?.as_str();
        seen.extend((index == seen.len()).then(|| id.to_owned()));
        ensure!(seen[index] == id, "sequence {} had {}, and has {id}:\n{}", index + 1, seen[index], rig.log());
    }
    Ok(())
}

async fn survives(pair: &Pair, polls: bool, (losses, kills): (u32, Kills)) -> Result<()> {
    let seed = seed()?;
    let mut shop = Shop::open(pair, polls).await?;
    let readers = shop.readers();
    let faults = async {
        shop.until_declared().await?;
        let (workload, mut random) = (load(&shop.rig, 10.0).await?, fastrand::Rng::with_seed(seed));
        wait_for("the first events", LIMIT, async || anyhow::Ok(shop.rig.stored().await? > 50)).await?;
        let mut seen = Vec::new();
        for loss in 0..losses {
            compare_ids(&shop.rig, &mut seen).await?;
            if loss % 3 == 1 {
                lose_disk(&shop.rig.nats).await?;
                shop.init().await?;
            } else {
                cut_power(&shop.rig.nats, random.f64().powi(3)).await?;
            }
            // The next fault may come during the refill, or when all readers work again.
            pause(&mut random, 1_500).await;
            match random.u8(..5) {
                0 if kills == Kills::Some => shop.rig.relay()?.start_again()?,
                1 if kills == Kills::Some => {
                    shop.rig.postgres.kill().await?;
                    shop.rig.postgres.start_again().await?;
                }
                2 => continue,
                _ => {}
            }
            if random.bool() {
                shop.rig.ready().await?;
                nap(500).await;
            }
            ensure!(shop.rig.relay()?.ended()?.is_none(), "the relay has ended:\n{}", shop.rig.log());
        }
        workload.stop().await;
        let repeated = shop.check().await?;
        compare_ids(&shop.rig, &mut seen).await?;
        let (events, log) = (shop.rig.stored().await?, shop.rig.log());
        let refills = log.matches("the stream is refilled").count();
        println!("{losses} losses, {refills} refills, {events} events, {repeated} repeated webhooks");
        ensure!(refills > 0 && !log.contains("catching up from the table"), "{log}");
        ensure!(kills == Kills::Some || repeated == 0, "{repeated} webhooks were repeated:\n{log}");
        Ok(())
    };
    let result = tokio::select! {
        ended = Box::pin(readers) => ended.and_then(|()| bail!("the readers have ended")),
        checked = Box::pin(faults) => checked,
    };
    result.with_context(|| format!("WALJET_SEED={seed}"))
}

#[tokio::test(flavor = "multi_thread")]
async fn with_a_slot_nothing_happens_twice_after_losses_of_nats() -> Result<()> {
    survives(&Pair::newest()?, false, (4, Kills::None)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn with_polling_nothing_happens_twice_after_losses_of_nats_and_kills() -> Result<()> {
    survives(&Pair::newest()?, true, (4, Kills::Some)).await
}

mod long {
    use super::*;

    #[tokio::test(flavor = "multi_thread")]
    async fn nothing_happens_twice_after_losses_of_nats_on_the_oldest_servers() -> Result<()> {
        survives(&Pair::oldest()?, false, (6, Kills::Some)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn with_a_slot_nothing_happens_twice_after_a_hundred_losses() -> Result<()> {
        survives(&Pair::newest()?, false, (100, Kills::Some)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn with_polling_nothing_happens_twice_after_a_hundred_losses() -> Result<()> {
        survives(&Pair::newest()?, true, (100, Kills::Some)).await
    }
}
