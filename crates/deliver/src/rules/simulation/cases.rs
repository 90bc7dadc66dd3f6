//! Simulations of individual rules, with the default limits and exact times.

use std::time::Duration;

use super::world::{POLICY, SimResponse, SimWorld};
use crate::rules::{DeliveryLimits, Instruction, PauseCause, Policy, Sequence};

/// Returns a world with the default limits, one target, and one event for each of `keys` aggregates.
fn world(keys: u32, mut endpoint: impl FnMut(Sequence) -> SimResponse + 'static) -> SimWorld {
    SimWorld::of(DeliveryLimits::default(), keys, move |sequence, _| endpoint(sequence))
}

/// Returns the event of each request so far.
fn sent(world: &SimWorld) -> Vec<Sequence> {
    world.seen.iter().map(|seen| seen.sequence).collect()
}

/// Returns the whole seconds between consecutive requests.
fn pauses(world: &SimWorld) -> Vec<u64> {
    world.seen.windows(2).map(|pair| pair[1].at.since(pair[0].at).as_secs()).collect()
}

/// The endpoint answers 404 for an hour. After five failures, the pause between probes doubles from 5 to 200 seconds,
/// plus up to 50 % jitter. When it recovers, it gets one request, and then two at once.
#[test]
fn a_target_that_fails_all_gets_single_probes_and_then_more_and_more_requests() {
    let mut world = world(10_000, |_| SimResponse::Status(404));
    world.run(3600);
    let probes = sent(&world);
    assert!(probes.iter().copied().eq(1..=probes.len() as i64), "each uses the next key: {probes:?}");
    for (pause, min_seconds) in pauses(&world)[4..].iter().zip([5, 10, 20, 40, 80, 160, 200, 200]) {
        assert!((min_seconds..=min_seconds * 3 / 2).contains(pause), "{:?}", pauses(&world));
    }
    assert_eq!((world.dead_letters(), world.database.events.len()), (vec![], probes.len()));

    world.seen.clear();
    world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
    world.run(600);
    assert_eq!(world.missing(), []);
    assert!(sent(&world)[1..].is_sorted(), "waiting events come first");
    let requests_per_step: Vec<usize> = world.seen.chunk_by(|a, b| a.at == b.at).map(<[_]>::len).collect();
    assert_eq!(requests_per_step[..2], [1, 2]);
}

/// Event 2 has a row from before a restore, so the target skips it in the stream. A resend of everything includes it.
#[test]
fn an_event_that_was_discarded_before_a_restore_comes_only_with_a_resend() {
    let mut world = world(3, |_| SimResponse::Status(200));
    world.database.displaced.push((0, 2));
    world.run(5);
    assert_eq!(sent(&world), [1, 3]);
    world.crash();
    world.instruct(0, Instruction::Discard(2));
    world.instruct(0, Instruction::Resend(0));
    world.run(5);
    assert_eq!(sent(&world), [1, 3, 1, 2, 3]);
}

/// The first five of 100 events always fail, which opens the circuit breaker. The other 95 must still arrive.
#[test]
fn five_events_that_always_fail_do_not_keep_a_target_unhealthy() {
    let mut world = world(100, |sequence| SimResponse::Status(if sequence <= 5 { 500 } else { 200 }));
    world.run(60);
    assert_eq!(world.missing(), (1..=5).map(|sequence| (0, sequence)).collect::<Vec<_>>());
}

/// Targets 1 to 29 are down, each with 200 events of one key. Target 0 then gets 100 events of two keys, and the first
/// one (201) fails. It needs memory to park that key's events, in order to reach and deliver the 50 of the other key.
#[test]
fn targets_that_are_down_do_not_use_the_memory_for_failed_events_of_others() {
    let mut world = SimWorld::new(1, DeliveryLimits { failed_events: 100, ..DeliveryLimits::default() });
    let all: Vec<i64> = (0..30).collect();
    all.iter().for_each(|id| world.add_target(*id, POLICY));
    world.endpoint =
        Box::new(|target, sequence, _| SimResponse::Status(if target == 0 && sequence != 201 { 200 } else { 500 }));
    for events in [1, 199] {
        (0..events).for_each(|_| world.publish(0, &all[1..]));
        world.run(60);
    }
    (0..100).for_each(|number| world.publish(number % 2, &[0]));
    world.run(20);
    assert_eq!(world.arrived.len(), 50);
}

/// Every response asks for a pause of 300 seconds, and the deliverer crashes every 170 seconds.
#[test]
fn no_request_comes_before_retry_after_even_after_a_crash() {
    let mut world = world(1000, |_| SimResponse::RetryAfter(Duration::from_secs(300)));
    for _ in 0..10 {
        world.run(170);
        world.crash();
    }
    assert_eq!(pauses(&world), [300; 5]);
}

/// The endpoint asks for the longest possible pause, and the saved `not_before` is six hours after the request.
#[test]
fn a_huge_retry_after_counts_as_six_hours() {
    let mut world = world(1, |_| SimResponse::RetryAfter(Duration::MAX));
    world.run(2);
    assert_eq!(world.database.targets[&0].health.not_before.since(world.seen[0].at).as_secs(), 6 * 3600);
}

/// The clock jumps by `longest_outage` while the endpoint is down. After a resume, all 50 events arrive.
#[test]
fn a_target_that_fails_for_seven_days_is_paused_and_loses_nothing() {
    let mut world = world(50, |_| SimResponse::Status(503));
    world.run(60);
    world.now = world.now + DeliveryLimits::default().longest_outage;
    world.run(2);
    assert_eq!(
        (world.policy(0).paused, world.database.targets[&0].health.pause_cause),
        (true, Some(PauseCause::Outage))
    );
    world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
    world.instruct(0, Instruction::Resume);
    world.run(5);
    assert_eq!(world.missing(), []);
}

/// Event 150 crashes the deliverer each time. Four slow events just before it are in flight at the first crash too.
#[test]
fn an_event_that_crashes_the_process_becomes_a_dead_letter_and_takes_no_other_with_it() {
    let mut world = world(200, |sequence| match sequence {
        150 => SimResponse::Crash,
        141..150 if sequence % 2 == 0 => SimResponse::After(Duration::from_secs(10)),
        _ => SimResponse::Status(200),
    });
    world.run(180);
    assert_eq!((world.dead_letters(), world.missing()), (vec![(0, 150)], vec![(0, 150)]));
    assert!(world.crashes <= 12, "{} crashes", world.crashes);
}

/// Target 0 has one request that takes 10 seconds, and target 1 has many quick ones. The deliverer crashes every 7
/// seconds. The slow event is in flight each time, but must not be blamed as if it were the only one.
#[test]
fn crashes_do_not_count_against_a_slow_event_beside_quick_ones() {
    let mut world = SimWorld::new(1, DeliveryLimits::default());
    (0..2).for_each(|id| world.add_target(id, POLICY));
    world.publish(0, &[0]);
    (0..5000).for_each(|key| world.publish(key, &[1]));
    world.endpoint = Box::new(|id, _, _| SimResponse::After(Duration::from_millis(if id == 0 { 10_000 } else { 100 })));
    for _ in 0..6 {
        world.run(7);
        world.crash();
    }
    world.finish();
    assert_eq!(world.dead_letters(), []);
}

/// Each of 40 targets has one request that hangs, and the deliverer crashes ten times.
#[test]
fn crashes_do_not_count_against_events_that_are_in_flight_together() {
    let mut world = SimWorld::new(1, DeliveryLimits::default());
    for id in 0..40 {
        world.add_target(id, POLICY);
        world.publish(0, &[id]);
    }
    world.endpoint = Box::new(|_, _, _| SimResponse::Never);
    for _ in 0..10 {
        world.run(10);
        world.crash();
    }
    world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
    world.finish();
    assert_eq!(world.dead_letters(), []);
}

/// Targets 1 to 64 have 30 events each, and take 3 seconds for each. Every event of target 0 must still arrive within
/// a second. In the first case permits are scarce (16), and in the second memory is (events of 900 kB).
#[test]
fn slow_targets_leave_permits_and_bytes_to_one_that_is_fast() {
    for (requests, bytes) in [(16, None), (512, Some(900_000))] {
        let mut world = SimWorld::new(1, DeliveryLimits { requests, ..DeliveryLimits::default() });
        for id in 0..=64 {
            world.add_target(id, POLICY);
            world.bytes.extend(bytes.map(|bytes| (id, bytes)));
        }
        world.endpoint = Box::new(|id, _, _| SimResponse::After(Duration::from_secs(if id == 0 { 0 } else { 3 })));
        (0..30 * 64).for_each(|number| world.publish(0, &[1 + number % 64]));
        world.run(20);
        for sequence in 30 * 64 + 1..30 * 64 + 20 {
            world.publish(0, &[0]);
            world.run(1);
            assert!(world.arrived.contains(&(0, sequence)), "{bytes:?}");
        }
    }
}

/// 64 slow targets share 8 of the 16 permits. At 3 seconds each, that is 80 requests in 30 seconds, evenly spread.
#[test]
fn slow_requests_use_their_half_of_the_permits_and_do_not_start_in_waves() {
    let mut world = SimWorld::new(1, DeliveryLimits { requests: 16, ..DeliveryLimits::default() });
    (0..64).for_each(|id| world.add_target(id, POLICY));
    world.endpoint = Box::new(|_, _, _| SimResponse::After(Duration::from_secs(3)));
    (0..640).for_each(|number| world.publish(0, &[number % 64]));
    world.run(30);
    world.seen.clear();
    world.run(30);
    assert!(world.seen.len() == 80 && pauses(&world).iter().all(|pause| *pause < 2), "{:?}", pauses(&world));
}

/// 100 targets share 5000 events. The reader must never be 1000 or more events ahead of the requests.
#[test]
fn a_backlog_of_many_busy_targets_is_read_as_fast_as_it_is_sent() {
    let mut world = SimWorld::new(1, DeliveryLimits { requests: 256, window: 64, ..DeliveryLimits::default() });
    (0..100).for_each(|id| world.add_target(id, POLICY));
    world.step = Duration::from_millis(2);
    world.endpoint = Box::new(|_, _, _| SimResponse::After(Duration::from_millis(100)));
    (0..5000).for_each(|key| world.publish(key, &[(key % 100).into()]));
    for _ in 0..1500 {
        world.step();
        assert!(world.database.head < world.seen.len() as i64 + 1000, "{} are read", world.database.head);
    }
    assert_eq!(world.arrived.len(), 5000);
}

/// With 30 busy targets and 64 permits, an equal share is 2 requests. Target 0 gets just that for a burst of 10 events,
/// and its full concurrency of 10 for a backlog of 200.
#[test]
fn among_many_busy_targets_a_long_backlog_gets_more_requests_and_a_burst_does_not() {
    // Returns how many requests target 0 starts at once for `events` new events. Sequences up to 30 are the setup: 20
    // events raise its concurrency limit, and 10 keep the other targets busy.
    let at_once = |events: u32| {
        let mut world = SimWorld::new(1, DeliveryLimits { requests: 64, ..DeliveryLimits::default() });
        (0..30).for_each(|id| world.add_target(id, POLICY));
        world.endpoint = Box::new(|_, _, _| SimResponse::After(Duration::from_millis(200)));
        (0..20).for_each(|key| world.publish(key, &[0]));
        world.run(5);
        let others: Vec<_> = (1..30).collect();
        (0..10).for_each(|_| world.publish(0, &others));
        (0..10).for_each(|_| world.step());
        (0..events).for_each(|key| world.publish(key, &[0]));
        while world.seen.iter().all(|seen| seen.sequence <= 30) {
            world.step();
        }
        world.step();
        world.seen.iter().filter(|seen| seen.sequence > 30).count()
    };
    assert_eq!([at_once(10), at_once(200)], [2, 10]);
}

/// One request every 200 ms is about 500 in 100 seconds.
#[test]
fn a_rate_is_used_and_not_exceeded() {
    let mut world = world(1000, |_| SimResponse::Status(200));
    *world.policy(0) = Policy { interval: Duration::from_millis(200), ..POLICY };
    world.run(100);
    assert!((495..=501).contains(&world.seen.len()), "{}", world.seen.len());
}

/// 39 targets never respond, and there are only 16 permits. Every event of target 0 must still arrive within a second.
#[test]
fn more_silent_targets_than_permits_do_not_delay_one_that_answers() {
    let mut world = SimWorld::new(1, DeliveryLimits { requests: 16, ..DeliveryLimits::default() });
    let all: Vec<i64> = (0..40).collect();
    all.iter().for_each(|id| world.add_target(*id, POLICY));
    world.endpoint = Box::new(|target, _, _| if target == 0 { SimResponse::Status(200) } else { SimResponse::Never });
    (0..2000).for_each(|key| world.publish(key, &all[1..]));
    world.run(180);
    for sequence in 2001..2060 {
        world.publish(0, &[0]);
        world.run(1);
        assert!(world.arrived.contains(&(0, sequence)));
    }
}

/// The first 2000 of 3000 events leave the stream while the endpoint is down.
#[test]
fn events_that_leave_the_stream_are_counted_and_the_others_arrive() {
    let mut world = world(3000, |_| SimResponse::Status(503));
    world.run(30);
    world.expired_to = 2000;
    world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
    world.run(120);
    assert_eq!((world.database.targets[&0].expired, world.arrived.len()), (2000, 1000));
}

/// Saves are 200 ms apart. A request of 100 ms gets no row. One of 450 ms does, whether it runs alone (event 1) or
/// among others (event 100).
#[test]
fn a_request_gets_a_row_only_if_it_lasts_for_two_saves_or_is_overtaken() {
    // Returns the events that had a row at any time.
    let rows = |response: fn(Sequence) -> SimResponse| {
        let (mut world, mut rows) =
            (SimWorld::of(DeliveryLimits::default(), 0, move |event, _| response(event)), Vec::new());
        (0..300).for_each(|key| world.publish(key, &[0]));
        world.step = Duration::from_millis(10);
        while !world.missing().is_empty() {
            world.step();
            rows.extend(world.database.events.keys().map(|(_, sequence)| *sequence));
        }
        rows.dedup();
        rows
    };
    const QUICK: SimResponse = SimResponse::After(Duration::from_millis(100));
    const SLOW: SimResponse = SimResponse::After(Duration::from_millis(450));
    assert_eq!(rows(|_| QUICK), [0; 0]);
    assert_eq!(rows(|event| if event == 1 { SLOW } else { QUICK }), [1]);
    assert_eq!(rows(|event| if event == 100 { SLOW } else { QUICK }), [100]);
}

/// Returns a world whose target is paused, with 300 events that have waited for a minute. `copy_after` is 30 seconds.
fn after_long_pause(limits: DeliveryLimits) -> SimWorld {
    let mut world = SimWorld::new(1, limits);
    world.now = crate::rules::Time(1000);
    world.add_target(0, Policy { paused: true, copy_after: Some(Duration::from_secs(30)), ..POLICY });
    (0..300).for_each(|number| world.publish(number % 7, &[0]));
    world.run(29);
    assert_eq!(world.database.events.len(), 0, "a short pause needs no rows");
    world.run(31);
    world
}

/// The 300 waiting events and a new one all have rows, and none is sent. After the resume, each is sent exactly once,
/// as is one more event.
#[test]
fn after_a_long_pause_a_target_has_rows_in_place_of_a_position() {
    let mut world = after_long_pause(DeliveryLimits::default());
    world.crash();
    world.publish(1, &[0]);
    world.run(2);
    assert_eq!((world.database.events.len(), world.database.targets[&0].behind, world.seen.len()), (301, None, 0));
    world.instruct(0, Instruction::Resume);
    world.publish(1, &[0]);
    world.finish();
    assert_eq!(world.seen.len(), 302);
}

/// With a limit of 100 parked events, only 99 of the 300 get rows. The others stay in the stream until the resume.
#[test]
fn a_paused_target_keeps_its_position_for_the_events_that_do_not_fit_into_memory() {
    let mut world = after_long_pause(DeliveryLimits { failed_events: 100, ..DeliveryLimits::default() });
    assert_eq!((world.database.events.len(), world.database.targets[&0].behind.is_some()), (99, true));
    world.instruct(0, Instruction::Resume);
    world.finish();
    assert_eq!(world.seen.len(), 300);
}
