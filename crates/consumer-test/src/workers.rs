//! Tests a worker in several replicas, behind a dispatcher.
//!
//! The events are published in parts, each with one fault. So every fault occurs while all replicas are working,
//! however long they take to start. At the end, the *effects* (the rows that the handlers wrote) are compared with the
//! events.

mod dispatcher;
mod replicas;

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::time::sleep;
use waljet_fault::Fault;
use waljet_job::{Shutdown, halt};

use self::dispatcher::Dispatcher;
use self::replicas::{Replicas, WorkerFault, plan};
use crate::effects::{Differences, Effects};
use crate::error::CONSUMER_TEST;
use crate::findings::findings_for_workers;
use crate::listener::Listener;
use crate::processes::Processes;
use crate::report::{FaultCounts, Report};
use crate::{IDLE_TIMEOUT, SETTLE_PERIOD, Test, proxy, until_signal};

/// How often the test checks the workers and their effects.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The minimum time for which a worker is suspended. After 6 s, the dispatcher reassigns its events.
const MIN_STOP_DURATION: Duration = Duration::from_secs(7);

/// Tests the worker that sends its requests to this subject. Removes its consumer in any case.
pub(crate) async fn test(test: &Test<'_>, subject: &str, shutdown: &mut Shutdown) -> Result<Report, Fault> {
    let mut dispatcher = Dispatcher::start(test, subject).await?;
    let report =
        until_signal(async { WorkerRun::start(test, &mut dispatcher).await?.run_with_faults().await }, shutdown).await;
    if let Err(fault) = dispatcher.remove_consumers().await {
        test.reporter.remark(&format!("warning: the consumer of this test could not be removed: {}", fault.summary()));
    }
    report
}

/// A running test of a worker.
struct WorkerRun<'a> {
    test: &'a Test<'a>,
    dispatcher: &'a mut Dispatcher,
    replicas: Arc<Replicas>,
    /// Each replica has its own proxy, which tells its tasks from those of the others.
    proxies: Vec<Listener>,
    processes: Processes,
    effects: Effects<'a>,
    /// How many events are in the stream.
    published: usize,
    /// The longest time for which a replica was suspended.
    stopped: Option<Duration>,
}

impl<'a> WorkerRun<'a> {
    async fn start(test: &'a Test<'a>, dispatcher: &'a mut Dispatcher) -> Result<Self, Fault> {
        let count = test.request.replicas as usize;
        let mut run = Self {
            test,
            dispatcher,
            replicas: Arc::new(Replicas::new(count, test.database.faults.clone())),
            proxies: Vec::new(),
            processes: Processes::default(),
            effects: Effects::new(test),
            published: 0,
            stopped: None,
        };
        for number in 0..count {
            run.proxies.push(proxy::start(test.stream.address(), run.replicas.observer(number)).await?);
            run.start_replica(number)?;
        }
        Ok(run)
    }

    fn start_replica(&mut self, number: usize) -> Result<(), Fault> {
        let environment = self.test.environment(self.proxies[number].port);
        self.replicas.state().started(number, self.processes.start(&self.test.request.command, &environment)?);
        Ok(())
    }

    /// Publishes the events part by part, injects one fault in each part, and returns the report.
    async fn run_with_faults(mut self) -> Result<Report, Fault> {
        let messages = &self.test.events.messages;
        let faults = plan(self.test.request.kills, &mut fastrand::Rng::with_seed(self.test.seed));
        // The last part has no fault: it shows that the workers continue.
        let parts: Vec<Option<WorkerFault>> = faults.into_iter().map(Some).chain([None]).collect();
        for (number, fault) in parts.iter().enumerate() {
            self.await_replicas().await?;
            self.replicas.state().arm(*fault);
            let end = (messages.len() * (number + 1)).div_ceil(parts.len());
            self.test.stream.publish(&messages[self.published..end]).await?;
            self.published = end;
            let has_fired = |run: &Self| fault.is_some() && run.replicas.state().has_fired();
            if !self.await_effects(has_fired).await? || !self.wake_stopped().await? {
                break;
            }
        }
        // Wait a little longer, because a duplicate effect may still appear.
        self.supervise(SETTLE_PERIOD).await?;
        self.effects.read().await?;
        self.report()
    }

    /// Waits until each replica asks for events.
    async fn await_replicas(&mut self) -> Result<(), Fault> {
        let end = Instant::now() + IDLE_TIMEOUT;
        while !self.replicas.state().are_all_polling() || self.test.database.faults.is_down() {
            if Instant::now() > end {
                let what = format!("a replica of the worker has not asked for events within {IDLE_TIMEOUT:?}");
                let hint = "check the worker's output; several replicas must be able to run on this machine at once";
                return Err(halt(CONSUMER_TEST, what).hint(hint));
            }
            self.supervise(POLL_INTERVAL).await?;
        }
        Ok(())
    }

    /// Waits until all published events have an effect, or `is_enough` holds. Returns false if the workers make no more
    /// progress.
    async fn await_effects(&mut self, is_enough: impl Fn(&Self) -> bool) -> Result<bool, Fault> {
        let (mut max_count, mut since) = (0, Instant::now());
        loop {
            let count = self.effects.read().await?;
            if count > max_count {
                (max_count, since) = (count, Instant::now());
            }
            let is_done = count >= self.published || is_enough(self);
            if is_done || since.elapsed() > IDLE_TIMEOUT {
                return Ok(is_done);
            }
            self.supervise(POLL_INTERVAL).await?;
        }
    }

    /// Resumes a suspended replica after the others have done its work, so that its tickets (fencing tokens) are stale.
    /// Returns false if the others make no more progress.
    async fn wake_stopped(&mut self) -> Result<bool, Fault> {
        let Some(since) = self.replicas.state().disarm() else { return Ok(true) };
        let is_working = self.await_effects(|_| false).await?;
        self.supervise(MIN_STOP_DURATION.saturating_sub(since.elapsed()).max(SETTLE_PERIOD)).await?;
        self.stopped = self.stopped.max(Some(since.elapsed()));
        self.replicas.state().wake();
        // Give the resumed replica time to commit stale work, before the next fault can kill it.
        self.await_replicas().await?;
        self.supervise(SETTLE_PERIOD).await?;
        Ok(is_working)
    }

    /// Lets time pass, injects the faults that are due, and starts replicas again that have ended.
    async fn supervise(&mut self, time: Duration) -> Result<(), Fault> {
        let mut deadline = std::pin::pin!(sleep(time));
        loop {
            tokio::select! {
                fault = self.dispatcher.ended() => return Err(fault),
                (group, how) = self.processes.ended() => {
                    let Some(end) = self.replicas.state().ended(group) else { continue };
                    if !end.was_killed {
                        let delivered = self.replicas.state().counts.delivered;
                        self.processes.pause_after_own_exit(delivered, &how).await?;
                    }
                    self.start_replica(end.replica)?;
                }
                () = self.replicas.inject_at_work() => {}
                () = &mut deadline => return Ok(()),
            }
        }
    }

    fn report(&self) -> Result<Report, Fault> {
        let (state, request) = (self.replicas.state(), self.test.request);
        if state.counts.delivered == 0 {
            let kind = format!("{}.{}", request.kind.aggregate_type, request.kind.event_type);
            let what = format!("the worker received no event of type {kind:?} within {IDLE_TIMEOUT:?}");
            return Err(halt(CONSUMER_TEST, what)
                .hint("specify a type that the worker handles, with --aggregate-type and --event-type"));
        }
        let differences = Differences::between(&self.test.events.generated[..self.published], &self.effects.ids);
        let findings = findings_for_workers(&differences, &state.done);
        let unprocessed = differences.lost.iter().filter(|id| !state.done.contains(*id)).count() as u64;
        let faults = FaultCounts { stopped_seconds: self.stopped.map(|time| time.as_secs()), ..state.counts };
        let report = Report::new(self.test, faults, differences, findings);
        Ok(Report { replicas: Some(request.replicas), unprocessed, ..report })
    }
}
