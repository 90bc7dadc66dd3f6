//! Power cuts leave holes, beside a relay that runs or is killed. The operator replaces the stream only if told to.

use std::time::Duration;

use tokio::time::timeout;
use waljet_event::Timestamp;
use waljet_pipeline::journal::find_holes;
use waljet_pipeline::testing::Fence;

use super::{EVENTS, RefillWorld, finish, in_total_order};
use crate::seeds::{seeds, with_paused_clock};

async fn has_holes(world: &RefillWorld) -> bool {
    find_holes(&world.journal, &world.servers.broker, Timestamp(0)).await.is_ok_and(|holes| holes.is_some())
}

async fn simulate(fence: Fence, seed: u64) -> Result<(), String> {
    let mut random = fastrand::Rng::with_seed(seed);
    let world = RefillWorld::new(fence, if random.bool() { 0.0 } else { 0.03 }, seed);
    let (broker, mut seen) = (&world.servers.broker, Vec::new());
    broker.too_large((0..seed % 2 * 3).map(|_| format!("event-{}", random.u64(1..=EVENTS))));
    let mut ended = world.run_for(Duration::from_secs(3)).await;
    let mut process = Box::pin(world.process());
    for _ in 0..60 {
        let time = Duration::from_millis(if random.bool() { random.u64(1..120) } else { random.u64(1..2_500) });
        ended = ended.or(timeout(time, &mut process).await.ok());
        if let Some(end) = ended {
            return Err(format!("the relay has ended: {end:?}"));
        }
        let repairs = random.bool() && has_holes(&world).await;
        seen.push(world.with_fixed_sequences(fence));
        if repairs {
            broker.recreate_for_refill();
        } else if random.u8(..3) == 0 {
            cut_power(&world, &mut random);
        } else if random.u8(..4) == 0 {
            world.retry_dead_letters();
        }
        if repairs || random.u8(..3) == 0 {
            process = Box::pin(world.process());
        }
    }
    drop(process);
    world.heal();
    world.run_for(Duration::from_secs(20)).await;
    if has_holes(&world).await {
        broker.recreate_for_refill();
    }
    finish(&world, &seen).await
}

/// Takes the stream's end, other messages and its settings, each by chance. The newest messages are most at risk.
fn cut_power(world: &RefillWorld, random: &mut fastrand::Rng) {
    let broker = &world.servers.broker;
    broker.go_back(if random.u8(..4) == 0 { random.usize(1..8) } else { 0 }, 0);
    let last = broker.mark().last_sequence;
    match random.u8(..4) {
        0 => broker.lose(1..=last),
        1 | 2 => broker.lose(last.saturating_sub(random.u64(..12))..=last.saturating_sub(random.u64(..3))),
        _ => {}
    }
    if random.u8(..3) == 0 {
        broker.lose_settings();
    }
}

#[test]
fn each_hole_is_reported_and_each_event_keeps_its_sequence() {
    let failed =
        |(fence, seed)| Some(format!("{fence:?}, seed {seed}: {}", with_paused_clock(|| simulate(fence, seed)).err()?));
    let runs = seeds(30).flat_map(|seed| [(in_total_order(seed), seed), (Fence::OnePerKey, seed)]);
    let failures: Vec<_> = runs.filter_map(failed).collect();
    assert!(failures.is_empty(), "{} failures:\n{}", failures.len(), failures.join("\n"));
}
