//! Tests the circuit breaker for handlers that fail for every event, and what triggers early retries.

use std::collections::HashSet;
use std::time::Duration;

use waljet_engine::database::WaitReason;
use waljet_engine::rules::FailureKind;

use super::{Call, TimedService, handler, ms, options, seconds};
use crate::dispatcher::rules::{RetryPolicy, WorkerOptions};

/// Returns the result of a call of 10 ms, which fails through the fault of its event if `fails` is set.
pub(super) fn fails_if(fails: bool) -> (Duration, Option<FailureKind>) {
    (ms(10), fails.then_some(FailureKind::Event))
}

pub(super) fn is_down(service: &TimedService) -> bool {
    service.status().report.handlers.iter().any(|handler| handler.hindrance == Some(WaitReason::Down))
}

/// Returns a service whose only event, of aggregate 0, has failed 14 times, so that its retries are minutes apart.
fn with_a_long_pause() -> TimedService {
    let mut service = TimedService::new(&options(&[handler("mail")]), |_| fails_if(true));
    service.publish("mail", None, [0]);
    service.until(|service| service.calls.len() == 14);
    service.advance(seconds(2));
    service
}

/// All calls fail for ten minutes, with 2,000 events waiting and a takeover halfway through.
#[test]
fn a_provider_that_is_away_gets_few_calls_and_all_events_as_soon_as_it_is_back() {
    // The outage lasts ten times as long as `retry_for`, so that time must not count while the breaker is open.
    let retry_policy = Some(RetryPolicy { retry_for: Some(seconds(60)), attempts: u32::MAX });
    let short = WorkerOptions { retry_policy, ..options(&[handler("mail")]) };
    let mut service = TimedService::new(&short, |call| fails_if(call.at < seconds(600)));
    service.publish("mail", None, (0..1000).chain(0..1000));
    service.advance(seconds(300));
    service.kill_dispatcher();
    service.advance(seconds(297));
    assert!(is_down(&service) && service.calls.len() < 120, "{} calls", service.calls.len());
    let max_gap = service.calls.windows(2).map(|calls| calls[1].at - calls[0].at).max().unwrap();
    // After the takeover, the workers first have to say what they run.
    assert!(max_gap <= seconds(12), "{max_gap:?}");
    assert!(service.calls.iter().skip(40).all(|call| call.running == 1));
    assert!(service.until(|service| !service.database.effects.is_empty()) <= seconds(10));
    assert!(service.finish() < seconds(5));
    assert!(!is_down(&service));
}

/// All calls fail. Exactly the events that were called are stored, and the others stay in the stream.
#[test]
fn in_an_outage_all_failed_events_are_in_the_database_where_operators_see_them() {
    let mut service = TimedService::new(&options(&[handler("mail")]), |_| fails_if(true));
    service.publish("mail", None, 0..100);
    service.advance(seconds(10));
    let failed: HashSet<_> = service.calls.iter().map(|call| call.message.event).collect();
    assert_eq!(service.database.stored(), failed.len());
}

/// Only ten events wait during an outage of 1,000 s. Probes still notice its end within seconds, despite long backoffs.
#[test]
fn a_few_aggregates_are_tried_as_often_as_many() {
    let mut service = TimedService::new(&options(&[handler("mail")]), |call| fails_if(call.at < seconds(1000)));
    service.publish("mail", None, 0..10);
    service.advance(seconds(997));
    assert!(service.finish() < seconds(12));
}

/// 100 good events follow many that always fail. Each case is the number of bad events, and the seconds allowed.
#[test]
fn bad_events_do_not_hide_good_ones_of_the_same_type() {
    for (bad, allowed) in [(1000, 30), (6000, 60)] {
        let provider = move |call: &Call| fails_if(call.message.event.unwrap().0 < bad);
        let mut service = TimedService::new(&options(&[handler("mail")]), provider);
        service.publish("mail", None, 0..bad + 100);
        let took = service.until(|service| service.database.effects.len() == 100);
        assert!(took < seconds(allowed), "{took:?} behind {bad} events");
    }
}

/// Each event succeeds only at its second attempt, so only a probe with a retry can close the circuit breaker.
#[test]
fn a_handler_that_fails_at_each_first_attempt_is_not_down_for_long() {
    let mut service = TimedService::new(&options(&[handler("mail")]), |call| fails_if(call.attempt == 1));
    service.publish("mail", None, 0..200);
    assert!(service.finish() < seconds(10));
}

/// All 100 events are rejected, or ask for a later try. Each is called at once, since the breaker stays closed.
#[test]
fn rejections_and_wishes_for_a_later_try_are_no_outage() {
    for failure in [FailureKind::Rejected, FailureKind::RetryLater { after: seconds(60), pause: false }] {
        let mut service = TimedService::new(&options(&[handler("mail")]), move |_| (ms(10), Some(failure)));
        service.publish("mail", None, 0..100);
        service.advance(seconds(2));
        assert_eq!((service.calls.len(), is_down(&service)), (100, false), "{failure:?}");
    }
}

/// An event that has failed 14 times sits through two short outages. Only the end of the first brings it a 15th call.
#[test]
fn the_end_of_an_outage_makes_a_failed_event_due_once() {
    let mut service = with_a_long_pause();
    let calls_of_first =
        |service: &TimedService| service.calls.iter().filter(|call| call.message.event == Some((0, 1))).count();
    for round in 1..=2 {
        let back = service.now + seconds(5);
        service.provider = Box::new(move |call| fails_if(call.at < back || call.message.event == Some((0, 1))));
        service.publish("mail", None, 100 * round..100 * round + 50);
        service.advance(seconds(15));
        assert_eq!((service.database.effects.len(), calls_of_first(&service)), (50 * round, 15));
    }
}

/// An event has failed 14 times. A new worker gets it at once, and a second new worker only a minute later.
#[test]
fn a_new_worker_makes_failed_events_due_at_most_once_a_minute_and_that_is_no_attempt() {
    let mut service = with_a_long_pause();
    service.kill_dispatcher();
    service.advance(seconds(10));
    assert_eq!(service.calls.len(), 14, "after a takeover, the workers are not new");
    service.start_worker(8, &options(&[handler("mail")]));
    assert!(service.until_called(0) < seconds(4));
    service.advance(seconds(1));
    service.start_worker(8, &options(&[handler("mail")]));
    assert!((57..=61).contains(&service.until_called(0).as_secs()));
    assert_eq!(service.calls[13..].iter().map(|call| call.attempt).collect::<Vec<_>>(), [14, 15, 15]);
}

/// While `ma*` is paused, only the `other` event of aggregate 3000 runs. That of aggregate 1 waits behind a mail.
#[test]
fn an_operator_pauses_a_type_and_its_end_makes_failed_events_due() {
    let mut service = with_a_long_pause();
    service.provider = Box::new(|_| fails_if(false));
    service.workers.iter_mut().for_each(|worker| worker.options = options(&[handler("mail"), handler("other")]));
    service.database.pauses.paused_types = vec!["ma*".to_owned()];
    service.advance(seconds(2));
    service.publish("mail", None, 1..3000);
    service.publish("other", None, [1, 3000]);
    service.kill_dispatcher();
    service.advance(seconds(10));
    assert_eq!(service.database.effects, [(3000, 1)]);
    service.database.resume("ma*");
    assert!(service.finish() < seconds(10));
}

/// The workers have no database until second 30. The status shows their reason until the event has succeeded.
#[test]
fn workers_that_return_their_tasks_are_reported_until_one_runs() {
    let no_database = |call: &Call| (ms(10), (call.at < seconds(30)).then_some(FailureKind::Worker));
    let mut service = TimedService::new(&options(&[handler("mail")]), no_database);
    service.publish("mail", None, [0]);
    service.advance(seconds(20));
    assert_eq!(service.status().report.returning.as_deref(), Some("it has failed"));
    service.finish();
    service.advance(seconds(1));
    assert_eq!(service.status().report.returning, None);
}
