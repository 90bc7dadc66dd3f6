//! Single rules, with the default limits and exact times.

use std::time::Duration;

use super::world::{Answer, POLICY, World};
use crate::rules::{Instruction, Limits, PauseCause, Policy, Sequence};

/// One target, with one event for each key.
fn world(keys: u32, mut endpoint: impl FnMut(Sequence) -> Answer + 'static) -> World {
    let mut world = World::new(1, Limits::default());
    world.add_target(0, POLICY);
    (0..keys).for_each(|key| world.publish(key, &[0]));
    world.endpoint = Box::new(move |_, sequence| endpoint(sequence));
    world
}

fn sent(world: &World) -> Vec<Sequence> {
    world.seen.iter().map(|seen| seen.sequence).collect()
}

fn pauses(world: &World) -> Vec<u64> {
    world.seen.windows(2).map(|pair| pair[1].at.since(pair[0].at).as_secs()).collect()
}

#[test]
fn an_event_that_fails_alone_becomes_a_dead_letter_and_only_its_aggregate_waits() {
    let mut world = world(1, |sequence| Answer::Status(if sequence == 1 { 500 } else { 200 }));
    world.publish(0, &[0]);
    for key in 1..400 {
        world.publish(key, &[0]);
        world.run(1);
    }
    assert_eq!(sent(&world).iter().filter(|sequence| **sequence == 1).count(), 6, "the first try and five that count");
    assert_eq!((world.dead_letters(), world.missing()), (vec![(0, 1)], vec![(0, 1), (0, 2)]));
    world.instruct(0, Instruction::Discard(1));
    world.run(1);
    assert_eq!(world.missing(), []);
}

#[test]
fn hd32_a_target_that_fails_all_gets_single_probes_and_then_more_and_more_requests() {
    let mut world = world(10_000, |_| Answer::Status(400));
    world.run(3600);
    let probes = sent(&world);
    assert!(probes.iter().copied().eq(1..=probes.len() as i64), "each uses the next key: {probes:?}");
    for (pause, least) in pauses(&world)[4..].iter().zip([5, 10, 20, 40, 80, 160, 200, 200]) {
        assert!((least..=least * 3 / 2).contains(pause), "{:?}", pauses(&world));
    }
    assert_eq!((world.dead_letters(), world.database.events.len()), (vec![], probes.len()));

    world.seen.clear();
    world.endpoint = Box::new(|_, _| Answer::Status(200));
    world.run(600);
    assert_eq!(world.missing(), []);
    assert!(sent(&world)[1..].is_sorted(), "waiting events come first");
    let together: Vec<usize> = world.seen.chunk_by(|a, b| a.at == b.at).map(<[_]>::len).collect();
    assert_eq!(together[..2], [1, 2]);
}

#[test]
fn five_events_that_always_fail_do_not_keep_a_target_unhealthy() {
    let mut world = world(100, |sequence| Answer::Status(if sequence <= 5 { 400 } else { 200 }));
    world.run(60);
    assert_eq!(world.missing(), (1..=5).map(|sequence| (0, sequence)).collect::<Vec<_>>());
}

#[test]
fn new_events_do_not_wait_for_probes_with_a_hundred_refused_ones() {
    let mut world =
        world(1000, |sequence| Answer::Status(if sequence <= 1000 && sequence % 10 == 0 { 400 } else { 200 }));
    world.run(60);
    assert!(world.database.targets[&0].health.is_unhealthy());
    (1000..1100).for_each(|key| world.publish(key, &[0]));
    world.run(150);
    assert!(world.missing().iter().all(|(_, sequence)| *sequence <= 1000));
}

#[test]
fn targets_that_are_down_do_not_use_the_memory_for_failed_events_of_others() {
    let mut world = World::new(1, Limits { failed_events: 100, ..Limits::default() });
    let all: Vec<i64> = (0..30).collect();
    all.iter().for_each(|id| world.add_target(*id, POLICY));
    world.endpoint =
        Box::new(|target, sequence| Answer::Status(if target == 0 && sequence != 201 { 200 } else { 500 }));
    for events in [1, 199] {
        (0..events).for_each(|_| world.publish(0, &all[1..]));
        world.run(60);
    }
    (0..100).for_each(|number| world.publish(number % 2, &[0]));
    world.run(20);
    assert_eq!(world.arrived.len(), 50);
}

#[test]
fn hd12_no_request_comes_before_retry_after_even_after_a_crash() {
    let mut world = world(1000, |_| Answer::RetryAfter(Duration::from_secs(300)));
    for _ in 0..10 {
        world.run(170);
        world.crash();
    }
    assert_eq!(pauses(&world), [300; 5]);
}

#[test]
fn a_huge_retry_after_counts_as_six_hours() {
    let mut world = world(1, |_| Answer::RetryAfter(Duration::MAX));
    world.run(2);
    assert_eq!(world.database.targets[&0].health.not_before.since(world.seen[0].at).as_secs(), 6 * 3600);
}

#[test]
fn a_target_that_fails_for_seven_days_is_paused_and_loses_nothing() {
    let mut world = world(50, |_| Answer::Status(503));
    world.run(60);
    world.now = world.now + Limits::default().longest_outage;
    world.run(2);
    assert_eq!(
        (world.policy(0).paused, world.database.targets[&0].health.pause_cause),
        (true, Some(PauseCause::Outage))
    );
    world.endpoint = Box::new(|_, _| Answer::Status(200));
    world.instruct(0, Instruction::Resume);
    world.run(5);
    assert_eq!(world.missing(), []);
}

#[test]
fn an_event_that_crashes_the_process_becomes_a_dead_letter() {
    let mut world = world(200, |sequence| if sequence == 150 { Answer::Crash } else { Answer::Status(200) });
    world.run(60);
    assert!(world.dead_letters().contains(&(0, 150)) && (3..=5).contains(&world.crashes), "{} crashes", world.crashes);
    assert_eq!(world.missing(), [(0, 150)]);
}

#[test]
fn a_rate_is_used_and_not_exceeded() {
    let mut world = world(1000, |_| Answer::Status(200));
    *world.policy(0) = Policy { interval: Duration::from_millis(200), ..POLICY };
    world.run(100);
    assert!((495..=501).contains(&world.seen.len()), "{}", world.seen.len());
}

#[test]
fn more_silent_targets_than_permits_do_not_delay_one_that_answers() {
    let mut world = World::new(1, Limits { requests: 16, ..Limits::default() });
    let all: Vec<i64> = (0..40).collect();
    all.iter().for_each(|id| world.add_target(*id, POLICY));
    world.endpoint = Box::new(|target, _| if target == 0 { Answer::Status(200) } else { Answer::Never });
    (0..2000).for_each(|key| world.publish(key, &all[1..]));
    world.run(180);
    for sequence in 2001..2060 {
        world.publish(0, &[0]);
        world.run(1);
        assert!(world.arrived.contains(&(0, sequence)));
    }
}

#[test]
fn events_that_leave_the_stream_are_counted_and_the_others_arrive() {
    let mut world = world(3000, |_| Answer::Status(503));
    world.run(30);
    world.expired_to = 2000;
    world.endpoint = Box::new(|_, _| Answer::Status(200));
    world.run(120);
    assert_eq!((world.database.targets[&0].expired, world.arrived.len()), (2000, 1000));
}
