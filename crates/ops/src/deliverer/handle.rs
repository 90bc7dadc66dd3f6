//! The deliverer and its targets, for the status page and the metrics.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use prometheus::proto::MetricFamily;
use serde::Serialize;
use tokio::sync::{Notify, OnceCell, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use waljet_config::Config;
use waljet_deliver::{Overview, Prepared, Source, State, TargetStatus, Targets};
use waljet_dispatch::Problem;

use super::observer::ProcessObserver;
use super::metrics;
use crate::webhooks::source;
use crate::health::Health;
use crate::targets::Viewer;

/// How long an answer waits for a server. Prometheus waits for 10 s.
const SERVER_TIMEOUT: Duration = Duration::from_secs(4);
/// The most targets on the page. `waljet targets` lists all.
const SHOWN: usize = 200;
/// The shortest time between two readings for the relay, and how long one is shown.
const INTERVAL: Duration = Duration::from_secs(2);
const VALID: Duration = Duration::from_secs(60);

/// Shows the deliverer of this process. It has connections of its own, so the deliverer never waits for it.
#[derive(Clone)]
pub struct DelivererHandle {
    config: Arc<Config>,
    observer: Arc<ProcessObserver>,
    targets: Targets,
    source: Arc<OnceCell<Source>>,
    settings: watch::Receiver<Arc<Prepared>>,
}

impl DelivererHandle {
    pub(super) fn new(
        config: &Arc<Config>,
        observer: &Arc<ProcessObserver>,
        settings: watch::Receiver<Arc<Prepared>>,
    ) -> Self {
        let targets = Targets::new(&config.relay.source.connect);
        Self { config: Arc::clone(config), observer: Arc::clone(observer), targets, source: Arc::default(), settings }
    }

    /// Returns the targets that the service may manage: those of the table, or only those of one tenant.
    pub fn targets_of_service(&self, tenant: Option<String>) -> crate::targets::Targets<'_> {
        let viewer = Viewer::Service { tenant, prepared: self.settings.borrow().clone() };
        let (store, source) = (self.targets.clone(), Arc::clone(&self.source));
        crate::targets::Targets { config: &self.config, store, source, viewer }
    }

    pub(crate) fn health(&self) -> Health {
        let state = self.observer.current();
        let (reason, code) = match &state {
            Some(State::Delivering) => (None, None),
            Some(State::Waiting { code, reason }) => (Some(reason.as_str()), Some(code.to_string())),
            Some(State::Standby) => (Some("standby: another deliverer has the lease"), None),
            None => (Some("starting"), None),
        };
        Health {
            dead: (!self.observer.is_alive()).then_some("the deliverer does not respond"),
            not_ready: reason.map(str::to_owned),
            code,
            standby: state == Some(State::Standby),
        }
    }

    /// Reads the targets, unless that takes too long.
    pub(crate) async fn webhooks(&self) -> Option<WebhooksStatus> {
        timeout(SERVER_TIMEOUT, WebhooksStatus::read(&self.targets)).await.ok()
    }

    /// Writes the metrics of the targets, and returns its own. They show if it has stopped while its process continues.
    pub(crate) async fn metrics(&self, has_stopped: bool, text: &mut String) -> Vec<MetricFamily> {
        if has_stopped {
            self.observer.active.set(0);
        }
        // Otherwise each series would be there once for each process.
        if self.observer.current() != Some(State::Standby) {
            let keeps = async { self.source.get_or_try_init(|| source(&self.config)).await?.keeps_for().await };
            let keeps = timeout(SERVER_TIMEOUT / 4, keeps).await.ok().and_then(Result::ok).flatten();
            // Without the database, `waljet_deliver_active` is 0.
            let _ = timeout(SERVER_TIMEOUT, metrics::write(&self.targets, keeps, text)).await;
        }
        self.observer.registry.gather()
    }
}

/// The member `webhooks` of a status.
#[derive(Clone, Debug, Serialize)]
pub(crate) struct WebhooksStatus {
    #[serde(flatten)]
    overview: Option<Overview>,
    targets: Vec<TargetStatus>,
    #[serde(skip_serializing_if = "Option::is_none")]
    fault: Option<Problem>,
}

impl WebhooksStatus {
    async fn read(targets: &Targets) -> Self {
        let read = async {
            Ok(Self { overview: Some(targets.overview().await?), targets: targets.worst(SHOWN).await?, fault: None })
        };
        let unread = |fault| Self { overview: None, targets: Vec::new(), fault: Some(Problem::from(&fault)) };
        read.await.unwrap_or_else(unread)
    }
}

/// Reads the targets in a task of its own, more often while somebody asks for the relay's status. Neither events nor
/// requests wait for it.
#[derive(Clone, Default)]
pub(crate) struct TargetMonitor {
    last: Arc<Mutex<Option<(WebhooksStatus, Instant)>>>,
    asked: Arc<Notify>,
    _task: Arc<JoinSet<()>>,
}

impl TargetMonitor {
    pub(crate) fn start(config: &Config) -> Self {
        let (monitor, mut task) = (Self::default(), JoinSet::new());
        if config.deliver.is_used() {
            task.spawn(monitor.clone().watch(Targets::new(&config.relay.source.connect)));
        }
        Self { _task: Arc::new(task), ..monitor }
    }

    async fn watch(self, targets: Targets) {
        loop {
            let value = WebhooksStatus::read(&targets).await;
            *self.last.lock().unwrap_or_else(PoisonError::into_inner) = Some((value, Instant::now()));
            tokio::time::sleep(INTERVAL).await;
            let _ = timeout(VALID / 2, self.asked.notified()).await;
        }
    }

    /// Returns the last reading, unless it is too old.
    pub(crate) fn status(&self) -> Option<WebhooksStatus> {
        self.asked.notify_one();
        let last = self.last.lock().unwrap_or_else(PoisonError::into_inner);
        last.as_ref().filter(|(_, at)| at.elapsed() < VALID).map(|(status, _)| status.clone())
    }
}
