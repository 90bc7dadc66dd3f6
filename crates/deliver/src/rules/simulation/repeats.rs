//! Simulations of resent events, and of the new events that are delivered alongside them.

use std::time::Duration;

use super::world::{POLICY, SimResponse, SimWorld};
use crate::rules::{AfterDeadLetter, DeliveryLimits, Instruction, Policy, Sequence, Time};

/// Returns a world in which one target has accepted `events` events of ten keys. It responds with `to_repeats` if they
/// are resent.
fn finished(limits: DeliveryLimits, events: u32, to_repeats: SimResponse) -> SimWorld {
    let mut world = SimWorld::of(limits, 0, |_, _| SimResponse::Status(200));
    (0..events).for_each(|number| world.publish(number % 10, &[0]));
    world.finish();
    world.run(1);
    world.seen.clear();
    world.endpoint =
        Box::new(move |_, sequence, _| if sequence <= events.into() { to_repeats } else { SimResponse::Status(200) });
    world
}

/// Publishes an event every two seconds, and expects each before the next.
fn expect_new_events_to_arrive(world: &mut SimWorld, count: u32, case: &str) {
    for number in 0..count {
        world.publish(number % 10, &[0]);
        world.run(2);
        assert_eq!(world.missing(), [], "{case}, event {number}");
        assert!(!world.is_unhealthy(), "{case}");
    }
}

/// Returns whether target 0 has nothing left to send: no event rows, and no backlog.
fn is_idle(world: &SimWorld) -> bool {
    world.database.events.is_empty() && world.database.targets[&0].behind.is_none()
}

/// Repeats fail in each possible way. New events must keep arriving during a resend of one event, during a resend of
/// all 300, and after a crash.
#[test]
fn no_answer_to_a_repeat_holds_back_a_new_event() {
    for response in [409, 422, 404, 500, 503].map(SimResponse::Status).into_iter().chain([SimResponse::Never]) {
        let mut world = finished(DeliveryLimits { failed_events: 5, ..DeliveryLimits::default() }, 300, response);
        world.resend_event(0, 1);
        expect_new_events_to_arrive(&mut world, 10, &format!("{response:?} to one event"));
        world.instruct(0, Instruction::Resend(0));
        expect_new_events_to_arrive(&mut world, 50, &format!("{response:?} to all events"));
        world.crash();
        world.run(20);
        expect_new_events_to_arrive(&mut world, 10, &format!("{response:?} after a crash"));
    }
}

/// Events 101 to 300 and event 7 are resent, which makes 201 requests. Each gets 409.
#[test]
fn a_repeat_that_the_endpoint_knows_is_sent_once_and_leaves_nothing() {
    let mut world = finished(DeliveryLimits::default(), 300, SimResponse::Status(409));
    world.instruct(0, Instruction::Resend(100));
    world.resend_event(0, 7);
    world.run(60);
    assert!(is_idle(&world) && world.seen.len() == 201 && world.attempts(7) == 1, "{}", world.seen.len());
}

/// All 30 repeats get a refusal or a final status (501), and become dead letters after one attempt. A retry then
/// delivers each with its second attempt.
#[test]
fn any_other_refusal_of_a_repeat_leaves_a_dead_letter_that_holds_back_nothing() {
    for status in [400, 422, 501] {
        let mut world = finished(DeliveryLimits::default(), 30, SimResponse::Status(status));
        world.policy(0).final_statuses = [501].into_iter().collect();
        world.instruct(0, Instruction::Resend(0));
        world.run(20);
        assert_eq!((world.dead_letters().len(), world.seen.len()), (30, 30), "{status}");
        expect_new_events_to_arrive(&mut world, 10, "beside the dead letters");
        world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
        (1..=30).for_each(|sequence| world.instruct(0, Instruction::Retry(sequence)));
        world.run(20);
        assert!(is_idle(&world) && (1..=30).all(|sequence| world.attempts(sequence) == 2), "{status}");
    }
}

/// 1000 events of ten keys are resent at ten per second, with 30 new events and three crashes in between. The crashes
/// may cause fewer than 30 duplicates.
#[test]
fn new_events_pass_a_long_resend_which_keeps_its_order_and_survives_crashes() {
    let mut world =
        finished(DeliveryLimits { window: 64, ..DeliveryLimits::default() }, 1000, SimResponse::Status(200));
    *world.policy(0) = Policy { interval: Duration::from_millis(100), ..POLICY };
    world.instruct(0, Instruction::Resend(0));
    for _ in 0..3 {
        expect_new_events_to_arrive(&mut world, 10, "during the resend");
        world.crash();
        world.run(5);
    }
    assert!(!is_idle(&world));
    world.run(60);
    assert!(is_idle(&world) && world.seen.len() < 1060, "{}", world.seen.len());
    for key in 0..10 {
        let repeats = world.seen.iter().map(|seen| seen.sequence).filter(|sequence| *sequence <= 1000);
        let mut of_key: Vec<Sequence> = repeats.filter(|sequence| (sequence - 1) % 10 == key).collect();
        // A crash repeats the last requests, so keep only the events that are later than all before them. If the order
        // was kept, these are all 100 events of the key.
        let mut highest = 0;
        of_key.retain(|sequence| {
            let is_new = *sequence > highest;
            highest = highest.max(*sequence);
            is_new
        });
        assert_eq!(of_key.len(), 100, "key {key}");
    }
}

/// 300 repeats get 503 for 15 minutes. When the endpoint recovers, each is sent exactly once.
#[test]
fn repeats_outlast_an_outage_with_few_requests() {
    let mut world = finished(DeliveryLimits::default(), 300, SimResponse::Status(503));
    world.instruct(0, Instruction::Resend(0));
    world.run(900);
    assert!(world.seen.len() < 30, "{}", world.seen.len());
    world.seen.clear();
    world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
    world.run(700);
    assert!(is_idle(&world) && (1..=300).all(|sequence| world.attempts(sequence) == 1));
}

/// Of 50 repeats, event 1 always fails. Events 11, 21, 31 and 41 have the same key, and wait until it is a dead letter.
#[test]
fn a_repeat_that_always_fails_holds_back_only_the_repeats_of_its_aggregate_until_it_is_a_dead_letter() {
    let mut world = finished(
        DeliveryLimits { retry_for: Duration::from_secs(30), ..DeliveryLimits::default() },
        50,
        SimResponse::Never,
    );
    world.endpoint = Box::new(|_, sequence, _| SimResponse::Status(if sequence == 1 { 500 } else { 200 }));
    world.instruct(0, Instruction::Resend(0));
    world.run(4);
    let unsent =
        |world: &SimWorld| (1..=50).filter(|sequence| world.attempts(*sequence) == 0).collect::<Vec<Sequence>>();
    assert_eq!(unsent(&world), [11, 21, 31, 41]);
    world.crash();
    world.run(4);
    assert_eq!(unsent(&world), [11, 21, 31, 41]);
    expect_new_events_to_arrive(&mut world, 100, "beside the failing repeat");
    assert_eq!(world.dead_letters(), [(0, 1)]);
    let of_its_key =
        world.seen.iter().map(|seen| seen.sequence).filter(|sequence| *sequence <= 50 && sequence % 10 == 1);
    assert!(of_its_key.is_sorted() && unsent(&world).is_empty());
    world.instruct(0, Instruction::Discard(1));
    world.run(1);
    assert!(is_idle(&world));
}

/// The endpoint accepts one request every 200 ms. All 300 repeats arrive (600 deliveries with the first ones), with
/// fewer than 150 rejections.
#[test]
fn repeats_follow_the_rate_that_the_endpoint_allows() {
    let (mut world, mut next) = (finished(DeliveryLimits::default(), 300, SimResponse::Never), Time::default());
    world.endpoint = Box::new(move |_, _, now| {
        let is_allowed = now >= next;
        next = if is_allowed { now + Duration::from_millis(200) } else { next };
        SimResponse::Status(if is_allowed { 200 } else { 429 })
    });
    world.instruct(0, Instruction::Resend(0));
    world.run(150);
    assert!(is_idle(&world) && world.database.targets[&0].health.delivered == 600 && world.seen.len() < 450);
}

/// Event 2 waits behind the failing event 1, is discarded, and is then resent. It must wait for event 1 again.
#[test]
fn a_discarded_event_that_is_sent_again_does_not_pass_an_earlier_one() {
    let mut world = SimWorld::of(DeliveryLimits::default(), 0, |sequence, _| {
        SimResponse::Status(if sequence == 1 { 500 } else { 200 })
    });
    (0..2).for_each(|_| world.publish(0, &[0]));
    world.run(2);
    world.instruct(0, Instruction::Discard(2));
    world.resend_event(0, 2);
    world.run(10);
    assert_eq!(world.attempts(2), 0);
    world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
    world.run(30);
    assert_eq!(world.attempts(2), 1);
}

/// Event 2 was delivered past the dead letter 1. Then 1 is retried and 2 is resent. Event 2 must count as a repeat, so
/// that its 409 finishes it and blocks no new event.
#[test]
fn an_event_that_has_passed_a_dead_letter_is_a_repeat_while_that_one_is_retried() {
    let limits = DeliveryLimits { after_dead_letter: AfterDeadLetter::Pass, ..DeliveryLimits::default() };
    let mut world = SimWorld::of(limits, 0, |sequence, _| SimResponse::Status(if sequence == 1 { 422 } else { 200 }));
    world.policy(0).final_statuses = [422].into_iter().collect();
    (0..2).for_each(|_| world.publish(0, &[0]));
    world.run(3);
    assert_eq!((world.dead_letters(), world.attempts(2)), (vec![(0, 1)], 1));
    world.endpoint = Box::new(|_, sequence, _| SimResponse::Status(if sequence == 2 { 409 } else { 200 }));
    world.instruct(0, Instruction::Retry(1));
    world.resend_event(0, 2);
    world.run(3);
    expect_new_events_to_arrive(&mut world, 1, "after the repeat");
    assert_eq!(world.attempts(2), 2);
}
