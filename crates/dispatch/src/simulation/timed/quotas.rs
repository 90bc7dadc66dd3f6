//! Tests that the used quotas of many tenants are cheap to store, and survive each takeover.

use waljet_engine::rules::FailureKind;

use super::{Call, TimedService, handler, limited, ms, options, seconds};
use crate::dispatcher::rules::{HandlerSpec, Quota, Stop, WorkerOptions};
use crate::simulation::{SeedReporter, seeds};

/// Returns a handler with ten calls per day for each tenant, and this burst.
fn daily(burst: u32) -> WorkerOptions {
    let quota = Quota { rate: "10/d".parse().ok(), burst: Some(burst), is_per_tenant: true, ..Quota::default() };
    options(&[HandlerSpec { quota, ..handler("mail") }])
}

/// Publishes an event of a new aggregate for each of these tenants.
fn publish_for(service: &mut TimedService, tenants: impl IntoIterator<Item = usize>) {
    for tenant in tenants {
        service.publish("mail", Some(tenant), [service.stream.messages.len()]);
    }
}

/// 500 calls are spread over 20 or 200 tenants. In both cases, a call adds fewer than 150 bytes of handover writes.
#[test]
fn what_is_written_for_a_call_does_not_grow_with_the_tenants_and_the_log_stays_short() {
    for tenants in [20, 200] {
        let mut service = TimedService::new(&daily(100), |_| (ms(10), None));
        publish_for(&mut service, 0..tenants);
        service.advance(seconds(2));
        let before = service.database.handover.written_bytes;
        for call in 0..500 {
            publish_for(&mut service, [call % tenants]);
            service.advance(ms(50));
            assert!(service.database.handover.rows_in_log() <= 2 * tenants);
        }
        service.finish();
        let bytes = (service.database.handover.written_bytes - before) / 500;
        assert!((40..150).contains(&bytes), "{bytes} bytes for a call with {tenants} tenants");
    }
}

/// Each tenant has a burst of four. Between rounds of random events, the dispatcher stops, crashes or gets a new
/// worker.
#[test]
fn each_tenant_gets_exactly_its_burst_whichever_dispatchers_follow_each_other() {
    for seed in seeds(4) {
        let (_named, mut random) = (SeedReporter(seed), fastrand::Rng::with_seed(seed));
        let mut service = TimedService::new(&daily(4), |_| (ms(10), None));
        let mut published = vec![0; random.usize(5..60)];
        for _ in 0..10 {
            for _ in 0..random.usize(..60) {
                let tenant = random.usize(..published.len());
                published[tenant] += 1;
                publish_for(&mut service, [tenant]);
                service.advance(ms(random.u64(..100)));
            }
            service.advance(seconds(4));
            match random.u8(..4) {
                0 => {
                    service.stop_dispatcher(Stop::Alone);
                    service.until(|service| service.owner.is_none());
                    service.former_owners.clear();
                }
                1 => service.start_worker(1, &WorkerOptions { is_fair: random.bool(), ..daily(4) }),
                _ => {
                    service.kill_dispatcher();
                    service.database.handover.lacks_log = random.u8(..4) == 0;
                }
            }
        }
        service.advance(seconds(5));
        for (tenant, events) in published.into_iter().enumerate() {
            let calls = service.calls.iter().filter(|call| call.message.tenant == Some(tenant)).count();
            assert_eq!(calls, events.min(4), "tenant {tenant}");
        }
    }
}

/// The first event of each of 40 tenants asks for a long pause. A crash follows, then `resume`, then another crash.
#[test]
fn the_pauses_of_many_tenants_outlast_a_crash_and_so_does_their_end() {
    let pause = Some(FailureKind::RetryLater { after: seconds(600), pause: true });
    let provider = move |call: &Call| (ms(10), pause.filter(|_| call.aggregates[0] < 40));
    let mut service = TimedService::new(&options(&[limited("mail", None, None, true)]), provider);
    publish_for(&mut service, 0..40);
    service.advance(seconds(2));
    service.kill_dispatcher();
    publish_for(&mut service, 0..40);
    service.advance(seconds(5));
    assert_eq!(service.calls.len(), 40);

    service.database.resume("mail");
    service.advance(seconds(2));
    service.kill_dispatcher();
    publish_for(&mut service, 0..40);
    service.advance(seconds(5));
    assert_eq!(service.database.effects.len(), 80);
}
