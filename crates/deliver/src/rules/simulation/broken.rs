//! Simulations of endpoints that work only partly.

use std::time::Duration;

use super::world::{SimResponse, SimWorld};
use crate::rules::{DeliveryLimits, Instruction};

const RETRY_PERIOD: Duration = Duration::from_secs(600);

/// Returns a world with one target, whose endpoint always answers event 1 with `status` and accepts all others.
fn one_fails(status: u16) -> SimWorld {
    let limits =
        DeliveryLimits { retry_for: RETRY_PERIOD, longest_pause: Duration::from_secs(30), ..DeliveryLimits::default() };
    SimWorld::of(limits, 1, move |sequence, _| SimResponse::Status(if sequence == 1 { status } else { 200 }))
}

/// Runs for `seconds`, and publishes an event every two seconds, never with the key of event 1.
fn others_arrive(world: &mut SimWorld, seconds: u32) {
    for key in 0..seconds / 2 {
        world.publish(1 + key, &[0]);
        world.run(2);
    }
}

/// Event 1 fails while others are delivered. It is still retried after 590 of the 600 seconds of `retry_for`, and is a
/// dead letter after 670. A crash in between does not restart that time.
#[test]
fn an_event_that_fails_while_others_arrive_is_a_dead_letter_after_retry_for() {
    for status in [500, 503, 404] {
        let mut world = one_fails(status);
        others_arrive(&mut world, 300);
        world.crash();
        others_arrive(&mut world, 290);
        assert_eq!((world.dead_letters(), world.missing()), (vec![], vec![(0, 1)]));
        others_arrive(&mut world, 80);
        assert_eq!(world.dead_letters(), [(0, 1)]);
        assert!(world.attempts(1) < 35, "the pauses grow: {} tries", world.attempts(1));
    }
}

/// Event 1 fails for far longer than `retry_for`. But the target is paused for 700 seconds and down for another 700,
/// so at most 240 seconds count against the event.
#[test]
fn retry_for_does_not_run_while_the_target_is_paused_or_down() {
    let mut world = one_fails(500);
    others_arrive(&mut world, 60);
    world.policy(0).paused = true;
    world.run(700);
    world.instruct(0, Instruction::Resume);
    others_arrive(&mut world, 60);
    let partly_working_endpoint = std::mem::replace(&mut world.endpoint, Box::new(|_, _, _| SimResponse::Status(500)));
    others_arrive(&mut world, 700);
    world.endpoint = partly_working_endpoint;
    others_arrive(&mut world, 120);
    assert_eq!((world.dead_letters(), world.missing()), (vec![], vec![(0, 1)]));
}

/// The only three events keep failing, which opens the circuit breaker. A fourth event must still be sent at once.
#[test]
fn retries_that_keep_failing_do_not_make_a_new_event_wait_for_a_probe() {
    let mut world = SimWorld::of(DeliveryLimits::default(), 3, |sequence, _| {
        SimResponse::Status(if sequence <= 3 { 500 } else { 200 })
    });
    world.run(1000);
    assert!(world.is_unhealthy());
    world.publish(3, &[0]);
    world.run(1);
    assert!(world.arrived.contains(&(0, 4)));
}

/// A random half of 2000 events always fails. The other half must arrive within 15 seconds.
#[test]
fn the_half_that_works_is_not_slowed_by_the_half_that_is_broken() {
    for status in [500, 503] {
        let mut random = fastrand::Rng::with_seed(3);
        let works: Vec<bool> = (0..=2000).map(|_| random.bool()).collect();
        let count = works[1..].iter().filter(|works| **works).count();
        let response = move |sequence, _| SimResponse::Status(if works[sequence as usize] { 200 } else { status });
        let mut world = SimWorld::of(DeliveryLimits::default(), 2000, response);
        world.step = Duration::from_millis(5);
        world.run(15);
        assert_eq!(world.arrived.len(), count, "status {status}");
        world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
        world.finish();
    }
}

/// Some percent of the requests get 503 at random. If that were taken for a rate limit, far fewer than 2900 of the 3000
/// events would arrive in 40 seconds.
#[test]
fn failures_at_random_are_no_reason_to_send_slowly() {
    for percent in [2, 5, 10, 33] {
        let mut random = fastrand::Rng::with_seed(1);
        let response = move |_, _| SimResponse::Status(if random.u8(..100) < percent { 503 } else { 200 });
        let mut world = SimWorld::of(DeliveryLimits::default(), 3000, response);
        world.step = Duration::from_millis(5);
        world.run(40);
        assert!(world.arrived.len() >= 2900, "{percent} %: {}", world.arrived.len());
    }
}

/// Every request gets 503 for ten seconds. Once the endpoint works again, all 1000 events arrive within 25 seconds.
#[test]
fn status_503_for_everything_is_an_outage_that_leaves_no_low_rate_behind() {
    let mut world = SimWorld::of(DeliveryLimits::default(), 1000, |_, _| SimResponse::Status(503));
    world.run(10);
    assert!(world.is_unhealthy() && world.seen.len() < 20, "{} requests", world.seen.len());
    world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
    assert!(world.finish() <= 25);
}
