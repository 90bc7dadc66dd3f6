//! Keeps the admin endpoint (status page and health probes) available, even while the process's parts (relay,
//! dispatcher and webhook sender) cannot start. It handles two cases.
//!
//! - A startup step fails, for example because PostgreSQL is down. The endpoint can only show a part, so a placeholder
//!   part that never runs reports the fault while the step is retried.
//! - The endpoint's address is in use, usually by the process that this one replaces. If the plan allows it, the
//!   endpoint is *deferred*: the process continues without it, and `keep_trying` starts it later.

use std::any::Any;
use std::cell::{Cell, RefCell};
use std::net::TcpListener;
use std::rc::{Rc, Weak};
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::sleep;
use tracing::field::display;
use tracing::{error, warn};
use waljet_config::{Config, Inputs};
use waljet_dispatch::DispatchStatusTracker;
use waljet_fault::{Action, Fault};
use waljet_job::Failure;
use waljet_pipeline::error::CONNECTING;
use waljet_pipeline::log_fault;
use waljet_postgres::slot::waits;
use waljet_relay::assemble::RelayStatus;
use waljet_relay::service::{OnGap, RelayHandle, RelayService};

use crate::deliverer;
use crate::process::{CompanionHandles, Host, MainPart};
use crate::role::{AtFailure, Role};

/// The delay before retrying a step.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Starts the admin endpoint. Each start returns a value that keeps it running until it is dropped.
pub(crate) struct Probes<'a> {
    pub(crate) host: &'a dyn Host,
    /// A listener that holds the port until the endpoint starts, so that no other process takes it meanwhile.
    reserved: Cell<Option<TcpListener>>,
    /// The relay that the endpoint shows.
    shown_relay: RefCell<Option<RelayHandle>>,
    /// The endpoint that is waiting for its address, if any. The caller of `start_if_possible` owns it, and cancels the
    /// retries by dropping it.
    deferred: RefCell<Weak<DeferredEndpoint>>,
    /// Wakes `keep_trying`.
    retry_deferred: Notify,
}

/// An admin endpoint that is waiting for its address to become free.
struct DeferredEndpoint {
    config: Arc<Config>,
    main: MainPart,
    companions: CompanionHandles,
    admin: Cell<Option<Box<dyn Any>>>,
}

impl<'a> Probes<'a> {
    pub(crate) fn new(host: &'a dyn Host, reserved: Option<TcpListener>) -> Self {
        Self {
            host,
            reserved: Cell::new(reserved),
            shown_relay: RefCell::default(),
            deferred: RefCell::default(),
            retry_deferred: Notify::new(),
        }
    }

    /// Serves the endpoint until the result is dropped.
    fn start(&self, config: &Arc<Config>, main: MainPart, companions: CompanionHandles) -> Result<Box<dyn Any>, Fault> {
        // Free the reserved port, and stop retrying an earlier deferred endpoint.
        self.reserved.set(None);
        self.deferred.take();
        if let MainPart::Relay(relay) = &main {
            self.shown_relay.replace(Some(relay.clone()));
        }
        self.host.start_admin(config, main, companions)
    }

    /// Like `start`, but if the address is in use, continues without the endpoint and retries in the background. The
    /// process being replaced may still hold the address.
    pub(crate) fn start_if_possible(
        &self,
        config: &Arc<Config>,
        main: MainPart,
        companions: CompanionHandles,
    ) -> Box<dyn Any> {
        self.start(config, main.clone(), companions.clone()).unwrap_or_else(|fault| {
            log_fault!(warn, fault, "continuing without the status page and the health probes");
            let deferred =
                Rc::new(DeferredEndpoint { config: Arc::clone(config), main, companions, admin: Cell::new(None) });
            self.deferred.replace(Rc::downgrade(&deferred));
            self.retry_deferred.notify_one();
            Box::new(deferred)
        })
    }

    /// Starts a deferred endpoint once its address is free, unless it was dropped meanwhile. Never completes.
    pub(crate) async fn keep_trying(&self) {
        loop {
            self.retry_deferred.notified().await;
            sleep(RETRY_DELAY).await;
            let Some(deferred) = self.deferred.borrow().upgrade() else { continue };
            match self.host.start_admin(&deferred.config, deferred.main.clone(), deferred.companions.clone()) {
                Ok(admin) => {
                    deferred.admin.set(Some(admin));
                    self.deferred.take();
                }
                Err(_) => self.retry_deferred.notify_one(),
            }
        }
    }

    /// Calls `start` or `start_if_possible`: an address in use ends the process, unless the plan is to wait at faults.
    pub(crate) fn start_as_planned(
        &self,
        (config, at_failure): (&Arc<Config>, AtFailure),
        main: MainPart,
        companions: CompanionHandles,
    ) -> Result<Option<Box<dyn Any>>, Fault> {
        match at_failure {
            AtFailure::Wait => Ok(Some(self.start_if_possible(config, main, companions))),
            AtFailure::Exit | AtFailure::Recover => self.start(config, main, companions).map(Some),
        }
    }

    /// Returns what the endpoint says about the relay, or would say if it were on.
    pub(crate) fn relay_status(&self) -> Option<RelayStatus> {
        self.shown_relay.borrow().as_ref().map(|relay| relay.views().snapshot())
    }

    /// Retries a startup step while it fails with a fault that `should_retry` accepts. A placeholder relay shows that
    /// fault on the admin endpoint, and also what a running step is blocked on. The endpoint starts only when there is
    /// something to show.
    pub(crate) async fn repeat_as_relay<T>(
        &self,
        planned @ (config, _): (&Arc<Config>, AtFailure),
        step: impl AsyncFnMut() -> Result<T, Failure>,
        should_retry: impl Fn(&Fault) -> bool,
    ) -> Result<T, Failure> {
        self.shown_relay.replace(None);
        let relay = RelayService::new(&config.relay, OnGap::AsConfigured)?;
        let admin = RefCell::new(None);
        let start_endpoint_once = || -> Result<(), Fault> {
            if admin.borrow().is_none() {
                let main = MainPart::Relay(relay.handle());
                admin.replace(Some(self.start_as_planned(planned, main, CompanionHandles::default())?));
            }
            Ok(())
        };
        let repeated = relay.idle(async |views| {
            let show = |fault: &Fault| {
                views.set_start_fault(fault);
                start_endpoint_once()
            };
            let show_wait = |cause: Option<&Fault>| {
                views.set_idle(cause.unwrap_or(&Fault::new(CONNECTING, "setting up the database")).into());
                // Ignore a taken address here: it is reported when the parts start.
                start_endpoint_once().ok();
            };
            waits::observe(Box::pin(repeat(step, should_retry, show)), show_wait).await
        });
        repeated.await?
    }

    /// Retries a step while its faults may be temporary, and reports them as faults of the main part.
    pub(crate) async fn wait_for<T>(
        &self,
        planned @ (config, _): (&Arc<Config>, AtFailure),
        role: Role,
        mut step: impl AsyncFnMut() -> Result<T, Failure>,
    ) -> Result<T, Failure> {
        let is_temporary = |fault: &Fault| fault.action == Action::Retry;
        let mut first_failure = match step().await {
            Err(failure) if failure.faults.iter().all(is_temporary) => Some(failure),
            ended => return ended,
        };
        // The failure that has just occurred counts as the first attempt of the loop.
        let step = async || if let Some(failure) = first_failure.take() { Err(failure) } else { step().await };
        let main = match role {
            Role::Relay(_) => return self.repeat_as_relay(planned, step, is_temporary).await,
            Role::Dispatcher => MainPart::Dispatcher(DispatchStatusTracker::default()),
            Role::Deliverer => {
                // This deliverer only stands in for the probes. It never runs, so it needs no real inputs to reload.
                let idle = deliverer::DelivererService::new(
                    Arc::clone(config),
                    Inputs::default(),
                    waljet_deliver::OnGap::Stop,
                    None,
                )?;
                MainPart::Deliverer(Box::new(idle.handle()))
            }
        };
        let companions = CompanionHandles::default();
        let start_failure = companions.start_failure.clone();
        let _admin = self.start_as_planned(planned, main, companions)?;
        let show = |fault: &Fault| -> Result<(), Fault> {
            start_failure.send_replace(Some(fault.into()));
            Ok(())
        };
        repeat(step, is_temporary, show).await
    }
}

/// Runs `step` until it succeeds, or until `should_retry` rejects its worst fault. Reports each such fault to `show`.
async fn repeat<T>(
    mut step: impl AsyncFnMut() -> Result<T, Failure>,
    should_retry: impl Fn(&Fault) -> bool,
    mut show: impl FnMut(&Fault) -> Result<(), Fault>,
) -> Result<T, Failure> {
    let mut last_logged_code = None;
    loop {
        let failure = match step().await {
            Ok(done) => return Ok(done),
            Err(failure) => failure,
        };
        // Prefer a fault that a retry cannot fix.
        let worst = failure.faults.iter().max_by_key(|fault| fault.action != Action::Retry);
        let Some(fault) = worst.filter(|fault| should_retry(fault)) else { return Err(failure) };
        show(fault)?;
        if last_logged_code.replace(fault.code) != Some(fault.code) {
            let (code, hint) = (fault.code, fault.printed_hint().map(display));
            if fault.action == Action::Retry {
                warn!(%code, error = fault.summary(), hint, "waiting until this is fixed");
            } else {
                error!(%code, error = fault.summary(), hint, "no event is processed until this is fixed");
            }
        }
        sleep(RETRY_DELAY).await;
    }
}
