//! Tests rate limits, `max_running`, `RetryLater`, and the adaptive concurrency limit for conflicting transactions.

use std::collections::BTreeMap;

use waljet_engine::database::WaitReason;
use waljet_engine::rules::{FailureKind, Time};

use super::{Call, TimedService, handler, limited, ms, options, seconds};
use crate::dispatcher::rules::{HandlerSpec, RetryPolicy, WorkerOptions};

fn aggregate(call: &Call) -> usize {
    call.message.event.unwrap().0
}

fn wait_reasons(service: &TimedService) -> Vec<WaitReason> {
    service.status().report.handlers.iter().filter_map(|handler| handler.hindrance).collect()
}

/// 300 events at 10/s take about 30 s on two workers, although the dispatcher crashes after 10 s.
#[test]
fn a_rate_holds_for_all_workers_together_and_across_a_takeover() {
    let mut service = TimedService::new(&options(&[limited("mail", Some("10/s"), None, false)]), |_| (ms(50), None));
    service.publish("mail", None, 0..300);
    service.advance(seconds(10));
    assert_eq!(wait_reasons(&service), [WaitReason::Limited]);
    service.kill_dispatcher();
    let took = seconds(10) + service.finish();
    assert!(took < seconds(33), "{took:?}");
    assert!(service.max_calls_in(seconds(1), |_| true) <= 11);
    assert_eq!(service.max_stored, 0, "nothing else could start, so the events stay in the stream");
}

/// At one call per minute, the dispatcher crashes 20 s after the first call. The second one starts 40 s later.
#[test]
fn a_takeover_neither_repeats_nor_delays_the_start_that_a_slow_rate_allows() {
    let mut service = TimedService::new(&options(&[limited("mail", Some("1/m"), None, false)]), |_| (ms(50), None));
    service.publish("mail", None, 0..2);
    assert!(service.until_called(0) < seconds(1));
    service.advance(seconds(20));
    service.kill_dispatcher();
    assert_eq!(service.until_called(1).as_millis().div_ceil(1000), 40);
}

/// After the first call, a release raises the rate from 1/h to 10/s.
#[test]
fn a_faster_rate_does_not_wait_for_the_interval_of_the_old_one() {
    let mut service = TimedService::new(&options(&[limited("mail", Some("1/h"), None, false)]), |_| (ms(50), None));
    service.publish("mail", None, 0..2);
    service.advance(seconds(5));
    let faster = options(&[limited("mail", Some("10/s"), None, false)]);
    service.workers.iter_mut().for_each(|worker| worker.options = faster.clone());
    assert!(service.finish() < seconds(3));
}

/// With `max_running` at 4, three calls of 20 s outlast a crash. More than 70 % of all calls start with the limit in
/// full use.
#[test]
fn max_running_is_used_and_never_exceeded_although_a_takeover_finds_calls_running() {
    let slow = |call: &Call| (if aggregate(call) < 3 { seconds(20) } else { ms(200) }, None);
    let mut service = TimedService::new(&options(&[limited("mail", None, Some(4), false)]), slow);
    service.publish("mail", None, 0..200);
    service.advance(seconds(5));
    service.kill_dispatcher();
    service.finish();
    assert_eq!(service.calls.iter().map(|call| call.running).max(), Some(4));
    let full = service.calls.iter().filter(|call| call.running == 4).count();
    assert!(full * 10 > service.calls.len() * 7, "{full} of {}", service.calls.len());
}

/// A worker dies while the backlog still needs 95 s. Its interrupted event starts again within 10 s.
#[test]
fn the_events_of_a_dead_worker_do_not_wait_behind_the_backlog_of_a_rate() {
    let mut service =
        TimedService::new(&options(&[limited("mail", Some("10/s"), None, false)]), |_| (seconds(1), None));
    service.publish("mail", None, 0..1000);
    service.advance(seconds(5));
    let dead = service.kill_worker(0);
    let (interrupted, _) = dead.running[0].message().event.unwrap();
    let waited = service.until_called(interrupted);
    assert!(waited < seconds(10), "{waited:?}");
    service.finish();
}

/// Workers specify 50/s and 6 calls per tenant, 100/s and 2 calls in total, and no limit. 50/s and 2 calls in total
/// apply.
#[test]
fn of_workers_that_disagree_the_strictest_decides() {
    let mut service = TimedService::new(&options(&[limited("mail", Some("50/s"), Some(6), true)]), |_| (ms(500), None));
    service.start_worker(8, &options(&[limited("mail", Some("100/s"), Some(2), false)]));
    service.start_worker(8, &options(&[handler("mail")]));
    service.advance(seconds(2));
    (0..40).for_each(|tenant| service.publish("mail", Some(tenant), [tenant]));
    service.finish();
    assert_eq!(service.calls.iter().map(|call| call.running).max(), Some(2));
    assert_eq!(service.max_calls_in(ms(10), |_| true), 1);
}

/// A limited task needs a free slot, but a fast handler's backlog keeps the workers busy. 20 mails at 5/s still take
/// less than 5 s.
#[test]
fn a_limited_handler_gets_its_turn_at_workers_whose_queues_a_fast_one_fills() {
    let both = options(&[limited("mail", Some("5/s"), None, false), handler("fast")]);
    let mut service = TimedService::new(&both, |_| (ms(10), None));
    service.publish("mail", None, 0..20);
    service.publish("fast", None, 100..10_000);
    assert!(service.until_called(19) < seconds(5));
    assert!(service.max_calls_in(seconds(1), |call| call.message.kind == "mail") <= 6);
}

/// Three tenants have 20 events each, in batches of ten, at one call per second and tenant. That makes six calls.
#[test]
fn a_batch_is_one_call_and_has_one_tenant_if_the_limits_count_for_each() {
    let batches = HandlerSpec { batch: 10, ..limited("mail", Some("1/s"), None, true) };
    let mut service = TimedService::new(&options(&[batches]), |_| (ms(10), None));
    (0..60).for_each(|number| service.publish("mail", Some(number % 3), [number]));
    assert_eq!((service.finish().as_secs(), service.calls.len()), (1, 6));
}

/// Until second 20, each call asks for a retry in 5 s. Events have a single attempt, and all succeed in the end.
#[test]
fn retry_later_is_no_attempt_and_its_time_survives_a_takeover_and_a_deployment() {
    let later = FailureKind::RetryLater { after: seconds(5), pause: false };
    let one_attempt = WorkerOptions { retry_policy: None, ..options(&[handler("mail")]) };
    let mut service = TimedService::new(&one_attempt, move |call| (ms(10), (call.at < seconds(20)).then_some(later)));
    service.database.attempts = 1;
    service.publish("mail", None, (0..20).chain(0..20));
    service.advance(seconds(2));
    service.kill_dispatcher();
    service.advance(seconds(5));
    service.start_worker(8, &one_attempt);
    service.finish();
    assert!(service.calls.iter().all(|call| call.attempt == 1));
    assert_eq!(service.max_calls_in(seconds(5), |call| call.message.event == Some((7, 1))), 1);
}

/// Each call asks for a retry in 5 s, and `retry_for` is 12 s. After the fourth call, the event is a dead letter.
#[test]
fn retry_for_ends_a_handler_that_always_wants_a_later_try() {
    let retry_policy = Some(RetryPolicy { retry_for: Some(seconds(12)), attempts: u32::MAX });
    let later = FailureKind::RetryLater { after: seconds(5), pause: false };
    let short = WorkerOptions { retry_policy, ..options(&[handler("mail")]) };
    let mut service = TimedService::new(&short, move |_| (ms(10), Some(later)));
    service.publish("mail", None, [0]);
    service.until(|service| !service.database.dead_letters().is_empty());
    assert_eq!((service.calls.len(), service.status().failures["mail"].dead_letters), (4, 1));
}

/// Aggregate 500 pauses the handler for 10 s. Only the other handler runs in that time, also after a takeover.
#[test]
fn a_pause_stops_its_handler_until_its_time_and_then_another_aggregate_goes_first() {
    let pause = FailureKind::RetryLater { after: seconds(10), pause: true };
    let provider = move |call: &Call| (ms(10), (aggregate(call) == 500 && call.at < seconds(10)).then_some(pause));
    let mut service = TimedService::new(&options(&[handler("mail"), handler("other")]), provider);
    service.publish("mail", None, 0..1000);
    service.until_called(500);
    service.advance(ms(20));
    let calls = service.calls.len();
    service.publish("other", None, [1000]);
    service.advance(seconds(2));
    assert_eq!(wait_reasons(&service), [WaitReason::Paused]);
    service.kill_dispatcher();
    service.advance(ms(7950));
    assert_eq!(service.calls[calls..].iter().map(aggregate).collect::<Vec<_>>(), [1000]);
    assert!(service.finish() < seconds(3));
    assert_ne!(aggregate(&service.calls[calls + 1]), 500);
}

/// An event of tenant 0 asks for a pause of a minute. That tenant's next event waits, and that of tenant 1 does not.
#[test]
fn with_limits_for_each_tenant_a_pause_stops_only_its_tenant() {
    let pause = FailureKind::RetryLater { after: seconds(60), pause: true };
    let provider = move |call: &Call| (ms(10), (aggregate(call) == 0).then_some(pause));
    let mut service = TimedService::new(&options(&[limited("mail", None, None, true)]), provider);
    service.publish("mail", Some(0), [0]);
    service.advance(seconds(1));
    service.publish("mail", Some(0), [1]);
    service.publish("mail", Some(1), [2]);
    service.advance(seconds(50));
    assert_eq!(service.database.effects, [(2, 1)]);
    service.database.resume("mail");
    assert!(service.until_called(1) < seconds(2), "an operator ends the pause");
}

/// The paused handler has the pattern `ma*`. Resuming `other` does nothing, but `*il` also matches `mail`.
#[test]
fn an_operator_ends_the_pause_of_a_handler_with_any_pattern_that_shares_a_type_with_it() {
    let pause = FailureKind::RetryLater { after: seconds(60), pause: true };
    let provider = move |call: &Call| (ms(10), (aggregate(call) == 0).then_some(pause));
    let mut service = TimedService::new(&options(&[handler("ma*")]), provider);
    service.publish("mail", None, [0]);
    service.advance(seconds(1));
    service.publish("mail", None, [1]);
    service.database.resume("other");
    service.advance(seconds(5));
    assert_eq!(service.calls.len(), 1, "the handler has no type of this pattern");
    service.database.resume("*il");
    service.advance(seconds(2));
    assert_eq!(service.database.effects, [(1, 1)]);
}

/// Every call that starts while another one runs has a conflict. Events have a single attempt, and all succeed.
#[test]
fn conflicts_are_no_attempts_and_lower_the_concurrency_until_the_events_get_through() {
    let conflicts = |call: &Call| (ms(20), (call.running > 1).then_some(FailureKind::Conflict));
    let mut service =
        TimedService::new(&WorkerOptions { retry_policy: None, ..options(&[handler("count")]) }, conflicts);
    service.database.attempts = 1;
    service.publish("count", None, 0..300);
    service.advance(seconds(2));
    assert_eq!(wait_reasons(&service), [WaitReason::Conflicts]);
    service.finish();
    assert!(service.calls.len() < 600 && service.calls.iter().all(|call| call.attempt == 1), "{}", service.calls.len());
    service.advance(seconds(2));
    assert_eq!(wait_reasons(&service), []);
}

/// Each seed has its own limits, times and failures, and dispatchers that die at any moment.
#[test]
fn the_limits_hold_whenever_dispatchers_die() {
    for seed in crate::simulation::seeds(200) {
        let _named = crate::simulation::SeedReporter(seed);
        let mut random = fastrand::Rng::with_seed(seed);
        let rate = random.usize(2..30);
        let max_running = random.usize(1..6);
        let is_per_tenant = random.bool();
        let mut mail = limited("mail", Some(&format!("{rate}/s")), Some(max_running), is_per_tenant);
        mail.timeout = seconds(if random.u8(..4) == 0 { 60 } else { 30 });
        let options = WorkerOptions { is_fair: random.bool(), ..options(&[mail, handler("other")]) };
        let mut dice = random.fork();
        let provider = move |_: &Call| {
            let later = FailureKind::RetryLater { after: ms(dice.u64(..3000)), pause: dice.u8(..4) == 0 };
            // Each of the four failures hits one call in twenty. One call in twenty may take up to 5 s.
            let failure =
                [FailureKind::Event, FailureKind::Conflict, FailureKind::Server, later].get(dice.usize(..20)).copied();
            let max_duration = if dice.u8(..20) == 0 { 5000 } else { 100 };
            (ms(dice.u64(10..max_duration)), failure)
        };
        let mut service = TimedService::new(&options, provider);
        for _ in 0..12 {
            for aggregate in (0..10).map(|_| random.usize(..40)).collect::<Vec<_>>() {
                service.publish(if random.bool() { "mail" } else { "other" }, Some(aggregate % 3), [aggregate]);
            }
            service.advance(Time::from_millis(random.u64(..4000)));
            if random.u8(..3) == 0 {
                service.kill_dispatcher();
            }
        }
        service.finish();

        // The peak number of concurrent calls, by tenant, or under `None` for all tenants together.
        let mut running = BTreeMap::new();
        for call in service.calls.iter().filter(|call| call.message.kind == "mail") {
            let peak = running.entry(call.message.tenant.filter(|_| is_per_tenant)).or_default();
            *peak = if is_per_tenant { call.running_for_tenant } else { call.running }.max(*peak);
        }
        for (tenant, peak) in running {
            let counts =
                |call: &Call| call.message.kind == "mail" && (tenant.is_none() || call.message.tenant == tenant);
            assert!(peak <= max_running && service.max_calls_in(seconds(1), counts) <= rate + 1);
        }
    }
}
