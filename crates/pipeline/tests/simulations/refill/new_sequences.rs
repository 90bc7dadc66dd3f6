//! A stream with another publisher loses messages, and no refill is possible. Relays and repairs crash at any step.

use std::collections::HashSet;
use std::time::Duration;

use tokio::time::timeout;
use waljet_pipeline::testing::{Fence, key};

use super::{RefillWorld, SETTLE_PERIOD};
use crate::seeds::{seeds, with_paused_clock};

async fn simulate(seed: u64) -> Result<(), String> {
    let mut random = fastrand::Rng::with_seed(seed);
    let fence = [Fence::OnePerKey, Fence::OneInFlight][seed as usize % 2];
    let world =
        RefillWorld { republishes: true, ..RefillWorld::new(fence, if random.bool() { 0.0 } else { 0.03 }, seed) };
    let broker = &world.servers.broker;
    let mut ended = world.run_for(Duration::from_secs(3)).await;
    for _ in 0..30 {
        let time = Duration::from_millis(if random.bool() { random.u64(1..120) } else { random.u64(1..4_000) });
        ended = ended.or(timeout(time, Box::pin(world.process())).await.ok());
        if let Some(end) = ended {
            return Err(format!("the relay has ended: {end:?}"));
        }
        match random.u8(..8) {
            // Only a catch-up can repair a loss while the journal is being built from the stream.
            _ if world.journal.is_being_built() => {}
            0 => broker.recreate(random.usize(..5)),
            1 | 2 => broker.go_back(random.usize(1..40), random.usize(..60)),
            _ => {}
        }
    }
    world.heal();
    world.run_for(SETTLE_PERIOD).await.map_or(Ok(()), |end| Err(format!("the last relay has ended: {end:?}")))?;
    let [mut committed, mut stored] = [world.servers.database.ledger(), broker.stored()];
    let recorded: HashSet<String> = world.journal.entries().iter().map(|entry| entry.id.to_string()).collect();
    if let Some(id) = committed.iter().find(|id| !recorded.contains(*id)) {
        return Err(format!("the journal lacks {id}"));
    }
    committed.sort_by_key(|id| key(id));
    stored.sort_by_key(|id| key(id));
    if stored == committed { Ok(()) } else { Err(format!("stored: {stored:?}")) }
}

#[test]
fn without_a_refill_each_lost_event_is_published_again_once_and_in_the_order_of_its_key() {
    let failed = |seed| Some(format!("seed {seed}: {}", with_paused_clock(|| simulate(seed)).err()?));
    let failures: Vec<_> = seeds(60).filter_map(failed).collect();
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}

/// With these seeds, the relay is killed before it has built a new journal from the stream, and no event follows.
#[test]
fn an_idle_relay_completes_a_journal_that_ends_before_the_checkpoint() {
    for seed in [159, 249, 261] {
        assert_eq!(with_paused_clock(|| simulate(seed)), Ok(()), "seed {seed}");
    }
}
