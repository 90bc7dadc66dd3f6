//! Starts and stops the *deliverer*, which sends the stream's events as webhooks to the *targets* (HTTP endpoints).
//!
//! The sending itself is in `waljet_deliver`. This module adds what a long-running process needs around it: it waits
//! for PostgreSQL and NATS at startup, reloads the configuration when its files change, and reports health and metrics.
//! The supervisor runs it either alone (`waljet deliver`), or on a thread of its own alongside a relay.

mod handle;
mod metrics;
mod observer;
mod reload;

use std::sync::Arc;
use std::time::Duration;

use prometheus::Registry;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::{info, warn};
use waljet_config::{Config, Inputs};
use waljet_deliver::error::{SETTINGS, TABLES};
use waljet_deliver::{
    ColocatedComponents, Deliverer, DelivererState, EventSource, Observer, OnGap, PreparedSettings, TargetStore,
};
use waljet_fault::{Action, Fault};
use waljet_job::error::{ABORTED, START};
use waljet_job::{Failure, Job, Shutdown, halt};
use waljet_ops::webhooks::{missing_headers, prepared, source};
use waljet_postgres::error::SCHEMA_OLDER;
use waljet_relay::spans::Traces;

pub use self::handle::DelivererHandle;
use self::observer::ProcessObserver;

/// The delay before retrying a server connection at startup.
const CONNECT_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A deliverer that has not connected to anything yet.
pub(crate) struct DelivererService {
    config: Arc<Config>,
    /// The sources from which the configuration is reloaded.
    inputs: Inputs,
    /// What to do at a gap: when events have left the stream before they were delivered.
    on_gap: OnGap,
    /// The current settings. Each reload of the configuration replaces them.
    settings: watch::Sender<Arc<PreparedSettings>>,
    observer: Arc<ProcessObserver>,
}

impl DelivererService {
    /// Reads the keys, and creates the metrics.
    ///
    /// # Errors
    ///
    /// A file of the configuration cannot be used.
    pub(crate) fn new(
        config: Arc<Config>,
        inputs: Inputs,
        on_gap: OnGap,
        traces: Option<&Traces>,
    ) -> Result<Self, Failure> {
        let prepared = prepared(&config)?;
        if let Some((what, hint)) = missing_headers(&config) {
            warn!(hint, "{what}");
        }
        let registry = Registry::new();
        let recorder = traces.map(|traces| traces.recorder(&registry)).transpose()?;
        let observer = ProcessObserver::new(registry, recorder);
        let observer = Arc::new(observer.map_err(|error| halt(START, "could not register the metrics").cause(error))?);
        Ok(Self { config, inputs, on_gap, settings: watch::Sender::new(Arc::new(prepared)), observer })
    }

    /// Returns a handle for reading the deliverer's status from any thread.
    pub(crate) fn handle(&self) -> DelivererHandle {
        DelivererHandle::new(&self.config, &self.observer, self.settings.subscribe())
    }

    /// Runs until shutdown. A standalone deliverer also exits at a gap, and if it cannot start. `company` says whether
    /// a relay runs in the same process.
    pub(crate) fn run(self, company: ColocatedComponents, mut shutdown: Shutdown) -> Job<'static, ()> {
        Box::pin(async move {
            let Self { config, inputs, on_gap, settings: settings_sender, observer } = self;
            let settings = settings_sender.subscribe();
            let mut tasks = JoinSet::new();
            tasks.spawn(reload::follow(inputs, config.deliver.clone(), settings_sender));
            tasks.spawn(Arc::clone(&observer).record_heartbeats());
            let source = tokio::select! {
                source = wait_for_servers(&config, company, &observer) => source?,
                () = shutdown.draining() => return Ok(()),
            };
            let (stopping, stop) = watch::channel(false);
            let deliverer = Deliverer {
                database: config.relay.source.connect.clone(),
                source,
                settings,
                observer,
                owner: waljet_fault::process_name(),
                on_gap,
                company,
                stop,
                drain_timeout: config.relay.drain_timeout,
            };
            let aborted = async {
                shutdown.draining().await;
                stopping.send_replace(true);
                shutdown.aborting().await;
                halt(ABORTED, "a second signal ended the deliverer of webhooks before it had shut down cleanly")
                    .hint("nothing is lost: the last events are sent again")
            };
            // Spawn the deliverer instead of awaiting it here. Tokio polls the future passed to `block_on` only between
            // groups of tasks, and each time after a system call, which would slow every delivery down.
            tokio::select! {
                ended = tokio::spawn(deliverer.run()) => {
                    Ok(ended.map_err(|error| halt(START, "could not run the deliverer").cause(error))??)
                }
                fault = aborted => Err(fault.into()),
            }
        })
    }
}

/// Connects. It retries after temporary faults, and until `waljet init` has upgraded outdated tables. Alongside a
/// relay, it retries after any fault, because the process keeps running and nobody would restart the deliverer.
async fn wait_for_servers(
    config: &Config,
    company: ColocatedComponents,
    observer: &ProcessObserver,
) -> Result<EventSource, Fault> {
    let targets = TargetStore::new(&config.relay.source.connect);
    loop {
        let state = match Box::pin(connect(config, &targets)).await {
            Err(fault)
                if fault.action == Action::Retry
                    || fault.code == SCHEMA_OLDER
                    || company != ColocatedComponents::Alone =>
            {
                DelivererState::hindered_by(&fault)
            }
            connected => return connected,
        };
        if state.is_news_after(observer.current().as_ref()) {
            state.log();
        }
        observer.state(&state);
        tokio::time::sleep(CONNECT_RETRY_DELAY).await;
    }
}

/// Creates the webhook tables if they are missing, registers the configured targets, and opens the stream.
async fn connect(config: &Config, targets: &TargetStore) -> Result<EventSource, Fault> {
    match targets.overview().await {
        // The webhook tables are missing.
        Err(fault) if fault.code == TABLES => {
            let done = waljet_postgres::init_deliver(&config.relay.source.connect, &[]).await?;
            info!("created {}", done.what);
        }
        found => drop(found?),
    }
    match targets.register(&config.deliver.options).await {
        Err(fault) if fault.code != SETTINGS => Err(fault),
        // A `SETTINGS` fault means that a configured target has the name of one in the table. That must not stop all
        // other targets, so go on. The deliverer that holds the lease logs it.
        _ => source(config).await,
    }
}
