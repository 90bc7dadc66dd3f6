//! What runs beside a relay: the dispatcher, the deliverer, and the clean-up of consumers.
//!
//! Each has a thread of its own. If one stops, the others continue.

use std::sync::{Arc, OnceLock};

use serde::Serialize;
use tokio::sync::mpsc;
use waljet_config::Config;
use waljet_dispatch::{Monitor, Problem, Status};
use waljet_fault::Fault;
use waljet_job::error::START;
use waljet_job::{Failure, Job, Shutdown, Trigger, halt};

use crate::consumers::cleanup;
use crate::deliverer::{self, DelivererHandle};
use crate::dispatcher;
use crate::health::{Health, PartStatus};

/// Why a part has stopped for good, once it has.
type Ending = Arc<OnceLock<Problem>>;

/// Starts and stops the parts beside a relay.
pub struct Companions {
    trigger: Trigger,
    shutdown: Shutdown,
    /// Each thread has a sender until it ends.
    running: (mpsc::Sender<()>, mpsc::Receiver<()>),
}

/// Shows the parts beside a relay.
#[derive(Default)]
pub struct CompanionHandles {
    dispatcher: Option<(Monitor, Ending)>,
    deliverer: Option<(DelivererHandle, Ending)>,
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
    pub fn start(
        config: &Arc<Config>,
        dispatcher: Option<Monitor>,
        deliverer: Option<deliverer::Service>,
    ) -> Result<(Self, CompanionHandles), Fault> {
        let (trigger, shutdown) = Trigger::new();
        let (companions, mut handles) =
            (Self { trigger, shutdown, running: mpsc::channel(1) }, CompanionHandles::default());
        if !config.consumer_databases.is_empty() {
            let config = Arc::clone(config);
            companions.spawn("clean-up", |shutdown| {
                Box::pin(async move {
                    cleanup::run(&config, shutdown).await;
                    Ok(())
                })
            })?;
        }
        if let Some(monitor) = dispatcher {
            let (config, shown) = (Arc::clone(config), monitor.clone());
            let ending = companions.spawn("dispatcher", |shutdown| {
                Box::pin(async move { Ok(waljet_dispatch::run(&config.dispatch.options, &monitor, shutdown).await?) })
            })?;
            handles.dispatcher = Some((shown, ending));
        }
        if let Some(deliverer) = deliverer {
            handles.deliverer =
                Some((deliverer.handle(), companions.spawn("deliverer", |shutdown| deliverer.run(shutdown))?));
        }
        Ok((companions, handles))
    }

    /// Runs the relay. The other parts stop with it, for whatever reason it ends.
    pub async fn beside<T>(self, relay: impl Future<Output = T>, mut shutdown: Shutdown) -> T {
        let Self { trigger, running: (sender, mut running), .. } = self;
        drop(sender);
        let mut relay = std::pin::pin!(relay);
        let ended = tokio::select! {
            ended = &mut relay => Some(ended),
            () = shutdown.draining() => None,
        };
        trigger.advance();
        let ended = match ended {
            Some(ended) => ended,
            None => relay.await,
        };
        tokio::select! {
            _ = running.recv() => {}
            () = shutdown.aborting() => {}
        }
        ended
    }

    fn spawn(
        &self,
        name: &'static str,
        part: impl FnOnce(Shutdown) -> Job<'static, ()> + Send + 'static,
    ) -> Result<Ending, Fault> {
        let failed = |error| halt(START, format!("could not start the thread of the {name}")).cause(error);
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(failed)?;
        let (ending, shutdown, running) = (Ending::default(), self.shutdown.clone(), self.running.0.clone());
        let shown = Arc::clone(&ending);
        let work = move || {
            if let Err(Failure { faults, .. }) = runtime.block_on(async { part(shutdown).await }) {
                for problem in faults.iter().map(Problem::from) {
                    let Problem { code, message, hint } = &problem;
                    tracing::error!(code, error = message, hint, "the {name} has stopped; the relay continues");
                    ending.get_or_init(|| problem);
                }
            }
            drop(running);
            // A DNS lookup that hangs must not delay the exit.
            runtime.shutdown_background();
        };
        std::thread::Builder::new().name(name.to_owned()).spawn(work).map_err(failed)?;
        Ok(shown)
    }
}

impl CompanionHandles {
    pub(super) fn deliverer(&self) -> Option<&DelivererHandle> {
        self.deliverer.as_ref().map(|(deliverer, _)| deliverer)
    }

    pub(super) fn deliverer_has_stopped(&self) -> bool {
        self.deliverer.as_ref().is_some_and(|(_, ending)| ending.get().is_some())
    }

    pub(super) fn status(&self) -> CompanionsStatus {
        let part = |name: &str, health: Health, ending: &Ending| {
            let (name, Health { not_ready: reason, code, standby, .. }) = (name.to_owned(), health);
            match ending.get() {
                None => PartStatus { name, ready: reason.is_none(), standby, reason, code },
                Some(Problem { code, message, hint }) => {
                    let hint = hint.as_ref().map(|hint| format!("; {hint}")).unwrap_or_default();
                    let reason = Some(format!("stopped until the process is restarted: {message}{hint}"));
                    PartStatus { name, ready: false, standby: false, reason, code: Some(code.clone()) }
                }
            }
        };
        let dispatcher =
            self.dispatcher.iter().map(|(monitor, end)| part("dispatch", dispatcher::health(monitor), end));
        let deliverer = self.deliverer.iter().map(|(deliverer, end)| part("deliver", deliverer.health(), end));
        let dispatch = self.dispatcher().map(Monitor::status);
        CompanionsStatus { parts: dispatcher.chain(deliverer).collect(), dispatch }
    }

    pub(super) fn dispatcher(&self) -> Option<&Monitor> {
        self.dispatcher.as_ref().map(|(monitor, _)| monitor)
    }
}
