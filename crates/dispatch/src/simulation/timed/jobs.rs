//! Tests the handler options `on_dead` and `backoff`.

use std::time::Duration;

use waljet_engine::rules::{FailureKind, OnDead};

use super::outages::{fails_if, is_down};
use super::{Call, TimedService, handler, ms, options, seconds};
use crate::dispatcher::rules::{HandlerSpec, Quota, RetryPolicy, WorkerOptions};

/// Returns a handler with this many attempts, whose dead letters let later events pass.
fn passing(attempts: u32) -> HandlerSpec {
    HandlerSpec {
        on_dead: OnDead::Pass,
        retry_policy: Some(RetryPolicy { retry_for: None, attempts }),
        ..handler("job")
    }
}

/// Returns a handler with a backoff of a minute, and a second handler whose pattern also matches its type.
fn with_backoff() -> WorkerOptions {
    options(&[HandlerSpec { backoff: Some(seconds(60)), ..handler("job") }, handler("*")])
}

/// Returns the times between the calls for an aggregate.
fn pauses(service: &TimedService, aggregate: usize) -> Vec<Duration> {
    let calls: Vec<_> = service.calls.iter().filter(|call| call.aggregates == [aggregate]).collect();
    calls.windows(2).map(|calls| calls[1].at - calls[0].at).collect()
}

/// The first of an aggregate's three events always fails. The other two run only once it is a dead letter.
#[test]
fn later_events_pass_a_dead_letter_but_no_event_that_is_still_tried() {
    let group = HandlerSpec { batch: 10, has_groups: true, ..passing(3) };
    for handler in [passing(1), passing(3), group, HandlerSpec { timeout: seconds(600), ..passing(1) }] {
        let mut service = TimedService::new(&options(&[handler]), |call| fails_if(call.message.event == Some((0, 1))));
        service.publish("job", None, [0; 3]);
        service.until(|service| !service.database.dead_letters().is_empty());
        assert_eq!(service.database.effects, []);
        assert!(service.until(|service| service.database.effects == [(0, 2), (0, 3)]) < ms(500));
    }
}

/// A passed dead letter is retried under a new owner and `on_dead="park"`, and fails again. It still blocks nothing.
#[test]
fn a_dead_letter_stays_passed_after_a_takeover_and_without_the_option() {
    let mut service = TimedService::new(&options(&[passing(1)]), |call| fails_if(call.message.event == Some((0, 1))));
    service.publish("job", None, [0]);
    service.until(|service| !service.database.dead_letters().is_empty());
    service.kill_dispatcher();
    service.workers.clear();
    service.start_worker(8, &options(&[HandlerSpec { on_dead: OnDead::Park, ..passing(1) }]));
    service.database.retry_dead_letters(service.now);
    service.until(|service| !service.database.dead_letters().is_empty());
    service.publish("job", None, [0]);
    service.until(|service| service.database.effects == [(0, 2)]);
}

/// Three dead letters of an aggregate are retried while six later events of it are being processed.
#[test]
fn retried_dead_letters_run_neither_beside_each_other_nor_beside_their_aggregate() {
    let provider = |call: &Call| if call.at < seconds(10) { fails_if(true) } else { (seconds(2), None) };
    for batch in [1, 2] {
        let mut service = TimedService::new(&options(&[HandlerSpec { batch, ..passing(1) }]), provider);
        service.publish("job", None, [0; 3]);
        service.advance(seconds(10));
        service.publish("job", None, [0; 6]);
        service.until_called(0);
        assert_eq!(service.database.retry_dead_letters(service.now), 3);
        service.until(|service| service.database.effects.len() == 9);
        assert!(service.calls.iter().all(|call| call.running == 1));
    }
}

/// A job keeps failing. New workers and a takeover leave its pauses of about 60 s and 120 s alone, but `resume` does
/// not.
#[test]
fn only_an_operator_shortens_a_backoff() {
    let mut service = TimedService::new(&with_backoff(), |_| fails_if(true));
    service.publish("job", None, [0]);
    service.advance(seconds(5));
    service.start_worker(8, &with_backoff());
    service.advance(seconds(5));
    service.kill_dispatcher();
    service.start_worker(8, &with_backoff());
    service.until(|service| service.calls.len() == 3);
    let pauses: Vec<_> = pauses(&service, 0).iter().map(Duration::as_secs).collect();
    assert!(matches!(pauses[..], [60..75, 120..147]), "{pauses:?}");
    service.advance(seconds(5));
    service.database.resume("job");
    assert!(service.until_called(0) < seconds(5));
}

/// All calls fail until second 20, which opens the circuit breaker. No event is retried sooner than after 60 s.
#[test]
fn neither_the_probes_of_an_outage_nor_its_end_shorten_a_backoff() {
    // With few events, the probes run out of untried ones. With many, one of them closes the breaker early.
    for events in [12, 100] {
        let mut service = TimedService::new(&with_backoff(), |call| fails_if(call.at < seconds(20)));
        service.publish("job", None, 0..events);
        service.until(is_down);
        assert!(service.finish() < seconds(100));
        let shortest = (0..events).flat_map(|aggregate| pauses(&service, aggregate)).min();
        assert!(shortest >= Some(seconds(60)), "{shortest:?}");
    }
}

/// The first call asks for a retry in 2 s, although the handler's backoff is a minute.
#[test]
fn the_time_of_retry_later_counts_instead_of_the_backoff() {
    let mut failure = Some(FailureKind::RetryLater { after: seconds(2), pause: false });
    let mut service = TimedService::new(&with_backoff(), move |_| (ms(10), failure.take()));
    service.publish("job", None, [0]);
    assert!(service.finish() < seconds(5));
}

/// Returns a handler of independent jobs, whose first attempts run even while its circuit breaker is open.
fn independent(attempts: u32) -> HandlerSpec {
    HandlerSpec { backoff: Some(seconds(60)), ..passing(attempts) }
}

/// Bad jobs have opened the circuit breaker, and then one good job arrives among 199 more bad ones. Each case is a
/// handler, and the number of bad jobs at the start.
#[test]
fn a_good_job_runs_among_any_number_of_bad_ones() {
    let cases = [
        (independent(4), 200),
        // More retries wait than the memory holds.
        (independent(4), 6000),
        (HandlerSpec { retry_policy: None, ..independent(4) }, 200),
        (HandlerSpec { timeout: seconds(600), ..independent(4) }, 200),
        (HandlerSpec { quota: Quota { is_per_tenant: true, ..Quota::default() }, ..independent(4) }, 200),
        (HandlerSpec { quota: Quota { max_running: Some(2), ..Quota::default() }, ..independent(4) }, 200),
    ];
    for (case, (handler, bad)) in cases.into_iter().enumerate() {
        let options = options(&[handler]);
        for has_takeover in [false, true] {
            let good = bad + 100;
            let mut service = TimedService::new(&options, move |call| fails_if(call.aggregates != [good]));
            service.publish("job", Some(1), 0..bad);
            service.advance(seconds(100));
            if has_takeover {
                service.kill_dispatcher();
                service.advance(seconds(10));
            }
            let retries = service.calls.iter().filter(|call| call.attempt > 1).count();
            assert!(is_down(&service) && (1..20).contains(&retries), "case {case}: {retries} retries");
            assert_eq!(service.calls.len() - retries, bad, "case {case}");
            service.publish("job", Some(1), bad..bad + 200);
            let took = service.until(|service| service.database.effects == [(good, 1)]);
            assert!(took < seconds(5), "case {case}: {took:?}");
        }
    }
}

/// One worker has independent jobs, but the others lack one condition for that. So few of 500 failing jobs are called.
#[test]
fn first_attempts_wait_in_an_outage_unless_all_workers_have_independent_jobs() {
    let once_by_worker = WorkerOptions {
        retry_policy: passing(1).retry_policy,
        ..options(&[HandlerSpec { retry_policy: None, ..independent(4) }])
    };
    let others = [independent(1), passing(4), HandlerSpec { on_dead: OnDead::Park, ..independent(4) }];
    for other in others.map(|handler| options(&[handler])).into_iter().chain([once_by_worker]) {
        let mut service = TimedService::new(&other, |_| fails_if(true));
        service.start_worker(1, &options(&[independent(4)]));
        service.publish("job", None, 0..500);
        service.advance(seconds(30));
        assert!(service.calls.len() < 100, "{} calls with {other:?}", service.calls.len());
    }
}

/// All calls fail for ten minutes, and each job has three attempts. None may become a dead letter.
#[test]
fn an_outage_does_not_use_up_the_attempts_of_independent_jobs() {
    // Either all jobs are there at once, and retries are the probes, or new jobs keep coming and spare them that.
    // Each case: the jobs at the start, the new jobs every 5 s, and the maximum number of retries.
    for (at_once, each_round, max_retries) in [(200, 0, 75), (10, 1, 10)] {
        let mut service = TimedService::new(&options(&[independent(3)]), |call| fails_if(call.at < seconds(600)));
        service.publish("job", None, 0..at_once);
        for round in 0..118 {
            service.publish("job", None, 1000 + round..1000 + round + each_round);
            service.advance(seconds(5));
        }
        let retries = service.calls.iter().filter(|call| call.attempt > 1).count();
        assert!(retries <= max_retries && service.database.dead_letters().is_empty(), "{retries} retries");
        service.finish();
    }
}

/// A new job arrives each second, fails at its first attempt, and succeeds at its second, a minute later.
#[test]
fn a_flow_of_jobs_that_all_fail_at_first_does_not_keep_their_retries_waiting() {
    let mut service = TimedService::new(&options(&[independent(2)]), |call| fails_if(call.attempt == 1));
    for job in 0..200 {
        service.publish("job", None, [job]);
        service.advance(seconds(1));
    }
    assert!(service.database.effects.len() > 120, "{} effects", service.database.effects.len());
}
