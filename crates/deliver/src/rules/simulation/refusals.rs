//! Simulations of endpoints that are up, and reject some or all events with a 4xx status.

use std::time::Duration;

use super::world::{SimResponse, SimWorld};
use crate::rules::{DeliveryLimits, Instruction, Sequence};

/// Returns a world with one target and one event for each of `keys` aggregates. Refused events get status 400.
fn refusing(limits: DeliveryLimits, keys: u32, refuses: impl Fn(Sequence) -> bool + 'static) -> SimWorld {
    SimWorld::of(limits, keys, move |sequence, _| SimResponse::Status(if refuses(sequence) { 400 } else { 200 }))
}

/// Event 1 is always refused while a new event arrives each second. Event 2 has the same key, and waits until event 1
/// is discarded.
#[test]
fn five_refusals_between_which_others_arrive_make_a_dead_letter_and_only_its_aggregate_waits() {
    let mut world = refusing(DeliveryLimits::default(), 1, |sequence| sequence == 1);
    for key in 0..400 {
        world.publish(key, &[0]);
        world.run(1);
    }
    assert_eq!((world.attempts(1), world.dead_letters(), world.missing()), (5, vec![(0, 1)], vec![(0, 1), (0, 2)]));
    world.instruct(0, Instruction::Discard(1));
    world.run(1);
    assert_eq!(world.missing(), []);
}

/// The endpoint refuses 40 of every 41 events. The one that it accepts must arrive within two seconds each time.
#[test]
fn wanted_events_do_not_wait_for_an_endpoint_that_refuses_most() {
    let mut world = refusing(DeliveryLimits::default(), 0, |sequence| sequence % 41 != 0);
    for round in 1..=60 {
        (0..41).for_each(|key| world.publish(41 * round + key, &[0]));
        world.run(2);
        assert!(world.arrived.contains(&(0, 41 * i64::from(round))), "round {round}");
    }
}

/// The target's only event is refused every second. It becomes a dead letter after the 200 seconds of `retry_for`, and
/// the target stays healthy although `longest_outage` is one second.
#[test]
fn one_refused_event_of_a_quiet_target_is_no_outage_and_ends_after_retry_for() {
    let second = Duration::from_secs(1);
    let limits = DeliveryLimits {
        first_pause: second,
        longest_pause: second,
        longest_outage: second,
        ..DeliveryLimits::default()
    };
    let mut world = refusing(DeliveryLimits { retry_for: 200 * second, ..limits }, 1, |_| true);
    world.run(195);
    assert!(!world.is_unhealthy() && !world.policy(0).paused && world.dead_letters().is_empty());
    world.run(10);
    assert_eq!(world.dead_letters(), [(0, 1)]);
}

/// The endpoint refuses all 300 events for ten minutes. Each is tried, with few retries and no dead letter. Once a new
/// event succeeds, all arrive within five seconds.
#[test]
fn a_wrong_secret_blames_no_event_and_the_first_success_makes_all_due() {
    let limits = DeliveryLimits { retry_for: Duration::from_secs(60), ..DeliveryLimits::default() };
    let mut world = refusing(limits, 300, |_| true);
    world.run(600);
    world.crash();
    world.run(5);
    assert!(world.is_unhealthy() && world.dead_letters().is_empty());
    assert!(world.seen.len() < 330 && (1..=300).all(|sequence| world.attempts(sequence) > 0), "{}", world.seen.len());

    world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
    world.publish(300, &[0]);
    assert!(world.finish() <= 5);
}

/// The endpoint refuses 120 events, which opens the circuit breaker, and then recovers. Nothing more is published.
#[test]
fn probes_find_a_corrected_secret_without_a_new_event() {
    let mut world = refusing(DeliveryLimits::default(), 120, |_| true);
    world.run(30);
    world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
    assert!(world.is_unhealthy() && world.finish() <= 60);
}

/// Events 1, 2 and 3 get 422, 400 and 200. Only 422 is configured as final.
#[test]
fn a_final_status_makes_a_dead_letter_at_once() {
    let mut world = SimWorld::of(DeliveryLimits::default(), 3, |sequence, _| {
        SimResponse::Status([422, 400, 200][sequence as usize - 1])
    });
    world.policy(0).final_statuses = [422].into_iter().collect();
    world.run(60);
    assert_eq!((world.dead_letters(), world.attempts(1)), (vec![(0, 1)], 1));
}
