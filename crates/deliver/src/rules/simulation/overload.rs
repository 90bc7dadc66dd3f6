//! Simulations of endpoints that limit their rate, or have few workers.

use std::time::Duration;

use super::world::{SimResponse, SimWorld};
use crate::rules::{DeliveryLimits, Sequence, Time};

/// A leaky-bucket rate limiter, as in nginx. It accepts `rate` requests per second, and `burst` more at once.
fn bucket(rate: u32, burst: u32, rejection: SimResponse) -> impl FnMut(Sequence, Time) -> SimResponse {
    let (interval, mut empty_at) = (Duration::from_secs(1) / rate, Time::default());
    move |_, now| {
        if empty_at > now + interval * burst {
            return rejection;
        }
        empty_at = empty_at.max(now) + interval;
        SimResponse::Status(200)
    }
}

/// A fixed-window rate limiter, which accepts `requests` in each period of `seconds`.
fn window(requests: u32, seconds: i64, rejection: SimResponse) -> impl FnMut(Sequence, Time) -> SimResponse {
    let (mut period, mut count) = (0, 0);
    move |_, now| {
        let current = now.0 / 1_000_000 / seconds;
        count = if std::mem::replace(&mut period, current) == current { count + 1 } else { 1 };
        if count > requests { rejection } else { SimResponse::Status(200) }
    }
}

/// Sends 400 events to an endpoint that allows `rate` per second, in steps of `millis`. Returns the throughput as a
/// percentage of `rate`, and the rejected requests as a percentage of the events.
fn sent_through(rate: f64, millis: u64, endpoint: impl FnMut(Sequence, Time) -> SimResponse + 'static) -> (u64, usize) {
    // With this short `retry_for`, an event that is wrongly blamed for a rejection becomes a dead letter, and the test
    // fails.
    let mut world =
        SimWorld::of(DeliveryLimits { retry_for: Duration::from_secs(1), ..DeliveryLimits::default() }, 400, endpoint);
    world.step = Duration::from_millis(millis);
    ((100.0 * 400.0 / rate) as u64 / world.finish(), world.seen.len() / 4 - 100)
}

/// For each kind of rate limiter, at least 70 % of the allowed rate is used, with at most 25 % extra requests.
#[test]
fn most_of_a_limited_rate_is_used_and_few_requests_are_rejected() {
    let mut results = Vec::new();
    for rejection in [SimResponse::Status(429), SimResponse::Status(503)] {
        for (rate, burst, millis) in [(20, 5, 1), (20, 5, 10), (20, 5, 40), (20, 0, 2), (2, 0, 10), (5, 20, 10)] {
            let result = sent_through(rate.into(), millis, bucket(rate, burst, rejection));
            results.push((result, format!("{rejection:?} above {rate}/s and {burst}, steps of {millis} ms")));
        }
        results.push((sent_through(20.0, 5, window(20, 1, rejection)), format!("{rejection:?} in a second")));
    }
    let wait = SimResponse::RetryAfter(Duration::from_secs(1));
    results.push((sent_through(20.0, 5, bucket(20, 5, wait)), "Retry-After".into()));
    results.push((sent_through(1.0, 20, window(60, 60, SimResponse::Status(429))), "429 in a minute".into()));
    assert!(results.iter().all(|((used, rejected), _)| *used >= 70 && *rejected <= 25), "{results:#?}");
}

/// A limit of 20 per second is lifted after 20 seconds. The remaining 3600 or so events take at most 15 seconds.
#[test]
fn the_rate_rises_again_when_the_limit_is_gone() {
    let mut world = SimWorld::of(DeliveryLimits::default(), 4000, bucket(20, 5, SimResponse::Status(429)));
    world.step = Duration::from_millis(5);
    world.run(20);
    world.endpoint = Box::new(|_, _, _| SimResponse::Status(200));
    assert!(world.finish() <= 15);
}

/// Event 20 of 500 always gets 429. It is retried with backoff, and all others arrive.
#[test]
fn an_event_that_alone_gets_429_is_not_blamed_and_holds_nobody_back() {
    let limits = DeliveryLimits { retry_for: Duration::from_secs(1), ..DeliveryLimits::default() };
    let mut world =
        SimWorld::of(limits, 500, |sequence, _| SimResponse::Status(if sequence == 20 { 429 } else { 200 }));
    world.run(20);
    assert_eq!((world.missing(), world.dead_letters()), (vec![(0, 20)], vec![]));
    assert!(world.attempts(20) < 12, "{} tries", world.attempts(20));
}

/// The endpoint handles 100 events one at a time, each in `millis`. A request that times out in its queue is sent
/// again. At most 10 may be duplicates, and the whole may take 125 % of the ideal time.
#[test]
fn a_receiver_with_one_worker_gets_at_most_a_tenth_twice() {
    let mut results = Vec::new();
    for millis in [500, 1600, 2000, 3000, 3700, 5000, 7000, 9000, 13_000] {
        let mut free_at = Time::default();
        let mut world = SimWorld::of(DeliveryLimits::default(), 100, move |_, now| {
            free_at = free_at.max(now) + Duration::from_millis(millis);
            SimResponse::After(free_at.since(now))
        });
        let percent_of_time = world.finish() * 1000 / millis;
        world.run(60);
        results.push((millis, world.seen.len() - 100, percent_of_time));
    }
    assert!(results.iter().all(|(_, duplicates, time)| *duplicates <= 10 && *time <= 125), "{results:?}");
}

/// Each of 200 requests takes 9 seconds, however many run at once. On average, at least 7 must be in flight.
#[test]
fn a_slow_receiver_with_many_workers_gets_many_requests_at_once() {
    let mut world = SimWorld::of(DeliveryLimits::default(), 200, |_, _| SimResponse::After(Duration::from_secs(9)));
    assert!(world.finish() <= 9 * 200 / 7);
}
