//! Tests that a backlog of several slow handlers moves into the database only if that lets another handler overtake it.

use super::sharing::sharing;
use super::{Call, TimedService, handler, limited, ms, options, seconds};

const KINDS: [&str; 5] = ["created", "paid", "packed", "shipped", "rated"];

/// 8,000 events of equally slow handlers are interleaved. Each case is the number of types and of aggregates.
#[test]
fn a_mixed_backlog_of_slow_handlers_stays_in_the_stream() {
    for (kinds, aggregates) in [(2, 1000), (2, 8000), (5, 3001)] {
        let mut service = TimedService::new(&options(&KINDS.map(handler)), |_| (ms(50), None));
        let mut random = fastrand::Rng::with_seed(1);
        for number in 0..8000 {
            let kind = KINDS[if random.bool() { 0 } else { random.usize(..kinds) }];
            service.publish(kind, None, [number % aggregates]);
        }
        service.advance(seconds(10));
        service.kill_dispatcher();
        // The workers can make 320 calls in a second.
        assert!(service.finish() < seconds(18));
        assert_eq!(service.max_stored, 0, "{kinds} types, {aggregates} aggregates");
    }
}

/// Two handlers share a rate or `max_running`, and every eighth event is for the second one.
#[test]
fn a_mixed_backlog_of_handlers_with_one_limit_stays_in_the_stream() {
    for (rate, max_running) in [(Some("100/s"), None), (None, Some(4))] {
        let handlers = KINDS.map(|kind| sharing(limited(kind, rate, max_running, false)));
        let mut service = TimedService::new(&options(&handlers), |_| (ms(40), None));
        (0..5000).for_each(|number| service.publish(KINDS[usize::from(number % 8 == 0)], None, [number]));
        service.advance(seconds(15));
        assert_eq!(service.max_stored, 0, "{rate:?}, {max_running:?}");
    }
}

/// Each order has a slow or limited `created`, and then two quick events that have to wait for it.
#[test]
fn idle_handlers_whose_events_follow_those_of_the_backlog_do_not_move_it() {
    for first in [handler("created"), limited("created", Some("10/s"), None, false)] {
        let takes = |call: &Call| (if call.message.kind == "created" { seconds(1) } else { ms(10) }, None);
        let mut service = TimedService::new(&options(&[first, handler("paid"), handler("packed")]), takes);
        let publish_orders = |service: &mut TimedService, orders: std::ops::Range<usize>| {
            orders.for_each(|order| KINDS[..3].iter().for_each(|kind| service.publish(kind, None, [order])));
        };
        publish_orders(&mut service, 0..2000);
        service.advance(seconds(10));
        assert_eq!(service.max_stored, 0);

        // This one can start, although later events of its type and its aggregate cannot.
        service.publish("paid", None, [2000]);
        publish_orders(&mut service, 2000..2100);
        assert!(service.until_called(2000) < seconds(3));
    }
}

/// Every eleventh event is for a quick handler, and belongs to another aggregate than the slow events around it.
#[test]
fn quick_handlers_get_past_a_slow_or_limited_one_with_which_their_events_are_mixed() {
    let cases = [(handler("created"), seconds(1)), (limited("created", Some("10/s"), None, false), ms(10))];
    for (first, time) in cases {
        let takes = move |call: &Call| (if call.message.kind == "created" { time } else { ms(10) }, None);
        let mut service = TimedService::new(&options(&[first, handler("paid"), handler("packed")]), takes);
        for number in 0..600 {
            service.publish("created", None, (0..10).map(|order| 100 + 10 * number + order));
            service.publish(KINDS[1 + number % 2], None, [number % 7]);
        }
        let calls = |service: &TimedService| service.calls.iter().filter(|call| call.message.kind != "created").count();
        // In the order of the stream, that would take more than four minutes.
        let took = service.until(|service| calls(service) == 600);
        assert!(took < seconds(40), "{took:?} behind calls of {time:?}");
    }
}

/// Both handlers take 200 ms. The second one gets every hundredth event, or all events from number 5,000 on.
#[test]
fn a_slow_handler_gets_past_another_one_if_its_events_are_rare_or_come_later() {
    let rare: fn(usize) -> bool = |number| number % 100 == 0;
    let later = |number| number >= 5000;
    for is_paid in [rare, later] {
        let mut service = TimedService::new(&options(&KINDS.map(handler)), |_| (ms(200), None));
        (0..8000).for_each(|number| service.publish(KINDS[usize::from(is_paid(number))], None, [number]));
        assert!(service.until_called(5000) < seconds(7));
    }
}
