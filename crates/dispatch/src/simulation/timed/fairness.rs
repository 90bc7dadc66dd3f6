//! Tests fairness: one handler or tenant does not block another, and an ordinary backlog stays in the stream.

use waljet_engine::rules::FailureKind;

use super::{Call, TimedService, handler, limited, ms, options, seconds};
use crate::dispatcher::rules::{HandlerSpec, WorkerOptions};

/// A number of events that is far more than fits into memory.
const BACKLOG: usize = 20_000;
/// The aggregate of the event that comes after the backlog.
const OTHER: usize = BACKLOG;

/// One event for an idle handler follows a backlog of mails, which are stuck for one of six reasons.
#[test]
fn a_backlog_of_one_handler_does_not_hold_back_another() {
    let pause = FailureKind::RetryLater { after: seconds(600), pause: true };
    // Each case: its name, the handler for mails, and the duration and failure of each of its calls.
    let cases = [
        ("slow", handler("mail"), (seconds(1), None)),
        ("stored first", HandlerSpec { timeout: seconds(60), ..handler("mail") }, (seconds(1), None)),
        ("with a rate", limited("mail", Some("10/s"), None, false), (ms(10), None)),
        ("with max_running", limited("mail", None, Some(1), false), (ms(100), None)),
        ("paused", handler("mail"), (ms(10), Some(pause))),
        ("down", handler("mail"), (ms(10), Some(FailureKind::Event))),
    ];
    for (name, mail, result) in cases {
        for aggregates in [10, BACKLOG] {
            let provider = move |call: &Call| if call.message.kind == "mail" { result } else { (ms(10), None) };
            let mut service = TimedService::new(&options(&[mail.clone(), handler("other")]), provider);
            service.publish("mail", None, (0..BACKLOG).map(|number| number % aggregates));
            service.publish("other", None, [OTHER]);
            let took = service.until_called(OTHER);
            assert!(took < seconds(7), "{took:?} behind a handler that is {name}, with {aggregates} aggregates");
        }
    }
}

/// Eleven events for an idle handler follow the backlog. Ten belong to aggregates that still have a mail waiting.
#[test]
fn an_event_that_could_start_is_found_among_many_that_have_to_wait_for_their_aggregates() {
    let both = options(&[limited("mail", Some("10/s"), None, false), handler("other")]);
    let mut service = TimedService::new(&both, |_| (ms(10), None));
    service.publish("mail", None, 0..BACKLOG);
    service.publish("other", None, [OTHER].into_iter().chain(3000..3010));
    assert!(service.until_called(OTHER) < seconds(7));
}

/// One aggregate has two events for an idle handler, each after half of the backlog.
#[test]
fn each_event_of_an_aggregate_is_found_if_backlogs_lie_between_them() {
    let both = options(&[limited("mail", Some("10/s"), None, false), handler("other")]);
    let mut service = TimedService::new(&both, |_| (ms(10), None));
    for half in [0..BACKLOG / 2, BACKLOG / 2..BACKLOG] {
        service.publish("mail", None, half);
        service.publish("other", None, [OTHER]);
    }
    service.advance(seconds(10));
    assert_eq!(service.calls.iter().filter(|call| call.message.kind == "other").count(), 2);
}

/// The last event follows the backlog while a call of 5 s for its aggregate still runs. It has to start afterwards.
#[test]
fn the_last_event_of_a_handler_is_found_although_its_aggregate_was_busy() {
    let both = options(&[limited("mail", Some("10/s"), None, false), handler("other")]);
    let mut service =
        TimedService::new(&both, |call| (if call.aggregates == [OTHER] { seconds(5) } else { ms(10) }, None));
    service.publish("other", None, [OTHER]);
    service.publish("mail", None, 0..BACKLOG / 2);
    service.publish("other", None, OTHER + 1..OTHER + 5);
    service.publish("mail", None, BACKLOG / 2..BACKLOG * 3 / 4);
    service.publish("other", None, [OTHER]);
    service.advance(seconds(12));
    assert_eq!(service.calls.iter().filter(|call| call.message.kind == "other").count(), 6);
}

/// The first call asks for a retry in 5 s, while 2,000 events wait for a rate of 10/s. (The clock starts at 3 s.)
#[test]
fn a_retry_does_not_wait_for_the_backlog() {
    let later = FailureKind::RetryLater { after: seconds(5), pause: false };
    let provider = move |call: &Call| (ms(10), (call.at < ms(3050)).then_some(later));
    let mut service = TimedService::new(&options(&[limited("mail", Some("10/s"), None, false)]), provider);
    service.publish("mail", None, 0..2000);
    service.advance(seconds(1));
    assert!(service.until_called(0) < seconds(6));
}

/// An event for another handler moves 6,000 rate-limited mails into the database. Then the dispatcher crashes.
#[test]
fn moved_events_keep_their_order_and_their_limit_also_after_a_takeover() {
    let both = options(&[limited("mail", Some("100/s"), None, false), handler("other")]);
    let mut service = TimedService::new(&both, |_| (ms(10), None));
    service.publish("mail", None, (0..6000).map(|number| number % 4000));
    service.publish("other", None, [OTHER]);
    service.until_called(OTHER);
    let calls = service.calls.len();
    service.advance(seconds(5));
    let aggregates = service.calls[calls..].iter().map(|call| call.message.event.unwrap().0);
    assert!(aggregates.max() < Some(1000), "the oldest events go first");
    service.kill_dispatcher();
    service.publish("other", None, [OTHER + 1]);
    assert!(service.until_called(OTHER + 1) < seconds(7));
    assert!(service.finish() < seconds(60));
    assert!(service.max_calls_in(seconds(1), |call| call.message.kind == "mail") <= 101);
}

/// No event is moved into the database if the handlers are fast, or if no later event could start.
#[test]
fn a_plain_backlog_stays_in_the_stream() {
    let both = options(&[handler("mail"), handler("other")]);
    // Fast handlers, one after the other.
    let mut service = TimedService::new(&both, |_| (ms(10), None));
    service.publish("mail", None, 0..10_000);
    service.publish("other", None, [OTHER]);
    service.finish();
    assert_eq!(service.max_stored, 0);

    // A slow handler, and nothing that could overtake: a type of the same handler, and one aggregate with many events.
    for aggregates in [1, 5000] {
        let mut service = TimedService::new(&options(&[handler("*")]), |_| (seconds(1), None));
        service.publish("mail", None, (0..5000).map(|number| number % aggregates));
        service.publish("other", None, [aggregates - 1]);
        service.advance(seconds(20));
        assert_eq!(service.max_stored, 0, "with {aggregates} aggregates");
    }
}

/// With `max_moved_events` at 500, an event behind 4,000 mails cannot be reached by moving them all.
#[test]
fn beyond_the_limit_of_moved_events_the_rest_stays_in_the_stream_and_the_report_says_so() {
    let both = options(&[limited("mail", Some("100/s"), None, false), handler("other")]);
    let mut service = TimedService::new(&both, |_| (ms(10), None));
    service.database.max_moved_events = 500;
    service.kill_dispatcher();
    service.publish("mail", None, 0..4000);
    service.publish("other", None, [OTHER]);
    service.until(|service| service.owner.is_some() && service.status().report.is_move_limit_reached);
    service.finish();
    assert_eq!(service.max_stored, 500);
}

/// 200 mails of 2 s each would occupy all 16 slots for 25 s. The 1,000 quick events after them start within 10 s.
#[test]
fn a_slow_handler_leaves_capacity_to_a_fast_one() {
    let provider = |call: &Call| (if call.message.kind == "mail" { seconds(2) } else { ms(10) }, None);
    let mut service = TimedService::new(&options(&[handler("mail"), handler("other")]), provider);
    service.publish("mail", None, 0..200);
    service.publish("other", None, 1000..2000);
    assert!(service.until_called(1999) < seconds(10));
}

/// Tenant 1 has a backlog, and two other tenants publish one event each. Each case is the type of those events, and the
/// duration of all calls.
#[test]
fn with_fair_the_backlog_of_one_tenant_does_not_delay_another() {
    for (kind, takes) in [("mail", ms(10)), ("mail", seconds(1)), ("other", ms(100))] {
        let fair = WorkerOptions { is_fair: true, ..options(&[handler("*")]) };
        let mut service = TimedService::new(&fair, move |_| (takes, None));
        service.publish("mail", Some(1), 0..BACKLOG);
        service.publish(kind, Some(2), [OTHER]);
        assert!(service.until_called(OTHER) < seconds(5), "{kind}, {takes:?}");
        // The backlog is in the database now.
        service.publish(kind, Some(0), [OTHER + 1]);
        assert!(service.until_called(OTHER + 1) < seconds(2), "{kind}, {takes:?}");
    }
}

/// Watches a service for ten seconds. Its backlog is in the database, and each call takes 20 ms.
fn assert_busy_workers_and_few_loads(service: &mut TimedService) {
    let (calls, loads) = (service.calls.len(), service.loads);
    service.advance(seconds(10));
    let (calls, loads) = (service.calls.len() - calls, service.loads - loads);
    // The workers can make 800 calls in a second.
    assert!(calls >= 7_900, "{calls} calls");
    assert!((1..calls / 25).contains(&loads), "{loads} loads for {calls} calls");
}

/// The event of a second tenant moves the first tenant's backlog into the database, from where it is then processed.
#[test]
fn a_backlog_comes_back_from_the_database_in_large_parts_and_leaves_no_worker_idle() {
    let fair = WorkerOptions { is_fair: true, ..options(&[handler("*")]) };
    let mut service = TimedService::new(&fair, |_| (ms(20), None));
    service.publish("mail", Some(1), 0..BACKLOG);
    service.publish("mail", Some(2), [OTHER]);
    service.until_called(OTHER);
    assert_busy_workers_and_few_loads(&mut service);
    service.finish();
}

/// 4,000 tenants have one aggregate with five events each. Their next events have to be loaded in bulk.
#[test]
fn with_more_aggregates_than_the_memory_holds_a_finished_event_causes_no_load() {
    let fair = WorkerOptions { is_fair: true, ..options(&[handler("*")]) };
    let mut service = TimedService::new(&fair, |_| (ms(20), None));
    (0..BACKLOG).for_each(|number| service.publish("mail", Some(number % 4000), [number % 4000]));
    service.advance(seconds(5));
    assert_busy_workers_and_few_loads(&mut service);
    service.finish();
}

/// 3,000 tenants have five events each, and a rate of 1/s per tenant. Only the workers limit the total.
#[test]
fn many_tenants_with_a_rate_each_use_all_workers() {
    let mut service = TimedService::new(&options(&[limited("mail", Some("1/s"), None, true)]), |_| (ms(10), None));
    for tenant in 0..3000 {
        service.publish("mail", Some(tenant), 5 * tenant..5 * tenant + 5);
    }
    // The workers can make 1,600 calls in a second.
    assert!(service.finish() < seconds(15));
    assert!(service.max_calls_in(seconds(2), |call| call.message.tenant == Some(1500)) <= 3);
}

/// Each of 500 tenants has one `sync`, whose limit counts per tenant, and nine mails.
#[test]
fn one_handler_with_limits_for_each_tenant_does_not_move_the_plain_backlog_of_all() {
    let handlers = [limited("sync", Some("100/s"), None, true), handler("mail")];
    // Only the mails are many, but no worker is ever free, and both handlers get through their events equally fast.
    let takes = |call: &Call| (if call.message.kind == "sync" { ms(900) } else { ms(100) }, None);
    let mut service = TimedService::new(&options(&handlers), takes);
    for tenant in 0..500 {
        service.publish("sync", Some(tenant), [10 * tenant]);
        service.publish("mail", Some(tenant), 10 * tenant + 1..10 * tenant + 10);
    }
    service.finish();
    assert_eq!(service.max_stored, 0);
}

/// Tenant 1 has used up its rate for `sync`, and the `sync` of tenant 2 is behind a backlog of slow mails.
#[test]
fn a_tenant_at_its_limit_does_not_hide_another_one_behind_the_backlog_of_a_slow_handler() {
    let handlers = [limited("sync", Some("1/m"), None, true), handler("mail")];
    let mut service = TimedService::new(&options(&handlers), |_| (seconds(1), None));
    service.publish("sync", Some(1), 0..10);
    service.publish("mail", None, 10..BACKLOG);
    service.publish("sync", Some(2), [OTHER]);
    assert!(service.until_called(OTHER) < seconds(7));
}
