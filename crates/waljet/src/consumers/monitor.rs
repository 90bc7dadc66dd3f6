//! Watches the consumers of `consumers.databases` for the metrics and the status page.
//!
//! The relay does this, not the services: a service that has stopped cannot report its lag.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use prometheus::proto::MetricFamily;
use prometheus::{GaugeVec, Opts, Registry};
use serde_json::{Value, json};
use tokio::task::JoinSet;
use waljet_fault::Fault;
use waljet_jetstream::NatsOptions;
use waljet_postgres::ConnectOptions;
use waljet_postgres::consumers::ConsumerTables;

use super::{Reader, Report, database_name};
use waljet_config::Config;

/// The pause between two readings of a database.
const INTERVAL: Duration = Duration::from_secs(5);

/// The pause between two removals of discarded events.
const FORGET_INTERVAL: Duration = Duration::from_secs(60);

/// Name, help text, and the value if it is known.
type Gauge = (&'static str, &'static str, fn(&Report) -> Option<f64>);

const GAUGES: [Gauge; 6] = [
    ("waljet_consumer_running", "1 if a process works for the consumer.", |of| Some(of.owner.is_some().into())),
    ("waljet_consumer_lag_seconds", "The age of the consumer's next message.", |of| of.lag_seconds),
    ("waljet_consumer_lag_messages", "Messages from the consumer's next one on.", |of| Some(of.lag_messages? as f64)),
    ("waljet_consumer_waiting_events", "Events that wait in the consumer's database.", |of| Some(of.waiting as f64)),
    ("waljet_consumer_dead_letters", "Events that are not tried any more.", |of| Some(of.dead_letters as f64)),
    ("waljet_consumer_gap", "1 if the stream may have lost events that the consumer has not read.", |of| {
        of.gap.map(|_| 1.0).or(of.lag_messages.map(|_| 0.0))
    }),
];

/// The last reading of each database, by its name.
type Readings = BTreeMap<String, (Vec<Report>, Option<Fault>)>;

/// Reads each database in a task of its own, until the last clone is dropped. Neither events nor requests wait for it.
#[derive(Clone, Default)]
pub(crate) struct ConsumerMonitor {
    readings: Arc<Mutex<Readings>>,
    _tasks: Arc<JoinSet<()>>,
}

impl ConsumerMonitor {
    pub(crate) fn start(config: &Config) -> Self {
        let (readings, mut tasks) = (Arc::default(), JoinSet::new());
        for database in &config.consumer_databases {
            tasks.spawn(watch(database.clone(), config.nats.clone(), Arc::clone(&readings)));
            tasks.spawn(forget_discarded(database.clone(), config.dead_letters.keep));
        }
        Self { readings, _tasks: Arc::new(tasks) }
    }

    /// Adds `consumers` and `consumer_faults` to a status, if any database is watched.
    pub(crate) fn add_to(&self, status: &mut Value) {
        let readings = lock(&self.readings);
        if readings.is_empty() {
            return;
        }
        status["consumers"] = readings.values().flat_map(|(reports, _)| reports).map(|report| json!(report)).collect();
        let faults = readings.iter().filter_map(|(database, (_, fault))| {
            let fault = fault.as_ref()?;
            Some(json!({ "database": database, "code": fault.code.name(), "message": fault.summary() }))
        });
        status["consumer_faults"] = faults.collect();
    }

    /// Returns the metrics. They are created each time, so that a removed consumer has none.
    pub(crate) fn metrics(&self) -> Result<Vec<MetricFamily>, prometheus::Error> {
        let (readings, registry) = (lock(&self.readings), Registry::new());
        for (name, help, value) in GAUGES {
            let gauge = GaugeVec::new(Opts::new(name, help), &["consumer", "database"])?;
            for report in readings.values().flat_map(|(reports, _)| reports) {
                if let Some(value) = value(report) {
                    gauge.with_label_values(&[&report.name, &report.database]).set(value);
                }
            }
            registry.register(Box::new(gauge))?;
        }
        let help = "1 if the consumers of a database and their streams can be read.";
        let readable = GaugeVec::new(Opts::new("waljet_consumers_readable", help), &["database"])?;
        for (database, (_, fault)) in readings.iter() {
            readable.with_label_values(&[database]).set(fault.is_none().into());
        }
        registry.register(Box::new(readable))?;
        Ok(registry.gather())
    }
}

async fn watch(database: ConnectOptions, nats: NatsOptions, readings: Arc<Mutex<Readings>>) {
    let (name, mut reader) = (database_name(&database), Reader::new(&database, &nats));
    let mut logged = None;
    loop {
        let (reports, fault) = reader.read().await;
        if let Some(fault) = fault.as_ref().filter(|fault| logged != Some(fault.code)) {
            let (error, hint) = (fault.summary(), fault.hint.as_deref());
            tracing::warn!(database = name, code = %fault.code, error, hint, "consumers cannot be read; retrying");
        }
        logged = fault.as_ref().map(|fault| fault.code);
        lock(&readings).insert(name.clone(), (reports, fault));
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Deletes old discarded events, also of consumers that do not run.
async fn forget_discarded(database: ConnectOptions, keep: Duration) {
    loop {
        let forgotten = async { ConsumerTables::connect(&database).await?.forget_discarded(keep).await };
        // The readings report a database that is unavailable.
        if let Err(fault) = forgotten.await {
            tracing::debug!(error = fault.summary(), "discarded events of consumers were not deleted");
        }
        tokio::time::sleep(FORGET_INTERVAL).await;
    }
}

fn lock(readings: &Mutex<Readings>) -> MutexGuard<'_, Readings> {
    readings.lock().unwrap_or_else(PoisonError::into_inner)
}
