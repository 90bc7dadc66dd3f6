//! Serves the admin endpoint (status page and health probes), even while the process's parts cannot start.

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

pub(crate) struct Probes<'a> {
    pub(crate) host: &'a dyn Host,
    /// Reserves the port against another process that starts at the same moment.
    reserved: Cell<Option<TcpListener>>,
    shown: RefCell<Option<RelayHandle>>,
    late: RefCell<Weak<DeferredEndpoint>>,
    is_late: Notify,
}

/// An admin endpoint that is waiting for its address to become free.
struct DeferredEndpoint {
    config: Arc<Config>,
    main: MainPart,
    others: CompanionHandles,
    admin: Cell<Option<Box<dyn Any>>>,
}

impl<'a> Probes<'a> {
    pub(crate) fn new(host: &'a dyn Host, reserved: Option<TcpListener>) -> Self {
        Self {
            host,
            reserved: Cell::new(reserved),
            shown: RefCell::default(),
            late: RefCell::default(),
            is_late: Notify::new(),
        }
    }

    /// Serves the endpoint until the result is dropped.
    fn start(&self, config: &Arc<Config>, main: MainPart, others: CompanionHandles) -> Result<Box<dyn Any>, Fault> {
        self.reserved.set(None);
        self.late.take();
        if let MainPart::Relay(relay) = &main {
            self.shown.replace(Some(relay.clone()));
        }
        self.host.start_admin(config, main, others)
    }

    /// Like `start`, but if the address is in use, continues without the endpoint and retries in the background. The
    /// process being replaced may still hold the address.
    pub(crate) fn start_if_possible(
        &self,
        config: &Arc<Config>,
        main: MainPart,
        others: CompanionHandles,
    ) -> Box<dyn Any> {
        self.start(config, main.clone(), others.clone()).unwrap_or_else(|fault| {
            log_fault!(warn, fault, "continuing without the status page and the health probes");
            let late = Rc::new(DeferredEndpoint { config: Arc::clone(config), main, others, admin: Cell::new(None) });
            self.late.replace(Rc::downgrade(&late));
            self.is_late.notify_one();
            Box::new(late)
        })
    }

    /// Starts a deferred endpoint once its address is free, unless it was dropped meanwhile. Never completes.
    pub(crate) async fn keep_trying(&self) {
        loop {
            self.is_late.notified().await;
            sleep(RETRY_DELAY).await;
            let Some(late) = self.late.borrow().upgrade() else { continue };
            match self.host.start_admin(&late.config, late.main.clone(), late.others.clone()) {
                Ok(admin) => {
                    late.admin.set(Some(admin));
                    self.late.take();
                }
                Err(_) => self.is_late.notify_one(),
            }
        }
    }

    /// Calls `start` or `start_if_possible`: an address in use ends the process, unless the plan is to wait at faults.
    pub(crate) fn start_as_planned(
        &self,
        (config, at_failure): (&Arc<Config>, AtFailure),
        main: MainPart,
        others: CompanionHandles,
    ) -> Result<Option<Box<dyn Any>>, Fault> {
        match at_failure {
            AtFailure::Wait => Ok(Some(self.start_if_possible(config, main, others))),
            AtFailure::Exit | AtFailure::Recover => self.start(config, main, others).map(Some),
        }
    }

    /// Returns what the endpoint says about the relay, or would say if it were on.
    pub(crate) fn relay_status(&self) -> Option<RelayStatus> {
        self.shown.borrow().as_ref().map(|relay| relay.views().snapshot())
    }

    /// Retries a step while it fails with a fault that `waits_for` accepts, and reports that fault as the relay's. Also
    /// reports what a running step is blocked on.
    pub(crate) async fn repeat_as_relay<T>(
        &self,
        planned @ (config, _): (&Arc<Config>, AtFailure),
        step: impl AsyncFnMut() -> Result<T, Failure>,
        waits_for: impl Fn(&Fault) -> bool,
    ) -> Result<T, Failure> {
        self.shown.replace(None);
        let (relay, admin) = (RelayService::new(&config.relay, OnGap::AsConfigured)?, RefCell::new(None));
        let start = || -> Result<(), Fault> {
            if admin.borrow().is_none() {
                let main = MainPart::Relay(relay.handle());
                admin.replace(Some(self.start_as_planned(planned, main, CompanionHandles::default())?));
            }
            Ok(())
        };
        let repeated = relay.idle(async |views| {
            let show = |fault: &Fault| {
                views.set_start_fault(fault);
                start()
            };
            let show_wait = |cause: Option<&Fault>| {
                views.set_idle(cause.unwrap_or(&Fault::new(CONNECTING, "setting up the database")).into());
                // The start of the parts reports an address that is taken.
                start().ok();
            };
            waits::observe(Box::pin(repeat(step, waits_for, show)), show_wait).await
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
        let may_heal = |fault: &Fault| fault.action == Action::Retry;
        let mut first = match step().await {
            Err(failure) if failure.faults.iter().all(may_heal) => Some(failure),
            ended => return ended,
        };
        let step = async || if let Some(failure) = first.take() { Err(failure) } else { step().await };
        let main = match role {
            Role::Relay(_) => return self.repeat_as_relay(planned, step, may_heal).await,
            Role::Dispatcher => MainPart::Dispatcher(DispatchStatusTracker::default()),
            Role::Deliverer => {
                // It never runs, so it does not read its configuration again.
                let idle = deliverer::DelivererService::new(
                    Arc::clone(config),
                    Inputs::default(),
                    waljet_deliver::OnGap::Stop,
                    None,
                )?;
                MainPart::Deliverer(Box::new(idle.handle()))
            }
        };
        let others = CompanionHandles::default();
        let start_failure = others.start_failure.clone();
        let _admin = self.start_as_planned(planned, main, others)?;
        let show = |fault: &Fault| -> Result<(), Fault> {
            start_failure.send_replace(Some(fault.into()));
            Ok(())
        };
        repeat(step, may_heal, show).await
    }
}

async fn repeat<T>(
    mut step: impl AsyncFnMut() -> Result<T, Failure>,
    waits_for: impl Fn(&Fault) -> bool,
    mut show: impl FnMut(&Fault) -> Result<(), Fault>,
) -> Result<T, Failure> {
    let mut logged = None;
    loop {
        let failure = match step().await {
            Ok(done) => return Ok(done),
            Err(failure) => failure,
        };
        let worst = failure.faults.iter().max_by_key(|fault| fault.action != Action::Retry);
        let Some(fault) = worst.filter(|fault| waits_for(fault)) else { return Err(failure) };
        show(fault)?;
        if logged.replace(fault.code) != Some(fault.code) {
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
