//! Tests long jobs during deployments, and workers that crash together with their dispatcher.

use waljet_engine::rules::{FailureKind, OnDead};

use super::{Call, TimedService, handler, limited, ms, options, seconds};
use crate::dispatcher::rules::{HandlerSpec, RetryPolicy, Stop, WorkerOptions};

/// How a dispatcher stops with the built-in NATS server (together with its workers), and with a shared one (alone).
const STOPS: [Stop; 2] = [Stop::WithWorkers, Stop::Alone];

/// Returns a quick handler for orders, and one for exports: long jobs of which only one may run at a time.
fn shop() -> WorkerOptions {
    options(&[handler("order"), HandlerSpec { timeout: seconds(600), ..limited("export", None, Some(1), false) }])
}

/// Returns a service in which an export of aggregate 0 has started. The export takes a minute, and ends with `failure`.
fn exporting(options: &WorkerOptions, mut failure: Option<FailureKind>) -> TimedService {
    let provider =
        move |call: &Call| if call.message.kind == "export" { (seconds(60), failure.take()) } else { (ms(10), None) };
    let mut service = TimedService::new(options, provider);
    service.without_transaction = Some("export");
    service.publish("export", None, [0]);
    service.until_called(0);
    service
}

impl TimedService {
    /// Replaces the dispatcher. With the built-in NATS server, the next one has another server and another worker.
    fn deploy(&mut self, stop: Stop, options: &WorkerOptions) {
        self.until(|service| service.owner.is_some());
        self.stop_dispatcher(stop);
        if stop == Stop::WithWorkers {
            self.workers.iter_mut().for_each(|worker| worker.concurrency = 0);
        }
        self.until(|service| service.owner.is_none());
        if stop == Stop::WithWorkers {
            self.server += 1;
            self.start_worker(8, options);
        } else {
            self.former_owners.clear();
        }
    }

    fn kill_workers(&mut self) {
        while !self.workers.is_empty() {
            self.kill_worker(0);
        }
    }

    /// Kills the dispatcher together with its workers, and starts one new worker.
    fn restart_container(&mut self, options: &WorkerOptions) {
        self.kill_workers();
        self.kill_dispatcher();
        self.former_owners.clear();
        self.start_worker(8, options);
    }

    fn exports(&self) -> Vec<&Call> {
        self.calls.iter().filter(|call| call.message.kind == "export").collect()
    }
}

/// Three deployments happen during an export. New orders start within 3 s, but a second export waits for the first.
#[test]
fn a_long_job_outlives_several_dispatchers_and_delays_only_its_aggregate_and_its_limit() {
    for stop in STOPS {
        let mut service = exporting(&shop(), None);
        service.publish("order", None, [0]);
        service.publish("export", None, [1]);
        for aggregate in 2..5 {
            let began = service.now;
            service.deploy(stop, &shop());
            service.publish("order", None, [aggregate]);
            service.until_called(aggregate);
            assert!(service.now - began < seconds(3), "{stop:?}: {:?}", service.now - began);
            service.advance(seconds(12));
        }
        service.finish();
        assert_eq!(service.exports().iter().map(|call| call.running).collect::<Vec<_>>(), [1, 1], "{stop:?}");
        assert!(service.exports()[1].at - service.exports()[0].at < seconds(62));
    }
}

/// After a deployment, the export asks for a pause of 30 s, or fails. The new owner pauses, or counts the attempt.
#[test]
fn the_next_dispatcher_follows_the_answer_of_a_long_job() {
    for stop in STOPS {
        let mut service = exporting(&shop(), Some(FailureKind::RetryLater { after: seconds(30), pause: true }));
        service.deploy(stop, &shop());
        service.publish("export", None, [1]);
        service.finish();
        assert!(service.exports()[1].at - service.exports()[0].at >= seconds(90), "{stop:?}");

        let mut service = exporting(&shop(), Some(FailureKind::Event));
        service.deploy(stop, &shop());
        service.finish();
        assert_eq!(service.exports().iter().map(|call| call.attempt).collect::<Vec<_>>(), [1, 2], "{stop:?}");
    }
}

/// After a deployment, the export fails and waits for its backoff, or is rejected and lets the next event pass.
#[test]
fn the_next_dispatcher_follows_backoff_and_on_dead_of_a_long_job() {
    let options = options(&[HandlerSpec {
        timeout: seconds(600),
        backoff: Some(seconds(30)),
        on_dead: OnDead::Pass,
        ..handler("*")
    }]);
    for stop in STOPS {
        let mut service = exporting(&options, Some(FailureKind::Event));
        service.deploy(stop, &options);
        assert!(service.until(|service| service.exports().len() == 2) > seconds(88), "{stop:?}");

        let mut service = exporting(&options, Some(FailureKind::Rejected));
        service.deploy(stop, &options);
        service.publish("order", None, [0]);
        service.until(|service| service.database.effects == [(0, 2)]);
    }
}

/// The dispatcher is killed or replaced during an export. Only after the crash does the next one revoke the task.
#[test]
fn a_long_job_loses_its_ticket_in_a_crash_of_the_dispatcher_but_not_in_a_deployment() {
    for is_crash in [false, true] {
        let mut service = exporting(&shop(), None);
        let is_revoked = |service: &mut TimedService| {
            let owner = service.owner.as_ref().unwrap();
            let worker = service.workers.iter_mut().find(|worker| !worker.running.is_empty()).unwrap();
            owner.rules.is_revoked(&worker.request(Some(owner.epoch), worker.next_request).unwrap().working[0])
        };
        assert!(!is_revoked(&mut service));
        if is_crash {
            service.kill_dispatcher();
        } else {
            service.deploy(Stop::Alone, &shop());
        }
        service.advance(seconds(20));
        assert_eq!(is_revoked(&mut service), is_crash);
    }
}

/// This export keeps its transaction open, which a takeover would terminate. So the deployment waits for its commit.
#[test]
fn a_dispatcher_waits_for_the_open_transaction_of_a_long_handler() {
    let mut service = TimedService::new(&shop(), |_| (seconds(60), None));
    service.publish("export", None, [0]);
    service.until_called(0);
    service.deploy(Stop::WithWorkers, &shop());
    assert_eq!((service.calls.len(), service.database.effects.len()), (1, 1));
}

/// A job with a single attempt is killed by one crash, and then by six deployments that first tell its worker to stop.
#[test]
fn deployments_that_kill_a_healthy_job_are_not_held_against_it() {
    let options = WorkerOptions { retry_policy: Some(RetryPolicy { retry_for: None, attempts: 1 }), ..shop() };
    for has_own_dispatcher in [true, false] {
        let mut service = exporting(&options, None);
        // After this crash, the job is watched.
        service.advance(seconds(1));
        service.restart_container(&options);
        for _ in 0..6 {
            service.until_called(0);
            service.workers[0].concurrency = 0;
            if has_own_dispatcher {
                service.stop_dispatcher(Stop::WithWorkers);
                service.advance(seconds(3));
                service.restart_container(&options);
            } else {
                service.advance(seconds(3));
                service.kill_workers();
                service.start_worker(8, &options);
            }
        }
        service.finish();
        assert!(service.calls.iter().all(|call| call.attempt == 1));
    }
}

/// An export crashes the container (dispatcher and worker) each time, soon after its start or late in a long job.
#[test]
fn only_the_event_that_ends_each_container_becomes_a_dead_letter() {
    let handlers = [handler("export"), HandlerSpec::new(vec!["export".to_owned()], seconds(600), 1)];
    for (export, kills_after) in handlers.into_iter().zip([ms(10), seconds(20)]) {
        // Each case: whether the dispatcher sees its worker exit before it ends itself, how many harmless orders run
        // at the same time, and how many crashes it may take to identify the export.
        for (sees_exit, orders, max_deaths) in [(true, 0, 3), (false, 0, 4), (true, 400, 5), (false, 400, 6)] {
            let options = options(&[handler("order"), export.clone()]);
            let takes = |call: &Call| (if call.message.kind == "export" { seconds(25) } else { ms(900) }, None);
            let mut service = TimedService::new(&options, takes);
            service.publish("export", None, [0]);
            service.publish("order", None, 1..=orders);
            for deaths in 0.. {
                service
                    .until(|service| service.exports().len() > deaths || !service.database.dead_letters().is_empty());
                if service.exports().len() == deaths {
                    break;
                }
                assert!(deaths < max_deaths, "{sees_exit}, {orders}, {kills_after:?}");
                service.advance(kills_after);
                if sees_exit {
                    service.kill_workers();
                    service.stop_dispatcher(Stop::AfterWorkerExit);
                    service.advance(seconds(4));
                }
                service.restart_container(&options);
            }
            service.until(|service| service.database.effects.len() == orders);
            assert_eq!(service.database.dead_letters().len(), 1);
        }
    }
}

/// A task is watched neither normally, nor after a crash of the dispatcher alone, nor after a deployment. After a crash
/// of the whole container, only the first task is, since the next one comes 12 s later.
#[test]
fn tasks_wait_for_the_handover_only_just_after_a_crash_with_a_worker() {
    let mut service = TimedService::new(&shop(), |_| (ms(900), None));
    let is_watched = |service: &mut TimedService| {
        service.publish("order", None, [0]);
        service.until_called(0);
        let mut tasks = service.workers.iter().flat_map(|worker| &worker.running);
        let is_watched = tasks.any(|task| task.assignment.is_watched);
        service.advance(seconds(12));
        is_watched
    };
    assert!(!is_watched(&mut service));
    service.kill_dispatcher();
    assert!(!is_watched(&mut service));
    service.deploy(Stop::WithWorkers, &shop());
    assert!(!is_watched(&mut service));
    service.restart_container(&shop());
    assert!(is_watched(&mut service));
    assert!(!is_watched(&mut service));
}
