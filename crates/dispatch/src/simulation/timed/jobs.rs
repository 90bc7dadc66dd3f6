//! The options `on_dead` and `backoff`.

use std::time::Duration;

use waljet_engine::rules::{Failure, OnDead};

use super::outages::{fails_if, is_down};
use super::{Call, Service, handler, ms, options, seconds};
use crate::dispatcher::rules::{Handler, RetryPolicy, WorkerOptions};

fn passing(attempts: u32) -> Handler {
    Handler { on_dead: OnDead::Pass, retry_policy: Some(RetryPolicy { retry_for: None, attempts }), ..handler("job") }
}

/// The second handler matches the type of the first one, too.
fn patient() -> WorkerOptions {
    options(&[Handler { backoff: Some(seconds(60)), ..handler("job") }, handler("*")])
}

/// Returns the times between the calls for an aggregate.
fn pauses(service: &Service, aggregate: usize) -> Vec<Duration> {
    let calls: Vec<_> = service.calls.iter().filter(|call| call.aggregates == [aggregate]).collect();
    calls.windows(2).map(|calls| calls[1].at - calls[0].at).collect()
}

#[test]
fn later_events_pass_a_dead_letter_but_no_event_that_is_still_tried() {
    let group = Handler { batch: 10, has_groups: true, ..passing(3) };
    for handler in [passing(1), passing(3), group, Handler { timeout: seconds(600), ..passing(1) }] {
        let mut service = Service::new(&options(&[handler]), |call| fails_if(call.message.event == Some((0, 1))));
        service.publish("job", None, [0; 3]);
        service.until(|service| !service.database.dead_letters().is_empty());
        assert_eq!(service.database.effects, []);
        assert!(service.until(|service| service.database.effects == [(0, 2), (0, 3)]) < ms(500));
    }
}

#[test]
fn a_dead_letter_stays_passed_after_a_takeover_and_without_the_option() {
    let mut service = Service::new(&options(&[passing(1)]), |call| fails_if(call.message.event == Some((0, 1))));
    service.publish("job", None, [0]);
    service.until(|service| !service.database.dead_letters().is_empty());
    service.kill_dispatcher();
    service.workers.clear();
    service.start_worker(8, &options(&[Handler { on_dead: OnDead::Park, ..passing(1) }]));
    service.database.retry_dead_letters(service.now);
    service.until(|service| !service.database.dead_letters().is_empty());
    service.publish("job", None, [0]);
    service.until(|service| service.database.effects == [(0, 2)]);
}

#[test]
fn retried_dead_letters_run_neither_beside_each_other_nor_beside_their_aggregate() {
    let provider = |call: &Call| if call.at < seconds(10) { fails_if(true) } else { (seconds(2), None) };
    for batch in [1, 2] {
        let mut service = Service::new(&options(&[Handler { batch, ..passing(1) }]), provider);
        service.publish("job", None, [0; 3]);
        service.pass(seconds(10));
        service.publish("job", None, [0; 6]);
        service.until_called(0);
        assert_eq!(service.database.retry_dead_letters(service.now), 3);
        service.until(|service| service.database.effects.len() == 9);
        assert!(service.calls.iter().all(|call| call.running == 1));
    }
}

#[test]
fn only_an_operator_shortens_a_backoff() {
    let mut service = Service::new(&patient(), |_| fails_if(true));
    service.publish("job", None, [0]);
    service.pass(seconds(5));
    service.start_worker(8, &patient());
    service.pass(seconds(5));
    service.kill_dispatcher();
    service.start_worker(8, &patient());
    service.until(|service| service.calls.len() == 3);
    let pauses: Vec<_> = pauses(&service, 0).iter().map(Duration::as_secs).collect();
    assert!(matches!(pauses[..], [60..75, 120..147]), "{pauses:?}");
    service.pass(seconds(5));
    service.database.resume("job");
    assert!(service.until_called(0) < seconds(5));
}

#[test]
fn neither_the_probes_of_an_outage_nor_its_end_shorten_a_backoff() {
    // With few events, the probes run out of untried ones. With many, one of them ends the outage early.
    for events in [12, 100] {
        let mut service = Service::new(&patient(), |call| fails_if(call.at < seconds(20)));
        service.publish("job", None, 0..events);
        service.until(is_down);
        assert!(service.finish() < seconds(100));
        let shortest = (0..events).flat_map(|aggregate| pauses(&service, aggregate)).min();
        assert!(shortest >= Some(seconds(60)), "{shortest:?}");
    }
}

#[test]
fn the_time_of_retry_later_counts_instead_of_the_backoff() {
    let mut failure = Some(Failure::RetryLater { after: seconds(2), pause: false });
    let mut service = Service::new(&patient(), move |_| (ms(10), failure.take()));
    service.publish("job", None, [0]);
    assert!(service.finish() < seconds(5));
}
