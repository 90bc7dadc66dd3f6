//! Routine work is not an incident.
//!
//! A seed shuffles the [steps](Step), and decides beside which of them transactions stay open. Each event must arrive
//! once and in order, while those transactions last. The relay must stay ready, log no warning and not restart its main
//! loop, and `init`, `check` and `status` must succeed. `WALJET_SEED` repeats the steps, but not their timing.

mod copies;
mod previous_release;

use anyhow::{Context, Result, ensure};
use fastrand::Rng;
use waljet_integration::routine::{Site, Step, Variant};
use waljet_integration::{options, seed};
use waljet_testbed::Pair;

const SLOT: Variant = Variant { polls: false, has_own_table: false, is_work_queue: false };
const POLLING: Variant = Variant { polls: true, ..SLOT };
const OWN_TABLE: Variant = Variant { has_own_table: true, ..SLOT };

const fn on_a_work_queue(variant: Variant) -> Variant {
    Variant { is_work_queue: true, ..variant }
}

/// Returns each step this many times. `WALJET_STEPS` can name the steps to keep, as in `Restart,Import`.
fn steps(variant: Variant, times: usize) -> Vec<Step> {
    let mut steps = Step::all(variant).repeat(times);
    if let Ok(names) = std::env::var("WALJET_STEPS") {
        steps.retain(|step| names.split(',').any(|name| name == format!("{step:?}")));
    }
    steps
}

async fn is_no_incident(variant: Variant, seed: u64, mut steps: Vec<Step>) -> Result<()> {
    println!("WALJET_SEED={seed}");
    let mut random = Rng::with_seed(seed);
    random.shuffle(&mut steps);
    let mut site = Site::start(options(&Pair::newest()?)?, variant, random.u64(..)).await?;
    for step in steps {
        let (beside_open_transactions, earlier) = (random.u8(0..4) > 0, site.findings.len());
        println!("{step:?}{}", if beside_open_transactions { ", beside open transactions" } else { "" });
        let taken = Box::pin(site.take(step, beside_open_transactions)).await;
        site.findings[earlier..].iter().for_each(|finding| println!("  {finding}"));
        taken.with_context(|| site.log())?;
    }
    ensure!(site.findings.is_empty(), "routine work was an incident:\n{}", site.findings.join("\n"));
    Ok(())
}

async fn each_step_once(variant: Variant) -> Result<()> {
    is_no_incident(variant, seed()?, steps(variant, 1)).await
}

#[tokio::test(flavor = "multi_thread")]
async fn routine_work_is_no_incident_with_a_slot() -> Result<()> {
    each_step_once(SLOT).await
}

#[tokio::test(flavor = "multi_thread")]
async fn routine_work_is_no_incident_with_polling() -> Result<()> {
    each_step_once(POLLING).await
}

#[tokio::test(flavor = "multi_thread")]
async fn routine_work_is_no_incident_with_an_own_table_on_a_work_queue() -> Result<()> {
    each_step_once(on_a_work_queue(OWN_TABLE)).await
}

mod long {
    use super::*;

    /// Runs each step twice with each of four seeds, of which `WALJET_SEED` sets the first.
    async fn more_seeds(variant: Variant) -> Result<()> {
        let first = seed()?;
        for seed in (0..4).map(|run| first.wrapping_add(run)) {
            is_no_incident(variant, seed, steps(variant, 2)).await?;
        }
        Ok(())
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn more_seeds_with_a_slot() -> Result<()> {
        more_seeds(SLOT).await?;
        more_seeds(on_a_work_queue(SLOT)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn more_seeds_with_polling() -> Result<()> {
        more_seeds(POLLING).await?;
        more_seeds(on_a_work_queue(POLLING)).await
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn more_seeds_with_an_own_table() -> Result<()> {
        more_seeds(OWN_TABLE).await?;
        more_seeds(on_a_work_queue(OWN_TABLE)).await
    }
}
