//! Tests isolation from noisy neighbours: a failing event, tenant or handler does not harm the others.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use fastrand::Rng;
use waljet_engine::rules::{FailureKind, Time};

use super::outages::{fails_if, is_down};
use super::{Call, TimedService, handler, limited, ms, options, seconds};
use crate::dispatcher::rules::{HandlerSpec, RetryPolicy, WorkerOptions};
use crate::simulation::{SeedReporter, seeds};

const LATER: Option<FailureKind> = Some(FailureKind::RetryLater { after: Duration::from_secs(2), pause: false });

/// All calls for tenant 0 fail, so a circuit breaker opens. In each of four rounds, a healthy tenant publishes an
/// event.
#[test]
fn a_tenant_whose_calls_fail_does_not_keep_the_others_waiting() {
    // Each case: whether the limits count per tenant, and how many seconds the healthy event may wait.
    for (is_per_tenant, bound) in [(true, 1), (false, 20)] {
        let handlers = [limited("sync", None, Some(4), is_per_tenant)];
        let mut service = TimedService::new(&options(&handlers), |call| fails_if(call.message.tenant == Some(0)));
        for round in 1..=4 {
            for second in 0..40 {
                service.publish("sync", Some(0), (0..5).map(|n| 1000 * round + 5 * second + n));
                service.advance(seconds(1));
            }
            assert!(is_down(&service));
            service.publish("sync", Some(round), [round]);
            service.publish("sync", Some(0), [500 + round]);
            let waited = service.until_called(round);
            assert!(waited < seconds(bound), "{waited:?} with per: {is_per_tenant}");
            service.kill_dispatcher();
        }
        let failing_calls = service.calls.iter().filter(|call| call.message.tenant == Some(0)).count();
        assert!(!is_per_tenant || failing_calls < 80, "the outage of the tenant has had {failing_calls} calls");
    }
}

/// After an outage, each export first asks for a later try, which has to close the circuit breaker. A second outage
/// is ended by `resume`.
#[test]
fn a_wish_for_a_later_try_ends_an_outage_and_so_does_an_operator() {
    let mut first_calls = HashSet::new();
    let provider = move |call: &Call| match call.at < seconds(100) {
        true => fails_if(true),
        false => (ms(10), if first_calls.insert(call.aggregates[0]) { LATER } else { None }),
    };
    let mut service = TimedService::new(&options(&[handler("export")]), provider);
    service.publish("export", None, 0..500);
    service.advance(seconds(97));
    assert!(service.finish() < seconds(20));

    service.provider = Box::new(|_| fails_if(true));
    service.publish("export", None, 0..10);
    service.advance(seconds(30));
    assert!(is_down(&service));
    service.database.resume("export");
    service.advance(seconds(2));
    assert!(!is_down(&service));
}

/// All calls fail. `sms` has one attempt, `pay` is retried for 3 s, and `mail` for days.
#[test]
fn an_event_is_judged_by_its_own_handler_which_is_told_of_the_last_attempt() {
    let policy = |retry_for, attempts| Some(RetryPolicy { retry_for, attempts });
    let once = HandlerSpec { retry_policy: policy(None, 1), ..handler("sms") };
    let mut service = TimedService::new(&options(&[handler("mail"), once]), |_| (ms(700), Some(FailureKind::Event)));
    service
        .start_worker(8, &WorkerOptions { retry_policy: policy(Some(seconds(3)), 99), ..options(&[handler("pay")]) });
    service.advance(seconds(3));
    for (aggregate, kind) in ["mail", "sms", "pay"].into_iter().enumerate() {
        service.publish(kind, None, [aggregate]);
    }
    service.advance(seconds(120));
    let told = |kind: &str| -> Vec<_> {
        service.calls.iter().filter(|call| call.message.kind == kind).map(|call| call.is_last_attempt).collect()
    };
    assert_eq!(told("sms"), [true], "a second worker gets no call beyond the attempts that the user has set");
    assert_eq!(told("pay"), [false, false, false, false, true]);
    assert!(told("mail").len() > 9 && !told("mail").contains(&true));
}

/// Advances the time. Each worker that runs a killer aggregate crashes and is replaced. Returns the number of crashes.
fn pass_with_killers(service: &mut TimedService, time: Duration, is_killer: impl Fn(usize) -> bool) -> usize {
    let (end, mut deaths) = (service.now + time, 0);
    while service.now < end {
        service.step();
        let has_killer = |task: &super::TimedTask| task.message().event.is_some_and(|event| is_killer(event.0));
        if let Some(index) = service.workers.iter().position(|worker| worker.running.iter().any(has_killer)) {
            let dead = service.kill_worker(index);
            service.start_worker(dead.concurrency, &dead.options);
            deaths += 1;
        }
    }
    deaths
}

/// Aggregate 0 crashes each worker that runs it, and the dispatcher crashes every 20 s. The 20 other events succeed.
#[test]
fn an_event_that_kills_its_workers_is_a_dead_letter_soon_also_if_waljet_restarts() {
    let mut service = TimedService::new(&options(&[handler("image")]), |_| (seconds(3), None));
    service.kill_worker(0);
    service.advance(seconds(10));
    service.publish("image", None, 0..21);
    let mut deaths = 0;
    for _ in 0..10 {
        deaths += pass_with_killers(&mut service, seconds(20), |aggregate| aggregate == 0);
        service.kill_dispatcher();
    }
    assert!((3..=6).contains(&deaths), "{deaths}");
    assert_eq!((service.database.effects.len(), service.database.stored()), (20, 1));
}

/// Exports of 25 s are running when the dispatcher crashes. The next one starts a new mail, but no export again.
#[test]
fn after_a_takeover_no_job_starts_beside_itself() {
    for batch in [1, 5] {
        let handlers = [HandlerSpec::new(vec!["export".to_owned()], seconds(600), batch), handler("mail")];
        let mut service = TimedService::new(&options(&handlers), |call| {
            (if call.message.kind == "export" { seconds(25) } else { ms(10) }, None)
        });
        service.publish("export", None, 0..3);
        service.advance(seconds(5));
        let calls = service.calls.len();
        service.kill_dispatcher();
        service.publish("mail", None, [3]);
        service.advance(seconds(19));
        assert_eq!((service.calls.len(), &service.database.effects[..]), (calls + 1, &[(3, 1)][..]));
        service.finish();
    }
}

/// Any batch that contains aggregate 7 asks for a later try. The other 49 events succeed.
#[test]
fn an_event_that_is_not_ready_does_not_take_its_batch_with_it() {
    let retry_policy = Some(RetryPolicy { retry_for: Some(seconds(10)), attempts: 9 });
    let handlers = [HandlerSpec { batch: 100, retry_policy, ..handler("index") }];
    let provider = |call: &Call| (ms(10), LATER.filter(|_| call.aggregates.contains(&7)));
    let mut service = TimedService::new(&options(&handlers), provider);
    service.publish("index", None, 0..50);
    service.advance(seconds(30));
    assert_eq!((service.database.effects.len(), service.database.stored()), (49, 1));
}

/// A payment always fails. It gets exactly as many calls as `attempts` says, although a third worker starts.
#[test]
fn neither_a_second_worker_nor_a_new_one_adds_a_call_to_the_attempts_that_the_user_has_set() {
    for attempts in [1, 7] {
        let retry_policy = Some(RetryPolicy { retry_for: None, attempts });
        let options = options(&[HandlerSpec { retry_policy, ..handler("payment") }]);
        let mut service = TimedService::new(&options, |_| (ms(10), Some(FailureKind::Event)));
        service.publish("payment", None, [0]);
        service.advance(seconds(2));
        service.start_worker(8, &options);
        service.until(|service| !service.database.dead_letters().is_empty());
        assert_eq!(service.calls.len(), attempts as usize);
    }
}

/// The aggregates below this number kill their workers.
const KILLERS: usize = 2;
/// A healthy event may have to wait for crashed workers to time out, for a takeover, and for its own polling.
const MAX_LATENCY: Duration = Duration::from_secs(90);

/// Returns the handlers of a release. Each may give the first one another type.
fn release(random: &mut Rng) -> WorkerOptions {
    let types = ["sync", "sync.old", "sync.new"].into_iter().filter(|kind| *kind == "sync" || random.bool());
    let quota = limited("sync", Some("50/s"), Some(4), true).quota;
    let sync = HandlerSpec { quota, ..HandlerSpec::new(types.map(str::to_owned).collect(), seconds(30), 1) };
    options(&[
        sync,
        handler("export"),
        handler("broken"),
        HandlerSpec { batch: 10, ..handler("index") },
        handler("image"),
    ])
}

/// For 200 s, healthy events arrive among failing ones, while workers and dispatchers crash and releases change types.
#[test]
fn each_event_whose_handler_and_aggregate_are_healthy_takes_effect_within_a_bound() {
    for seed in seeds(6) {
        let (_named, mut random) = (SeedReporter(seed), Rng::with_seed(seed));
        // Tenant 0 fails, exports are polled, and one event in seven is never ready for the index.
        // When the export of each aggregate was first called.
        let mut first_calls = BTreeMap::<usize, Time>::new();
        let provider = move |call: &Call| match call.message.kind {
            "sync" => fails_if(call.message.tenant == Some(0)),
            "export" => {
                let since = *first_calls.entry(call.aggregates[0]).or_insert(call.at);
                (ms(10), LATER.filter(|_| call.at < since + seconds(1)))
            }
            "index" => (ms(10), LATER.filter(|_| call.aggregates.iter().any(|aggregate| aggregate % 7 == 0))),
            kind => fails_if(kind == "broken"),
        };
        let mut service = TimedService::new(&release(&mut random), provider);
        // The unfinished healthy aggregates with their publication times, the next new aggregate, and the number of
        // effects that were checked.
        let (mut healthy, mut next, mut checked_effects) = (BTreeMap::<usize, Time>::new(), KILLERS, 0);
        for second in 0..300 {
            for _ in 0..if second < 200 { random.usize(..12) } else { 0 } {
                let (kind, tenant) =
                    (["sync", "sync", "export", "broken", "index"][random.usize(..5)], random.usize(..3));
                service.publish(kind, Some(tenant), [next]);
                if !matches!((kind, tenant, next % 7), ("sync", 0, _) | ("broken", ..) | ("index", _, 0)) {
                    healthy.insert(next, service.now);
                }
                next += 1;
            }
            if second % 100 == 20 && second / 100 < KILLERS {
                service.publish("image", None, [second / 100]);
            }
            match random.u8(..60) {
                0 => service.kill_dispatcher(),
                1 | 2 => service.workers[random.usize(..2)].options = release(&mut random),
                _ => {}
            }
            pass_with_killers(&mut service, seconds(1), |aggregate| aggregate < KILLERS);
            for (aggregate, _) in
                &service.database.effects[std::mem::replace(&mut checked_effects, service.database.effects.len())..]
            {
                assert!(healthy.remove(aggregate).is_some(), "aggregate {aggregate} has an effect too many");
            }
            let late = healthy.iter().find(|(_, published)| service.now > **published + MAX_LATENCY);
            assert_eq!(
                late,
                None,
                "at {:?}: {:?}",
                service.now,
                service.owner.as_ref().map(|owner| owner.rules.status())
            );
        }
        assert!(healthy.is_empty() && checked_effects > 300, "{checked_effects}");
    }
}
