//! Tests limits that handlers share, bursts, and limits across releases.

use waljet_engine::database::TypeState;
use waljet_engine::rules::FailureKind;

use super::{Call, TimedService, handler, limited, ms, options, seconds};
use crate::dispatcher::rules::{HandlerSpec, Quota};

/// Makes a handler use the limit named `mailer`.
pub(super) fn sharing(handler: HandlerSpec) -> HandlerSpec {
    HandlerSpec { limit: Some("mailer".to_owned()), ..handler }
}

/// Both handlers share 10/s, and 1,000 newsletters come first. The first reset starts within a second.
#[test]
fn a_password_reset_does_not_wait_for_the_newsletters_with_which_it_shares_a_rate() {
    let handlers = ["news", "reset"].map(|kind| sharing(limited(kind, Some("10/s"), None, false)));
    let mut service = TimedService::new(&options(&handlers), |_| (ms(50), None));
    service.publish("news", None, 0..1000);
    service.advance(seconds(2));
    service.publish("reset", None, 1000..1100);
    assert!(service.until_called(1000) < seconds(1));
    service.advance(seconds(5));
    service.kill_dispatcher();
    service.finish();
    assert!(service.max_calls_in(seconds(1), |_| true) <= 11);
}

/// Only the `reset` worker specifies the shared quota, a burst of five. It dies, and then the dispatcher crashes.
#[test]
fn a_shared_quota_outlasts_the_process_that_states_it_until_a_release_or_an_operator_removes_it() {
    for is_type_dropped in [false, true] {
        let mut service = TimedService::new(&options(&[sharing(handler("news"))]), |_| (ms(10), None));
        service.database.types = ["news", "reset"].map(|kind| TypeState::new(kind, None)).into();
        let quota = Quota { rate: "500/d".parse().ok(), burst: Some(5), ..Quota::default() };
        service.start_worker(8, &options(&[sharing(HandlerSpec { quota, ..handler("reset") })]));
        service.advance(seconds(2));
        service.publish("news", None, 0..20);
        service.kill_worker(2);
        service.advance(seconds(10));
        service.kill_dispatcher();
        service.advance(seconds(10));
        assert_eq!(service.calls.len(), 5);
        if is_type_dropped {
            service.database.types.pop();
        } else {
            service.start_worker(8, &options(&[sharing(handler("reset"))]));
        }
        assert!(service.finish() < seconds(5));
    }
}

/// All newsletters fail, which does not delay a reset. That reset asks for a pause, which also stops the newsletters.
#[test]
fn handlers_with_one_limit_share_a_pause_but_no_outage() {
    let handlers = ["news", "reset"].map(|kind| sharing(handler(kind)));
    let provider = |call: &Call| match call.aggregates[0] {
        0..100 => (ms(10), Some(FailureKind::Event)),
        100 if call.at < seconds(60) => (ms(10), Some(FailureKind::RetryLater { after: seconds(60), pause: true })),
        _ => (ms(10), None),
    };
    let mut service = TimedService::new(&options(&handlers), provider);
    service.publish("news", None, 0..100);
    service.advance(seconds(20));
    service.publish("reset", None, [100]);
    assert!(service.until_called(100) < seconds(1));
    service.advance(seconds(1));
    let calls = service.calls.len();
    service.advance(seconds(55));
    assert_eq!(service.calls.len(), calls);
}

/// The rate is one call in 10 s, with a burst of 50. A crash does not refill the burst, but 1,000 idle seconds do.
#[test]
fn a_burst_starts_at_once_after_a_quiet_time_but_not_after_a_restart() {
    let quota = Quota { rate: "8640/d".parse().ok(), burst: Some(50), ..Quota::default() };
    let mut service = TimedService::new(&options(&[HandlerSpec { quota, ..handler("mail") }]), |_| (ms(10), None));
    service.publish("mail", None, 0..53);
    service.advance(seconds(2));
    assert_eq!(service.calls.len(), 50);
    service.kill_dispatcher();
    service.advance(seconds(23));
    assert_eq!(service.calls.len(), 52, "one more call starts every ten seconds");
    service.advance(seconds(1000));
    service.publish("mail", None, 100..200);
    service.advance(seconds(2));
    assert_eq!(service.calls.len(), 53 + 50);
}

/// One call has used up a rate, asked for a pause, or filled `max_running`, each for a minute. Then a release replaces
/// the handler's type `old` with `new`, whose event still has to wait.
#[test]
fn a_handler_keeps_its_rate_its_pause_and_its_running_calls_when_a_release_changes_its_types() {
    let pause = Some(FailureKind::RetryLater { after: seconds(60), pause: true });
    let slow = Quota { rate: "1/m".parse().ok(), ..Quota::default() };
    let single = Quota { max_running: Some(1), ..Quota::default() };
    for (quota, result) in [(slow, (ms(10), None)), (Quota::default(), (ms(10), pause)), (single, (seconds(60), None))]
    {
        for has_takeover in [false, true] {
            let with = |types: &[&str]| {
                let types = types.iter().map(|kind| (*kind).to_owned()).collect();
                options(&[HandlerSpec { quota, ..HandlerSpec::new(types, seconds(100), 1) }])
            };
            let mut service = TimedService::new(&with(&["mail", "old"]), move |_| result);
            service.publish("mail", None, [0]);
            service.advance(seconds(2));
            if has_takeover {
                service.kill_dispatcher();
            }
            service.workers.iter_mut().for_each(|worker| worker.options = with(&["mail", "new"]));
            service.publish("new", None, [1]);
            service.advance(seconds(55));
            assert_eq!(service.calls.len(), 1, "{quota:?}, {has_takeover}");
            service.until_called(1);
        }
    }
}
