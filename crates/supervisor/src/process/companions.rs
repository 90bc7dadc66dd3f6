//! What runs beside a relay: the dispatcher, the deliverer, and the clean-up of consumers.
//!
//! Each has a thread of its own. None ends before the relay: one that has a fault shows it, and keeps trying.

use std::sync::Arc;

use serde::Serialize;
use tokio::sync::mpsc;
use waljet_config::Config;
use waljet_deliver::Company;
use waljet_dispatch::{Monitor, Status};
use waljet_fault::Fault;
use waljet_job::error::START;
use waljet_job::{Failure, Job, Shutdown, Trigger, halt};
use waljet_ops::PartStatus;
use waljet_ops::consumers::cleanup;
use waljet_relay::service::OnGap;

use crate::deliverer::{self, DelivererHandle};
use crate::dispatcher;
use crate::health::{Health, Readiness};

/// Starts and stops the parts beside a relay.
pub struct Companions {
    trigger: Trigger,
    /// The dispatcher can stay longer than the other parts.
    of_dispatcher: Trigger,
    /// Each thread has a sender until it ends.
    running: (mpsc::Sender<()>, mpsc::Receiver<()>),
}

/// Shows the parts beside a relay.
#[derive(Default)]
pub struct CompanionHandles {
    dispatcher: Option<Monitor>,
    deliverer: Option<DelivererHandle>,
}

/// The members that they add to a status.
#[derive(Debug, Serialize)]
pub(super) struct CompanionsStatus {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub(super) parts: Vec<PartStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    dispatch: Option<Status>,
}

impl Companions {
    /// Starts the clean-up, and the parts that are given. A dispatcher reports its state to the given monitor.
    ///
    /// `on_gap` is what the operator has told the relay. It holds for these parts, too.
    pub fn start(
        config: &Arc<Config>,
        on_gap: OnGap,
        dispatcher: Option<Monitor>,
        deliverer: Option<deliverer::Service>,
    ) -> Result<(Self, CompanionHandles), Fault> {
        let ((trigger, shutdown), (of_dispatcher, dispatcher_shutdown)) = (Trigger::new(), Trigger::new());
        let (companions, mut handles) =
            (Self { trigger, of_dispatcher, running: mpsc::channel(1) }, CompanionHandles::default());
        if !config.consumer_databases.is_empty() {
            let config = Arc::clone(config);
            companions.spawn("clean-up", shutdown.clone(), |shutdown| {
                Box::pin(async move {
                    cleanup::run(&config, shutdown).await;
                    Ok(())
                })
            })?;
        }
        if let Some(monitor) = dispatcher {
            handles.dispatcher = Some(monitor.clone());
            let config = Arc::clone(config);
            companions.spawn("dispatcher", dispatcher_shutdown, move |shutdown| {
                Box::pin(async move {
                    dispatcher::beside_relay::run(&config.dispatch.options, &monitor, on_gap, shutdown).await;
                    Ok(())
                })
            })?;
        }
        if let Some(deliverer) = deliverer {
            handles.deliverer = Some(deliverer.handle());
            let catches_up = on_gap == OnGap::CatchUp || config.relay.catches_up;
            let company = if catches_up { Company::RelayThatCatchesUp } else { Company::Relay };
            companions.spawn("deliverer", shutdown, move |shutdown| deliverer.run(company, shutdown))?;
        }
        Ok((companions, handles))
    }

    /// Runs the relay. The other parts stop with it, for whatever reason it ends.
    pub async fn beside<T>(self, relay: impl Future<Output = T>, shutdown: Shutdown) -> T {
        self.beside_and_until(relay, std::future::ready(()), shutdown).await
    }

    /// The same, but the dispatcher stops only when the `workers` have ended, too.
    pub async fn beside_and_until<T>(
        self,
        relay: impl Future<Output = T>,
        workers: impl Future<Output = ()>,
        mut shutdown: Shutdown,
    ) -> T {
        let Self { trigger, of_dispatcher, running: (sender, mut running) } = self;
        drop(sender);
        let mut relay = std::pin::pin!(relay);
        let ended = tokio::select! {
            ended = &mut relay => Some(ended),
            () = shutdown.draining() => None,
        };
        trigger.advance();
        let relay = async {
            match ended {
                Some(ended) => ended,
                None => relay.await,
            }
        };
        let others = async {
            workers.await;
            of_dispatcher.advance();
            running.recv().await
        };
        let others = async {
            tokio::select! {
                _ = others => {}
                () = shutdown.aborting() => {}
            }
        };
        tokio::join!(relay, others).0
    }

    fn spawn(
        &self,
        name: &'static str,
        shutdown: Shutdown,
        part: impl FnOnce(Shutdown) -> Job<'static, ()> + Send + 'static,
    ) -> Result<(), Fault> {
        let failed = |error| halt(START, format!("could not start the thread of the {name}")).cause(error);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let running = self.running.0.clone();
        let work = move || {
            if let Err(Failure { faults, .. }) = runtime.block_on(async { part(shutdown).await }) {
                for fault in faults {
                    tracing::error!(code = %fault.code, error = fault.summary(), hint = fault.hint, "the {name} ends");
                }
            }
            drop(running);
            // A DNS lookup that hangs must not delay the exit.
            runtime.shutdown_background();
        };
        std::thread::Builder::new().name(name.to_owned()).spawn(work).map(drop).map_err(failed)
    }
}

impl CompanionHandles {
    pub(super) fn deliverer(&self) -> Option<&DelivererHandle> {
        self.deliverer.as_ref()
    }

    pub(super) fn dispatcher(&self) -> Option<&Monitor> {
        self.dispatcher.as_ref()
    }

    /// Adds these parts to the health of the relay. One that starts or stands by does not count against it.
    pub(super) fn add_to(&self, mut relay: Health, readiness: Readiness) -> Health {
        let dispatcher = self.dispatcher().map(|monitor| match dispatcher::health(monitor) {
            health if readiness != Readiness::Working && dispatcher::can_serve(monitor) => health.excused(),
            health => health,
        });
        for (name, part) in [("dispatcher", dispatcher), ("deliverer", self.deliverer().map(DelivererHandle::health))] {
            let Some(Health { dead, not_ready, code, .. }) = part else { continue };
            relay.dead = relay.dead.or(dead);
            if let Some(reason) = not_ready.filter(|_| code.is_some() && relay.not_ready.is_none()) {
                (relay.not_ready, relay.code) = (Some(format!("the {name} beside the relay: {reason}")), code);
            }
        }
        relay
    }

    pub(super) fn status(&self) -> CompanionsStatus {
        let part = |name: &str, Health { not_ready: reason, code, standby, .. }: Health| PartStatus {
            name: name.to_owned(),
            ready: reason.is_none(),
            standby,
            reason,
            code,
        };
        let dispatcher = self.dispatcher.iter().map(|monitor| part("dispatch", dispatcher::health(monitor)));
        let deliverer = self.deliverer.iter().map(|deliverer| part("deliver", deliverer.health()));
        let dispatch = self.dispatcher().map(Monitor::status);
        CompanionsStatus { parts: dispatcher.chain(deliverer).collect(), dispatch }
    }
}
