//! Starts and stops the *parts* of a process for one cycle (setup, run and stop) of the supervisor. The parts are the
//! relay, the dispatcher, which gives events to workers, and the deliverer, which sends webhooks.
//!
//! The *main* part is the one that the process was started for, and runs on the supervisor's thread. A relay can have
//! the other two as *companions*. Each companion has its own thread, and never exits before the relay: after a fault,
//! it reports the fault and keeps retrying.
//!
//! The supervisor stops the parts in steps. `drain` stops taking new events. `hand_over` waits until another process
//! can take over, which is possible while workers still finish long jobs. `stop` then also ends the dispatcher.

mod threads;

use std::any::Any;
use std::cell::{Cell, OnceCell};
use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use waljet_deliver::ColocatedComponents;
use waljet_dispatch::DispatchStatusTracker;
use waljet_fault::Fault;
use waljet_job::{Failure, Shutdown, Trigger};
use waljet_ops::consumers::cleanup;
use waljet_ops::init::Parts;
use waljet_pipeline::error::NOT_DRAINED;
use waljet_pipeline::log_fault;
use waljet_relay::service::RelayService;

use self::threads::Threads;
use crate::plan::{AtGap, CycleConfig, Gaps, SupervisorPlan};
use crate::process::{CompanionHandles, MainPart};
use crate::role::{AtFailure, Role};
use crate::{deliverer, dispatcher};

/// The delay before restarting a relay that has stopped. An operator may have fixed the cause meanwhile.
const RESTART_DELAY: Duration = Duration::from_secs(10);

/// The parts of one cycle, and the signals that stop them.
pub(crate) struct CycleParts<'a> {
    plan: &'a SupervisorPlan<'a>,
    prepared: &'a CycleConfig,
    /// What each part does at a gap (events that may be missing).
    gaps: Gaps,
    main: Main<'a>,
    /// The status of the dispatcher, whether it is the main part or runs alongside the relay.
    tracker: DispatchStatusTracker,
    /// The sender and the receiver of the signal that stops the main part. `drain` asks the part to finish, and a
    /// following `advance` aborts it.
    stop_main: (Trigger, Shutdown),
    /// The sender and the receiver of the signal that the main part has ended. `drain` fires it.
    main_ended: (Trigger, Shutdown),
    /// The dispatcher's thread. It can stay longer than the `others`, for jobs that are still running.
    dispatcher: Threads,
    /// The threads of the deliverer and of the consumers' cleanup.
    others: Threads,
    /// The parts alongside the relay, once they are started.
    pub(crate) companions: OnceCell<CompanionHandles>,
    /// Keeps the admin endpoint running until it is dropped.
    admin: Cell<Option<Box<dyn Any>>>,
}

enum Main<'a> {
    Relay(RelayService<'a>, Parts),
    Dispatcher,
    Deliverer,
}

impl<'a> CycleParts<'a> {
    /// Starts nothing yet.
    pub(crate) fn new(plan: &'a SupervisorPlan<'a>, prepared: &'a CycleConfig, at_gap: AtGap) -> Result<Self, Fault> {
        let gaps = at_gap.for_parts(prepared);
        let main = match plan.role {
            Role::Relay(companion_parts) => {
                Main::Relay(RelayService::new(&prepared.config.relay, gaps.relay)?, companion_parts)
            }
            Role::Dispatcher => Main::Dispatcher,
            Role::Deliverer => Main::Deliverer,
        };
        Ok(Self {
            plan,
            prepared,
            gaps,
            main,
            tracker: DispatchStatusTracker::default(),
            stop_main: Trigger::new(),
            main_ended: Trigger::new(),
            dispatcher: Threads::new(),
            others: Threads::new(),
            companions: OnceCell::new(),
            admin: Cell::new(None),
        })
    }

    pub(crate) fn relay(&self) -> Option<&RelayService<'a>> {
        if let Main::Relay(relay, _) = &self.main { Some(relay) } else { None }
    }

    /// Starts all parts, and waits until the main one has ended.
    pub(crate) async fn run(&self) -> Result<(), Failure> {
        let ended = self.run_main(self.stop_main.1.clone()).await;
        self.main_ended.0.drain();
        ended
    }

    /// Asks all parts to stop, except for a dispatcher alongside the relay.
    pub(crate) fn drain(&self) {
        self.stop_main.0.drain();
        self.others.drain();
    }

    /// Tells the dispatcher that the user's worker has exited, possibly because an event crashed it.
    pub(crate) fn note_worker_exit(&self) {
        self.tracker.note_worker_exit();
    }

    /// Waits until the parts have stopped, and until the dispatcher has only long jobs left.
    pub(crate) async fn hand_over(&self) {
        tokio::join!(self.drained(), self.wait_unless_aborted(self.tracker.hand_over()));
        // Stop the admin endpoint: the next process may need its address.
        self.admin.set(None);
    }

    /// Stops the dispatcher, too, and waits for all parts.
    pub(crate) async fn stop(&self) {
        self.dispatcher.drain();
        self.drained().await;
        self.wait_unless_aborted(self.dispatcher.ended()).await;
        self.admin.set(None);
    }

    /// Cancels the main part's work, and stops waiting for the threads.
    pub(crate) fn abort(&self) {
        self.drain();
        // The stage after draining is the abort.
        self.stop_main.0.advance();
    }

    async fn run_main(&self, shutdown: Shutdown) -> Result<(), Failure> {
        match &self.main {
            Main::Relay(relay, companion_parts) => {
                self.start_admin_endpoint(MainPart::Relay(relay.handle()), self.start_beside_relay(*companion_parts)?)?;
                if self.plan.at_failure == AtFailure::Wait {
                    Ok(self.keep_relay_running(relay, shutdown).await?)
                } else {
                    relay.run(shutdown, self.plan.traces, self.plan.probes.host).await
                }
            }
            Main::Dispatcher => {
                self.start_admin_endpoint(MainPart::Dispatcher(self.tracker.clone()), CompanionHandles::default())?;
                Ok(waljet_dispatch::run(&self.prepared.config.dispatch.options, &self.tracker, shutdown).await?)
            }
            Main::Deliverer => {
                let deliverer = self.deliverer()?;
                self.start_admin_endpoint(
                    MainPart::Deliverer(Box::new(deliverer.handle())),
                    CompanionHandles::default(),
                )?;
                deliverer.run(ColocatedComponents::Alone, shutdown).await
            }
        }
    }

    /// Starts the threads of the parts that run alongside the relay, and returns their handles.
    fn start_beside_relay(&self, companion_parts: Parts) -> Result<CompanionHandles, Failure> {
        let CycleConfig { config, .. } = self.prepared;
        let gaps = self.gaps;
        let mut handles = CompanionHandles::default();
        if companion_parts.deliver {
            let deliverer = self.deliverer()?;
            handles.deliverer = Some(deliverer.handle());
            self.others.spawn("deliverer", async move |shutdown| deliverer.run(gaps.company, shutdown).await)?;
        }
        if companion_parts.dispatch {
            let (config, tracker) = (Arc::clone(config), self.tracker.clone());
            handles.dispatcher = Some(tracker.clone());
            self.dispatcher.spawn("dispatcher", async move |shutdown| {
                dispatcher::beside_relay::run(&config.dispatch.options, &tracker, gaps.relay, shutdown).await;
                Ok(())
            })?;
        }
        if !config.consumer_databases.is_empty() {
            let config = Arc::clone(config);
            self.others.spawn("clean-up", async move |shutdown| {
                cleanup::run(&config, shutdown).await;
                Ok(())
            })?;
        }
        Ok(self.companions.get_or_init(|| handles).clone())
    }

    fn deliverer(&self) -> Result<deliverer::DelivererService, Failure> {
        let CycleConfig { config, inputs, .. } = self.prepared;
        deliverer::DelivererService::new(Arc::clone(config), inputs.clone(), self.gaps.deliverer, self.plan.traces)
    }

    fn start_admin_endpoint(&self, main: MainPart, others: CompanionHandles) -> Result<(), Fault> {
        self.admin.set(self.plan.probes.start_as_planned(
            (&self.prepared.config, self.plan.at_failure),
            main,
            others,
        )?);
        Ok(())
    }

    /// Runs the relay, and restarts it after a failure. Meanwhile the probes report why, and the user's command
    /// continues.
    async fn keep_relay_running(&self, relay: &RelayService<'_>, mut shutdown: Shutdown) -> Result<(), Fault> {
        let SupervisorPlan { traces, probes, .. } = self.plan;
        // The codes of the previous failure. A fault that repeats at each restart is logged only once.
        let mut logged_codes = Vec::new();
        while let Err(Failure { mut faults, .. }) = relay.run(shutdown.clone(), *traces, probes.host).await {
            // The next process continues at the relay's saved position, so unconfirmed events are no error.
            faults.retain(|fault| fault.code != NOT_DRAINED);
            for fault in faults.iter().filter(|fault| !logged_codes.contains(&fault.code)) {
                log_fault!(error, fault, "the relay has stopped");
            }
            logged_codes = faults.iter().map(|fault| fault.code).collect();
            let wait = relay.idle(async |views| {
                faults.first().into_iter().for_each(|fault| views.set_idle(fault.into()));
                timeout(RESTART_DELAY, shutdown.draining()).await
            });
            // `Ok` means that a shutdown has begun before the delay was over.
            if wait.await?.is_ok() {
                break;
            }
        }
        Ok(())
    }

    /// Waits until the main part and the `others` have ended.
    async fn drained(&self) {
        self.main_ended.1.clone().draining().await;
        self.wait_unless_aborted(self.others.ended()).await;
    }

    /// Waits for `wait`, but gives up if the shutdown is aborted.
    async fn wait_unless_aborted(&self, wait: impl Future<Output = ()>) {
        let mut shutdown = self.stop_main.1.clone();
        tokio::select! {
            () = wait => {}
            () = shutdown.aborting() => {}
        }
    }
}
