//! Randomized simulations with arbitrary responses, crashes and operator commands. Every event must be delivered in the
//! end.

use std::time::Duration;

use super::world::{POLICY, SimResponse, SimWorld};
use crate::rules::{AfterDeadLetter, DeliveryLimits, Instruction, Ordering, Policy, TargetId};

/// For each seed, runs a minute of random faults and then repairs everything. `SimWorld::send` checks the order.
#[test]
fn every_event_arrives_in_order_whatever_targets_and_operators_do() {
    let number = |name| std::env::var(name).ok().map(|text| text.parse::<u64>().unwrap());
    let first = number("WALJET_SIM_FIRST_SEED").unwrap_or(0);
    let count = number("WALJET_SIM_SEEDS").unwrap_or(100);
    let seeds = number("WALJET_SEED").map_or(first..first + count, |seed| seed..seed + 1);
    for seed in seeds {
        let result = std::panic::catch_unwind(|| assert_eq!(repaired(disturbed(seed, |_| ())).missing(), []));
        assert!(result.is_ok(), "repeat it with WALJET_SEED={seed}");
    }
}

/// Tests the simulation itself: if the event rows or the saved positions are erased at each crash, a seed must fail.
#[test]
fn a_successor_that_does_not_read_the_rows_or_the_positions_is_found() {
    let flaws: [fn(&mut SimWorld); 2] = [
        |world| world.database.events.clear(),
        |world| world.database.targets.values_mut().for_each(|record| record.behind = None),
    ];
    for flaw in flaws {
        let passes =
            |seed| std::panic::catch_unwind(|| repaired(disturbed(seed, flaw)).missing().is_empty()).unwrap_or(false);
        assert!(!(0..20).all(passes));
    }
}

/// Runs a minute with faults, and calls `after_crash` after each crash. The limits are small, so that they are reached.
fn disturbed(seed: u64, after_crash: fn(&mut SimWorld)) -> SimWorld {
    let mut random = fastrand::Rng::with_seed(!seed);
    let limits = DeliveryLimits {
        requests: random.usize(1..20),
        first_pause: Duration::from_millis(100),
        longest_pause: Duration::from_secs(2),
        retry_for: Duration::from_secs(random.u64(1..60)),
        longest_outage: Duration::from_secs(random.u64(10..100)),
        after_dead_letter: if random.u8(..4) == 0 { AfterDeadLetter::Pass } else { AfterDeadLetter::Park },
        window: random.usize(1..30),
        failed_events: random.usize(5..100),
    };
    let (mut world, keys, mut targets) = (SimWorld::new(seed, limits), random.u32(1..30), 0);
    let (mut responses, mut retried) = (random.fork(), Vec::new());
    // The target's id modulo 5 selects its endpoint: 0 works, 1 refuses every 17th event, 2 fails in random ways, 3
    // always answers 500, and 4 never answers. The second number is a random percentile.
    world.endpoint = Box::new(move |target, sequence, _| match (target % 5, responses.u8(..100)) {
        (1, _) if sequence % 17 == 0 => SimResponse::Status(400),
        (2, 0) => SimResponse::Status(410),
        (2, 1) | (4, _) => SimResponse::Never,
        (2, 2..5) => SimResponse::RetryAfter(Duration::from_secs(1)),
        (2, 5..15) => SimResponse::Status(503),
        (2, 15..40) | (3, _) => SimResponse::Status(500),
        _ => SimResponse::Status(200),
    });
    for _ in 0..1200 {
        if targets < 2 || targets < 8 && random.u8(..100) == 0 {
            let ordering = if random.u8(..4) == 0 { Ordering::None } else { Ordering::Aggregate };
            let interval = Duration::from_millis(random.u64(..2) * 60);
            let copy_after = seed.is_multiple_of(2).then_some(Duration::ZERO);
            world.add_target(
                targets,
                Policy { ordering, interval, copy_after, concurrency: random.u32(1..6), ..POLICY },
            );
            targets += 1;
        }
        let id = random.i64(0..targets);
        // The width of each range is the action's chance per step, in thousandths.
        match random.u32(..1000) {
            0..60 => {
                for _ in 0..random.u8(1..10) {
                    let wanted: Vec<TargetId> = (0..targets).filter(|_| random.bool()).collect();
                    world.publish(random.u32(..keys), &wanted);
                }
            }
            60..68 => {
                world.crash();
                after_crash(&mut world);
            }
            68..70 => world.policy(id).paused = true,
            70..80 => world.instruct(id, Instruction::Resume),
            80 => world.instruct(id, Instruction::Resend(random.i64(0..=world.database.head))),
            81..84 => world.policy(id).filter += 1,
            84..94 => {
                if let Some((id, sequence)) = random.choice(world.dead_letters()) {
                    retried.push((id, sequence));
                    world.instruct(
                        id,
                        if random.bool() { Instruction::Retry(sequence) } else { Instruction::Discard(sequence) },
                    );
                }
            }
            94..110 if world.database.head > 0 => world.resend_event(id, random.i64(1..=world.database.head)),
            _ => {}
        }
        world.step();
    }
    // Only events that are at fault, or that an endpoint of kind 2 has failed at random, may be dead letters. Those
    // that an operator has retried are exempt, because a single further failure makes them dead letters again.
    for (id, sequence) in world.dead_letters().into_iter().filter(|letter| !retried.contains(letter)) {
        let is_from_crashes = world.database.events[&(id, sequence)].retry_state.crashes == 3;
        assert!(
            is_from_crashes || id % 5 == 2 || id % 5 == 1 && sequence % 17 == 0,
            "{sequence} of target {id} is not at fault"
        );
    }
    world
}

/// Lets all endpoints work. An operator resumes what is paused and retries dead letters; all else has to recover by
/// itself.
fn repaired(mut world: SimWorld) -> SimWorld {
    world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
    for _ in 0..200 {
        world.run(5);
        let is_idle =
            world.database.events.is_empty() && world.database.targets.values().all(|record| record.behind.is_none());
        if is_idle && world.missing().is_empty() {
            assert!(
                world.database.targets.values().all(|record| record.expired == 0),
                "waiting events were counted wrongly"
            );
            return world;
        }
        for (id, _) in world.database.rows.clone().into_iter().filter(|(_, (policy, _))| policy.paused) {
            world.instruct(id, Instruction::Resume);
        }
        for (id, sequence) in world.dead_letters() {
            world.instruct(id, Instruction::Retry(sequence));
        }
    }
    panic!(
        "missing: {:?}\nstill stored: {:?}\n{:?}",
        world.missing(),
        world.database.events.keys(),
        world.database.targets
    );
}
