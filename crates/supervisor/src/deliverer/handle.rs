//! Exposes this process's deliverer (the webhook sender) to the admin endpoint: its health, its targets (the webhook
//! endpoints) and its metrics.

use std::sync::Arc;
use std::time::Duration;

use prometheus::proto::MetricFamily;
use tokio::sync::{OnceCell, watch};
use tokio::time::timeout;
use waljet_config::Config;
use waljet_deliver::{DelivererState, EventSource, PreparedSettings, TargetStore};
use waljet_fault::Hint;
use waljet_ops::targets::WebhooksStatus;
use waljet_ops::webhooks::source;

use super::metrics;
use super::observer::ProcessObserver;
use crate::health::{Health, with_hint};

/// How long an admin request waits for a server. Prometheus times out after 10 s.
const SERVER_TIMEOUT: Duration = Duration::from_secs(4);

/// A handle to this process's deliverer. It uses its own connections, so admin requests never block deliveries.
#[derive(Clone)]
pub struct DelivererHandle {
    config: Arc<Config>,
    observer: Arc<ProcessObserver>,
    targets: TargetStore,
    /// The stream of events, opened on first use.
    source: Arc<OnceCell<EventSource>>,
    settings: watch::Receiver<Arc<PreparedSettings>>,
}

impl DelivererHandle {
    pub(super) fn new(
        config: &Arc<Config>,
        observer: &Arc<ProcessObserver>,
        settings: watch::Receiver<Arc<PreparedSettings>>,
    ) -> Self {
        let targets = TargetStore::new(&config.relay.source.connect);
        Self { config: Arc::clone(config), observer: Arc::clone(observer), targets, source: Arc::default(), settings }
    }

    /// Returns the operations with which the user's application manages targets through the admin endpoint. They apply
    /// only to the targets that are defined in the database and, if `tenant` is given, only to those of that tenant.
    pub fn targets_of_service(&self, tenant: Option<String>) -> waljet_ops::targets::TargetOperations<'_> {
        let connections = (self.targets.clone(), Arc::clone(&self.source));
        waljet_ops::targets::TargetOperations::of_service(
            &self.config,
            connections,
            (tenant, self.settings.borrow().clone()),
        )
    }

    pub(crate) fn health(&self) -> Health {
        let state = self.observer.current();
        let (reason, code) = match &state {
            Some(DelivererState::Delivering) => (None, None),
            Some(DelivererState::Waiting { code, reason }) => (Some(Hint::from(reason)), Some(code.to_string())),
            Some(DelivererState::Stopped { code, reason, hint }) => {
                (Some(with_hint(reason, hint.as_ref())), Some(code.to_string()))
            }
            Some(DelivererState::Standby) => (Some("standby: another deliverer has the lease".into()), None),
            None => (Some("starting".into()), None),
        };
        Health {
            dead: (!self.observer.is_alive()).then_some("the deliverer does not respond"),
            not_ready: reason,
            code,
            standby: state == Some(DelivererState::Standby),
        }
    }

    /// Reads the status of the targets from the database. Returns `None` after `SERVER_TIMEOUT`.
    pub(crate) async fn webhooks(&self) -> Option<WebhooksStatus> {
        let read = timeout(SERVER_TIMEOUT, WebhooksStatus::read(&self.targets)).await.ok()?;
        Some(read.unwrap_or_else(|fault| WebhooksStatus::unread(&fault)))
    }

    /// Appends the per-target metrics to `text`, and returns the process's own metrics.
    pub(crate) async fn metrics(&self, text: &mut String) -> Vec<MetricFamily> {
        // The per-target metrics come from the database, so they are the same in every process. A standby omits them,
        // or each series would be exported several times.
        if self.observer.current() != Some(DelivererState::Standby) {
            // How long the stream keeps a message, if that is limited and can be read in time.
            let max_age = async { self.source.get_or_try_init(|| source(&self.config)).await?.keeps_for().await };
            let max_age = timeout(SERVER_TIMEOUT / 4, max_age).await.ok().and_then(Result::ok).flatten();
            // Ignore a failure: an unreachable database already shows as `waljet_deliver_active` 0.
            let _ = timeout(SERVER_TIMEOUT, metrics::write(&self.targets, max_age, text)).await;
        }
        self.observer.registry.gather()
    }
}
