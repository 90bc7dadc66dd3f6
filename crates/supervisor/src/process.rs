//! The view that the admin endpoint has of this process. [`RunningProcess`] combines the health, status and metrics of
//! all its parts, and [`pause`] and [`resume`] control the relay.
//!
//! The *parts* are the relay, the dispatcher (which gives events to workers) and the deliverer (which sends webhooks to
//! targets). The *main* part is the one that the process was started for. If that is the relay, the other two can run
//! alongside it as its *companions*.

mod companions;

use std::any::Any;
use std::pin::Pin;
use std::sync::Arc;

use prometheus::TextEncoder;
use serde::Serialize;
use waljet_config::{Address, Config};
use waljet_dispatch::DispatchStatusTracker;
use waljet_fault::{Code, Fault, Hint};
use waljet_job::now;
use waljet_ops::Caller;
use waljet_ops::consumers::ConsumersStatus;
use waljet_ops::init::StepReporter;
use waljet_ops::overview::{Overview, StatusCaches};
use waljet_ops::problem_counts::ProblemTracker;
use waljet_ops::targets::WebhooksStatus;
use waljet_pipeline::{Paused, RelayComponent, StatusHistory};
use waljet_relay::assemble::RelayStatus;
use waljet_relay::process_state::ProcessHistory;
use waljet_relay::service::RelayHandle;

pub use self::companions::CompanionHandles;
use self::companions::CompanionsStatus;
use crate::deliverer::DelivererHandle;
use crate::dispatcher;
pub use crate::health::{Health, Readiness};

/// A boxed future that may wait for a server, for a limited time.
type BoxedFuture<'a, T> = Pin<Box<dyn Future<Output = T> + Send + 'a>>;

/// The callbacks that the CLI provides to the supervisor.
pub trait Host: StepReporter {
    /// Serves the status page and the probes until the result is dropped.
    ///
    /// # Errors
    ///
    /// The endpoint's address is in use.
    fn start_admin(
        &self,
        config: &Arc<Config>,
        main: MainPart,
        others: CompanionHandles,
    ) -> Result<Box<dyn Any>, Fault>;
}

/// The part that a process was started for.
#[derive(Clone)]
pub enum MainPart {
    /// `waljet run`.
    Relay(RelayHandle),
    /// `waljet dispatch`.
    Dispatcher(DispatchStatusTracker),
    /// `waljet deliver`.
    Deliverer(Box<DelivererHandle>),
}

/// A running process, as its admin endpoint sees it.
pub struct RunningProcess {
    /// The configuration as read at startup.
    pub config: Arc<Config>,
    /// The part that the process was started for.
    pub main: MainPart,
    companions: CompanionHandles,
    /// The cached status of the consumers and targets, as read from the servers.
    samples: StatusCaches,
    problems: ProblemTracker,
    /// The log of rejected admin requests, for a process without a relay.
    refusals: StatusHistory,
}

/// The whole state of a process. Scripts rely on the member names.
#[derive(Debug, Serialize)]
pub struct ProcessStatus {
    #[serde(flatten)]
    main: MainStatus,
    #[serde(flatten)]
    companions: CompanionsStatus,
    #[serde(flatten)]
    consumers: Option<ConsumersStatus>,
    /// The database of `waljet dev` or `waljet serve`. These take any free admin port, so a command checks by this that
    /// it has reached the right process.
    #[serde(skip_serializing_if = "Option::is_none")]
    database: Option<Address>,
}

#[derive(Debug, Serialize)]
#[serde(untagged)]
enum MainStatus {
    Relay {
        #[serde(flatten)]
        relay: Box<RelayStatus>,
        #[serde(flatten)]
        history: ProcessHistory,
        #[serde(skip_serializing_if = "Option::is_none")]
        webhooks: Option<WebhooksStatus>,
        actions: bool,
    },
    Dispatcher {
        version: &'static str,
        ready: bool,
        reason: Option<Hint>,
        code: Option<String>,
        dispatch: waljet_dispatch::DispatcherStatus,
    },
    Deliverer {
        version: &'static str,
        ready: bool,
        standby: bool,
        reason: Option<Hint>,
        code: Option<String>,
        webhooks: Option<WebhooksStatus>,
    },
}

/// All parts, as a process sees them.
#[derive(Debug, Serialize)]
pub struct ProcessOverview {
    process: &'static str,
    /// Whether the admin endpoint allows actions.
    actions: bool,
    /// Whether actions need the admin token.
    needs_token: bool,
    #[serde(flatten)]
    overview: Overview,
}

/// The result of a pause or resume request.
#[derive(Debug, Serialize)]
pub struct PauseResult {
    done: bool,
    what: &'static str,
}

impl RunningProcess {
    /// Starts the background tasks that sample the status of consumers and targets, on the caller's runtime.
    ///
    /// Only the admin endpoint calls this, and the endpoint can be turned off. So these tasks must only read. Work that
    /// has to be done in every process belongs in a part.
    pub fn start(config: Arc<Config>, main: MainPart, companions: CompanionHandles) -> Self {
        let samples = match main {
            MainPart::Relay(_) if companions.dispatcher().is_some() => {
                StatusCaches::of_relay(&config, &config.dispatch.options.databases)
            }
            MainPart::Relay(_) => StatusCaches::of_relay(&config, &[]),
            MainPart::Dispatcher(_) | MainPart::Deliverer(_) => StatusCaches::on_demand(&config),
        };
        let problems = ProblemTracker::new(&config);
        Self { config, main, companions, samples, problems, refusals: StatusHistory::new(now) }
    }

    /// Returns the deliverer, whether it is the main part or co-located with the relay.
    pub fn deliverer(&self) -> Option<&DelivererHandle> {
        if let MainPart::Deliverer(deliverer) = &self.main { Some(deliverer) } else { self.companions.deliverer() }
    }

    fn dispatcher(&self) -> Option<&DispatchStatusTracker> {
        if let MainPart::Dispatcher(tracker) = &self.main { Some(tracker) } else { self.companions.dispatcher() }
    }

    /// Returns the combined health of all parts, from memory and without I/O.
    pub fn health(&self, readiness: Readiness) -> Health {
        let main = self.health_of_main_part();
        // Whether the probe's strictness lets the main part count as ready despite its reason.
        let is_excused = match (readiness, &self.main) {
            (Readiness::StandbyToo, _) => main.standby,
            (Readiness::StoppedToo, MainPart::Dispatcher(tracker)) => dispatcher::can_serve(tracker),
            (Readiness::StoppedToo | Readiness::Working, _) => main.standby && self.config.standby_is_ready,
        };
        self.companions.add_to(if is_excused { main.excused() } else { main }, readiness).not_ready_if_dead()
    }

    fn health_of_main_part(&self) -> Health {
        if let Some(start_failure) = self.companions.start_failure.borrow().clone() {
            return start_failure;
        }
        match &self.main {
            MainPart::Relay(relay) => {
                let status = relay.views().snapshot();
                let (dead, not_ready, standby) = (status.dead(), status.not_ready(), status.can_take_over());
                Health { dead, not_ready, code: status.pipeline.code, standby }
            }
            MainPart::Dispatcher(tracker) => dispatcher::health(tracker),
            MainPart::Deliverer(deliverer) => deliverer.health(),
        }
    }

    /// Returns the whole state.
    pub fn status(&self) -> BoxedFuture<'_, ProcessStatus> {
        Box::pin(async move {
            let main = match &self.main {
                MainPart::Relay(relay) => {
                    let views = relay.views();
                    MainStatus::Relay {
                        relay: Box::new(views.snapshot()),
                        history: views.process.history(),
                        webhooks: self.samples.webhooks_status(),
                        actions: self.config.allows_actions(),
                    }
                }
                MainPart::Dispatcher(tracker) => {
                    let Health { not_ready: reason, code, .. } = self.health_of_main_part();
                    let dispatch = tracker.status();
                    let version = env!("CARGO_PKG_VERSION");
                    MainStatus::Dispatcher { version, ready: reason.is_none(), reason, code, dispatch }
                }
                MainPart::Deliverer(deliverer) => {
                    let webhooks = deliverer.webhooks().await;
                    let Health { not_ready: reason, code, standby, .. } = self.health_of_main_part();
                    let version = env!("CARGO_PKG_VERSION");
                    MainStatus::Deliverer { version, ready: reason.is_none(), standby, reason, code, webhooks }
                }
            };
            let database = self.config.servers.process.map(|_| self.config.servers.database.clone());
            ProcessStatus {
                main,
                companions: self.companions.status(),
                consumers: self.samples.consumers_status(),
                database,
            }
        })
    }

    /// Records a rejected admin request in the status history. Returns `false` if it only repeats the last entry.
    pub fn note_refusal(&self, code: Code, what: &str) -> bool {
        let changes = self.relay().map(|relay| relay.views().process.changes.clone());
        changes.as_ref().unwrap_or(&self.refusals).note(RelayComponent::Relay, Some(code.name()), what)
    }

    /// Returns the relay, if it is the main part.
    pub fn relay(&self) -> Option<&RelayHandle> {
        if let MainPart::Relay(relay) = &self.main { Some(relay) } else { None }
    }

    /// Reads all parts, also those of other processes. Only targets that match `search` are listed.
    pub fn overview<'a>(&'a self, search: &'a str) -> BoxedFuture<'a, ProcessOverview> {
        Box::pin(async move {
            let relay = self.relay().map(|relay| relay.views().snapshot());
            let parts = self.companions.status().parts;
            let overview = self.samples.overview_of_process(&self.config, (relay, &parts), search).await;
            let process = match self.main {
                MainPart::Relay(_) => "relay",
                MainPart::Dispatcher(_) => "dispatcher",
                MainPart::Deliverer(_) => "deliverer",
            };
            let (actions, needs_token) = (self.config.allows_actions(), !self.config.admin_is_open);
            ProcessOverview { process, actions, needs_token, overview }
        })
    }

    /// Returns the metrics in Prometheus' text format.
    pub fn metrics(&self) -> BoxedFuture<'_, Result<String, prometheus::Error>> {
        Box::pin(async move {
            let (mut text, mut families) = (String::new(), Vec::new());
            if let Some(views) = self.relay().map(RelayHandle::views) {
                // A snapshot sets the gauges, so that they cannot disagree with the status.
                views.snapshot();
                families = views.registry.gather();
            }
            if let Some(tracker) = self.dispatcher() {
                dispatcher::write_metrics(tracker, &mut text);
            }
            if let Some(deliverer) = self.deliverer() {
                let mut own = deliverer.metrics(&mut text).await;
                // The relay and the deliverer both register the counter of trace spans. Export it only once.
                own.retain(|family| families.iter().all(|known| known.name() != family.name()));
                families.extend(own);
            }
            TextEncoder::new().encode_utf8(&families, &mut text)?;
            if let Some(relay) = self.relay() {
                self.samples.write_metrics(&relay.views(), &mut text).await;
                self.problems.write_metrics(&relay.views(), &mut text);
            }
            Ok(text)
        })
    }
}

/// Pauses the relay: it reads no further transactions.
pub fn pause(relay: &RelayHandle, Caller { name, reason }: Caller) -> PauseResult {
    let process = &relay.views().process;
    let what = format!("paused by {name}{}", reason.as_ref().map(|reason| format!(": {reason}")).unwrap_or_default());
    if !process.pause.begin(Paused { by: name, reason, at: now() }) {
        return PauseResult { done: false, what: "the relay is paused already" };
    }
    process.note(what);
    PauseResult { done: true, what: "the relay publishes what is in flight, and no further events" }
}

/// Ends a pause.
pub fn resume(relay: &RelayHandle, caller: &Caller) -> PauseResult {
    let process = &relay.views().process;
    if process.pause.end().is_none() {
        return PauseResult { done: false, what: "the relay is not paused" };
    }
    process.note(format!("resumed by {}", caller.name));
    PauseResult { done: true, what: "the relay continues" }
}
