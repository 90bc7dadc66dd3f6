//! Watches the consumers of `consumers.databases` for the metrics and the status page.
//!
//! The relay does this, not the services: a service that has stopped cannot report its lag.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use serde::Serialize;
use tokio::task::JoinSet;
use waljet_config::Config;
use waljet_fault::{Code, Fault};
use waljet_jetstream::NatsOptions;
use waljet_postgres::ConnectOptions;

use super::reading::{ConsumerState, Reader, database_name};
use crate::metrics::{Families, Metric};

/// The pause between two readings of a database.
const INTERVAL: Duration = Duration::from_secs(5);

const GAUGES: [Metric<ConsumerState>; 6] = [
    ("waljet_consumer_running", "1 if a process works for the consumer.", |of| Some(of.owner.is_some().into())),
    ("waljet_consumer_lag_seconds", "The age of the consumer's next message.", |of| of.lag_seconds),
    ("waljet_consumer_lag_messages", "Messages from the consumer's next one on.", |of| Some(of.lag_messages? as f64)),
    ("waljet_consumer_waiting_events", "Events that wait in the consumer's database.", |of| Some(of.waiting as f64)),
    ("waljet_consumer_dead_letters", "Events that are not tried any more.", |of| Some(of.dead_letters as f64)),
    ("waljet_consumer_gap", "1 if the stream may have lost events that the consumer has not read.", |of| {
        of.gap.map(|_| 1.0).or(of.lag_messages.map(|_| 0.0))
    }),
];

const READABLE: [Metric<bool>; 1] =
    [("waljet_consumers_readable", "1 if the consumers of a database and their streams can be read.", |is| {
        Some((*is).into())
    })];

/// The consumers in the status of a process.
#[derive(Debug, Serialize)]
pub(crate) struct ConsumersStatus {
    consumers: Vec<ConsumerState>,
    consumer_faults: Vec<DatabaseFault>,
}

#[derive(Debug, Serialize)]
struct DatabaseFault {
    database: String,
    code: Code,
    message: String,
}

/// The last reading of each database, by its name.
type Readings = BTreeMap<String, (Vec<ConsumerState>, Option<Fault>)>;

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
            tasks.spawn(watch(database.clone(), config.relay.nats.clone(), Arc::clone(&readings)));
        }
        Self { readings, _tasks: Arc::new(tasks) }
    }

    /// Returns the last readings, if any database is watched.
    pub(crate) fn status(&self) -> Option<ConsumersStatus> {
        let readings = lock(&self.readings);
        let faults = readings.iter().filter_map(|(database, (_, fault))| {
            let fault = fault.as_ref()?;
            Some(DatabaseFault { database: database.clone(), code: fault.code, message: fault.summary() })
        });
        let consumers = readings.values().flat_map(|(consumers, _)| consumers).cloned().collect();
        (!readings.is_empty()).then(|| ConsumersStatus { consumers, consumer_faults: faults.collect() })
    }

    pub(crate) fn write_metrics(&self, text: &mut String) {
        let readings = lock(&self.readings);
        if readings.is_empty() {
            return;
        }
        let (mut gauges, mut readable) = (Families::new(&GAUGES), Families::new(&READABLE));
        for (database, (consumers, fault)) in readings.iter() {
            readable.add(&[("database", database)], &fault.is_none());
            for consumer in consumers {
                gauges.add(&[("consumer", &consumer.name), ("database", database)], consumer);
            }
        }
        if readings.values().any(|(consumers, _)| !consumers.is_empty()) {
            gauges.write(text);
        }
        readable.write(text);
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

fn lock(readings: &Mutex<Readings>) -> MutexGuard<'_, Readings> {
    readings.lock().unwrap_or_else(PoisonError::into_inner)
}
